//! The directory in which the processes of a test run.

use std::{
    env, fs,
    io::Write as _,
    mem,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::{self, Command, Output, Stdio},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::ca::CertificateAuthority;

use super::{Node, meshed};
use crate::wait::TIMEOUT;

/// The defaults of `nodosum tls`.
const CA_VALID_FOR: Duration = Duration::from_hours(3_650 * 24);
const VALID_FOR: Duration = Duration::from_hours(90 * 24);

/// Where cargo has put the program. Cargo tells this only to the tests and benchmarks of the
/// package `nodosum`.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// `env!("CARGO_BIN_EXE_nodosum")`
    pub path: &'static str,
    /// `env!("CARGO_TARGET_TMPDIR")`
    pub scratch: &'static str,
}

/// A directory with the CA of a test's cluster. All processes of the test run there.
pub struct Site {
    pub(super) program: Program,
    dir: PathBuf,
    pub cluster: String,
}

impl Site {
    pub fn new(program: Program, cluster: &str) -> Self {
        // Two tests of one process may choose the same name.
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Relaxed);
        let name = format!("{cluster}-{}-{number}", process::id());
        let dir = Path::new(program.scratch).join(name);

        let _ = fs::remove_dir_all(&dir);
        create_private_dir(&dir);

        let site = Self {
            program,
            dir,
            cluster: cluster.to_owned(),
        };
        let ca = CertificateAuthority::new(&cluster.parse().unwrap(), CA_VALID_FOR).unwrap();
        site.create_dir("ca");
        site.write_private("ca/ca.pem", &ca.certificate_pem());
        site.write_private("ca/ca.key", &ca.key_pem());
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates a directory and its parents for this user alone, whatever the umask is.
    pub fn create_dir(&self, name: &str) {
        create_private_dir(&self.path(name));
    }

    /// Returns the path relative to the working directory of the test, where it can. Sockets need a
    /// short path.
    pub fn short_path(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        match path.strip_prefix(env::current_dir().unwrap()) {
            Ok(relative) => relative.to_owned(),
            Err(_) => path,
        }
    }

    /// Returns the directory and does not delete it, so that somebody can read its logs.
    pub fn keep(mut self) -> PathBuf {
        mem::take(&mut self.dir)
    }

    /// Creates a certificate for `node` in a directory with the same name.
    pub fn certify(&self, node: &str) {
        let ca = self.authority();
        let issued = ca.issue(&node.parse().unwrap(), VALID_FOR).unwrap();

        self.create_dir(node);
        self.write_private(&format!("{node}/ca.pem"), &ca.certificate_pem());
        self.write_private(&format!("{node}/node.pem"), &issued.certificate_pem);
        self.write_private(&format!("{node}/node.key"), &issued.key_pem);
    }

    /// Reads the CA from the directory `ca`.
    pub fn authority(&self) -> CertificateAuthority {
        let [certificate, key] =
            ["ca/ca.pem", "ca/ca.key"].map(|name| fs::read_to_string(self.path(name)).unwrap());
        CertificateAuthority::from_pem(&certificate, &key).unwrap()
    }

    /// Writes a new file for this user alone.
    fn write_private(&self, name: &str, text: &str) {
        let file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path(name));
        file.unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Prepares a command that runs the program with `args`. `within` contains words to put before
    /// the program's name, such as `ip netns exec NAME`.
    pub(super) fn command(&self, within: &[&str], program: &str, args: &[&str]) -> Command {
        let words = [within, &[program], args].concat();
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .current_dir(&self.dir)
            .stdin(Stdio::null());

        // The settings of whoever runs the tests must not change the program's behaviour.
        for (name, _) in env::vars() {
            if name.starts_with("NODOSUM_") || name == "RUST_LOG" {
                command.env_remove(name);
            }
        }
        command
    }

    pub fn run(&self, args: &[&str]) -> Output {
        self.command(&[], self.program.path, args).output().unwrap()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn done(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Prepares a node with a certificate, but does not start it.
    pub fn node(&self, name: &str) -> Node<'_> {
        if !self.path(name).exists() {
            self.certify(name);
        }
        let mut node = Node::new(self, name);
        node.has_certificate = true;
        node
    }

    /// Prepares a node that gets a secret, a token or a CA through its flags.
    pub fn node_without_certificate(&self, name: &str) -> Node<'_> {
        Node::new(self, name)
    }

    /// Starts `n1` to `n3` with `n1` as the seed of the others, and waits until all are connected.
    pub fn three(&self, profile: &str) -> [Node<'_>; 3] {
        let flags = ["--profile", profile, "--voter", "n1,n2,n3"];
        let mut nodes = ["n1", "n2", "n3"].map(|name| self.node(name).flags(&flags));

        let [first, others @ ..] = &mut nodes;
        first.start();
        for node in others {
            node.add_flags(&["--seed", &first.quic]);
            node.start();
        }

        meshed(&nodes, TIMEOUT);
        nodes
    }
}

fn create_private_dir(path: &Path) {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .unwrap();
}

impl Drop for Site {
    fn drop(&mut self) {
        // If a test fails, its logs stay on the disk to explain the failure.
        if !thread::panicking() && !self.dir.as_os_str().is_empty() {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}
