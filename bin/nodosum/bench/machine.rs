//! Describes the machine, because results from different machines cannot be compared.

/// The value of a field that could not be found out. Only `./run bench` knows the compiler and the
/// commit.
const UNKNOWN: &str = "unknown";

/// The compiler does not reveal its level of optimisation, but only the profiles for development
/// check assertions.
pub(crate) const IS_DEBUG_BUILD: bool = cfg!(debug_assertions);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) fields: Vec<(&'static str, String)>,
}

impl Machine {
    /// Describes this machine. `offloads` says whether one system call can send (GSO) and receive
    /// (GRO) many UDP datagrams.
    pub(crate) fn look(offloads: String) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let cpu = read("/proc/cpuinfo")
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .map(|rest| rest.trim_start_matches([' ', '\t', ':']).to_owned());
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let unknown = |value: Option<String>| value.unwrap_or_else(|| UNKNOWN.to_owned());
        // Follows `taskset` and the CPU quota of a container.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mtu = read("/sys/class/net/lo/mtu");
        Self {
            fields: vec![
                ("cpu", unknown(cpu)),
                ("cores", cores.to_string()),
                (
                    "kernel",
                    read("/proc/sys/kernel/osrelease").trim().to_owned(),
                ),
                ("loopback_mtu", mtu.trim().to_owned()),
                ("offloads", offloads),
                (
                    "build",
                    if IS_DEBUG_BUILD { "debug" } else { "release" }.to_owned(),
                ),
                ("rustc", unknown(variable("NODOSUM_RUSTC"))),
                ("commit", unknown(variable("NODOSUM_COMMIT"))),
            ],
        }
    }

    /// Returns the known fields, for people. JSON has all fields, because scripts rely on its keys.
    fn parts(&self) -> impl Iterator<Item = String> {
        self.fields
            .iter()
            .filter(|(_, value)| !value.is_empty() && value != UNKNOWN)
            .map(|(key, value)| format!("{} {value}", key.replace('_', " ")))
    }

    pub(crate) fn line(&self) -> String {
        self.parts().collect::<Vec<_>>().join("; ")
    }

    /// Returns the description in lines of at most `width` characters.
    pub(crate) fn lines(&self, width: usize) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for part in self.parts() {
            match lines.last_mut() {
                Some(line) if line.len() + part.len() + 2 <= width => {
                    line.push_str("; ");
                    line.push_str(&part);
                }
                _ => lines.push(part),
            }
        }
        lines
    }
}
