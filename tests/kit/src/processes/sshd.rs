//! Runs OpenSSH's server in a network namespace, with keys and a user of its own.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{Running, Site};
use crate::{namespaces::command, tools::find};

/// Hides the host's users from the server, and gives it the directory and the user that it needs
/// for its sandbox. `ip netns exec` keeps these mounts from the host.
const START: &str = r#"
mount -t tmpfs -o mode=755 none /run
mkdir -m 755 /run/sshd
mount --bind passwd /etc/passwd
exec "$@"
"#;

/// Dropping it stops the server.
pub struct Sshd {
    _server: Running,
    /// The file for `ssh -F`, with which a client logs in under any name of the host.
    pub client_config: PathBuf,
}

impl Sshd {
    /// Starts a server on port 22 of `address`. Its commands run in the site's directory. Reports a
    /// skip, and returns `None`, if OpenSSH is not installed.
    pub fn start(site: &Site, namespace: &str, address: &str) -> Option<Self> {
        let sshd = find("sshd")?;
        find("ssh")?;
        let home = site.path("");
        let dir = home.display();

        for key in ["host-key", "user-key"] {
            let mut keygen = command("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]);
            assert!(keygen.arg(site.path(key)).status().unwrap().success());
        }
        let users =
            format!("tester:*:0:0::{dir}:/bin/sh\nsshd:*:65534:65534::/run/sshd:/bin/false\n");
        fs::write(site.path("passwd"), users).unwrap();

        let server_config = format!(
            "ListenAddress {address}:22
             HostKey \"{dir}/host-key\"
             AuthorizedKeysFile user-key.pub
             StrictModes no
             PidFile none
             {}",
            helpers_of(&sshd)
        );
        fs::write(site.path("sshd_config"), server_config).unwrap();

        let host_key = fs::read_to_string(site.path("host-key.pub")).unwrap();
        fs::write(site.path("known_hosts"), format!("* {host_key}")).unwrap();
        let client_config = format!(
            "User tester
             IdentityFile \"{dir}/user-key\"
             IdentityAgent none
             UserKnownHostsFile \"{dir}/known_hosts\"
             UpdateHostKeys no
             BatchMode yes\n"
        );
        fs::write(site.path("ssh_config"), client_config).unwrap();

        let mut start = command("ip");
        start
            .args(["netns", "exec", namespace, "sh", "-ec", START, "sh"])
            .arg(sshd)
            .args(["-D", "-e", "-f"])
            .arg(site.path("sshd_config"))
            .current_dir(&home);
        let server = Running::start(start);
        server.await_note("Server listening");

        Some(Self {
            _server: server,
            client_config: site.path("ssh_config"),
        })
    }
}

/// From OpenSSH 9.8 on, the server consists of several programs. Returns the settings by which it
/// finds them if its package is only unpacked.
fn helpers_of(sshd: &Path) -> String {
    let mut settings = String::new();
    for (setting, name) in [
        ("SshdSessionPath", "sshd-session"),
        ("SshdAuthPath", "sshd-auth"),
    ] {
        let path = sshd.with_file_name("../lib/openssh").join(name);
        if path.exists() {
            settings += &format!("{setting} \"{}\"\n", path.display());
        }
    }
    settings
}
