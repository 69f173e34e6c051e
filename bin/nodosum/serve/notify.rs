//! Reports the state of the node to systemd. Each report is a datagram to a Unix socket. The manual
//! page `sd_notify(3)` describes the format of the reports.
//!
//! systemd sets the variable `NOTIFY_SOCKET` for a service with `Type=notify`. If this variable is
//! missing, the node sends no reports.
//!
//! If the service has the setting `WatchdogSec=`, systemd also expects regular reports.
//! [`upkeep`](crate::serve::upkeep) sends these reports while the node is working. If the node
//! hangs, the reports stop, and systemd kills the process.

use std::{
    env,
    os::unix::{
        ffi::OsStrExt as _,
        net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};

use crate::sys;

pub(crate) struct Notify {
    /// `None` if systemd does not expect reports.
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The interval of the keep-alive reports for systemd's watchdog. It is a third of the time
    /// after which systemd kills a silent process. `None` if the watchdog is off.
    pub(crate) watchdog: Option<Duration>,
}

impl Notify {
    pub(crate) fn from_env() -> Self {
        let socket = env::var_os("NOTIFY_SOCKET").and_then(|name| connect(name.as_bytes()));
        let watchdog = if socket.is_some() {
            watchdog_timeout().map(|timeout| timeout / 3)
        } else {
            None
        };
        Self { socket, watchdog }
    }

    /// Reports that the node has started to reload its settings. systemd requires the current time
    /// in this report. After the reload, the caller must call [`status`](Self::status).
    pub(crate) fn reloading(&self) {
        let now = clock_gettime(ClockId::Monotonic);
        let micros = now.tv_sec * 1_000_000 + now.tv_nsec / 1_000;
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={micros}"));
    }

    /// Reports that the node is ready, and sets the text that `systemctl status` shows. Returns
    /// false if the report is lost, for example because the socket of systemd is full. The caller
    /// must then repeat the report, because systemd ends a service that never reports that it is
    /// ready.
    #[must_use]
    pub(crate) fn status(&self, text: &str) -> bool {
        self.send(&format!("READY=1\nSTATUS={text}"))
    }

    /// Sends a report to systemd, such as `STOPPING=1`. Returns false if the send fails. Without a
    /// notification socket, does nothing and returns true.
    pub(crate) fn send(&self, text: &str) -> bool {
        let Some((socket, addr)) = &self.socket else {
            return true;
        };
        socket
            .send_to_addr(text.as_bytes(), addr)
            .inspect_err(|error| log::debug!(target: "node", error:%; "cannot notify systemd"))
            .is_ok()
    }
}

/// Returns the time after which systemd kills this process if it is silent.
fn watchdog_timeout() -> Option<Duration> {
    if env::var("WATCHDOG_PID").is_ok_and(|pid| pid != std::process::id().to_string()) {
        return None;
    }
    match env::var("WATCHDOG_USEC").ok()?.parse().ok()? {
        0 => None,
        micros => Some(Duration::from_micros(micros)),
    }
}

/// Returns a socket for reports to systemd, and the address that `name` stands for. `name` is the
/// path of a socket file, or `@` followed by a name in the abstract namespace of Linux.
fn connect(name: &[u8]) -> Option<(UnixDatagram, SocketAddr)> {
    let addr = match name.split_first()? {
        (b'@', name) => sys::abstract_address(name),
        _ => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(name)),
    };
    let socket = UnixDatagram::unbound().ok()?;
    // In non-blocking mode, the node never waits for systemd.
    socket.set_nonblocking(true).ok()?;
    Some((socket, addr.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Notify {
        pub(crate) fn to(name: &[u8]) -> Self {
            Self {
                socket: connect(name),
                watchdog: Some(Duration::from_secs(1)),
            }
        }
    }

    #[test]
    fn a_path_and_an_abstract_name_are_both_reached() {
        let path = env::temp_dir().join(format!("nd-notify-{}", std::process::id()));
        let by_path = UnixDatagram::bind(&path).unwrap();
        let name = format!("nd-notify-{}", std::process::id());
        let addr = sys::abstract_address(name.as_bytes()).unwrap();
        let by_name = UnixDatagram::bind_addr(&addr).unwrap();
        let told = [
            (path.as_os_str().as_bytes().to_vec(), by_path),
            (format!("@{name}").into_bytes(), by_name),
        ];
        for (name, socket) in told {
            let notify = Notify::to(&name);
            assert!(notify.status("well"));
            let mut buffer = [0; 32];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1\nSTATUS=well");
            assert_eq!(notify.watchdog, Some(Duration::from_secs(1)));
        }
        std::fs::remove_file(path).unwrap();
        assert!(connect(b"").is_none());
    }
}
