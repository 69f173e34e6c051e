//! Chooses the paths of admin sockets, and protects the sockets from other users.
//!
//! The default directory is `/run/nodosum` for root and `$XDG_RUNTIME_DIR/nodosum` for other users.
//! If `XDG_RUNTIME_DIR` is not set, the default directory is `nodosum-UID` in the directory for
//! temporary files. `UID` is the number of the user. Other users must not have write access to the
//! default directory. With write access, another user could replace the socket and pretend to be
//! the node.
//!
//! If the user gives a command no socket path, the command first looks in that user's default
//! directory. If no node listens there, it looks in `/run/nodosum`, which holds the socket of the
//! systemd service from the nodosum package.
//!
//! Cleaners such as systemd-tmpfiles delete old files, but spare a socket file that is in use. They
//! recognise such a file by the path that was passed to `bind`. Therefore the node binds the socket
//! directly at its final path and never renames the file.
//!
//! Only the file mode protects the socket. The node does not check who connects. Therefore clients
//! in other containers can connect too, if these containers share the directory of the socket. The
//! mode is normally 0600. It is 0660 if the socket is in the default directory and the group of
//! that directory can read and enter it. The systemd unit of the package gives the group this
//! access.
//!
//! If nobody listens on a socket, the node that created the socket has crashed. In this case, a new
//! node replaces the socket. If another program deletes the socket file of a running node, the node
//! creates the socket again.
//!
//! A node never replaces the socket of a running node, with one exception. If two nodes start at
//! the same moment, both nodes can create a socket at the same path. Clients then connect to the
//! node that called `bind` last.

use std::{
    ffi::OsStr,
    fs::{self, DirBuilder, Permissions},
    io::{self, ErrorKind},
    os::unix::{
        fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
};

use nodosum::NodeId;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    net::{self, SocketAddrUnix},
    process::geteuid,
};

use crate::{
    print::{Failure, clean},
    sys,
};

/// The directory for the admin sockets of nodes that run as root, or as the systemd service from
/// the nodosum package.
const SYSTEM_DIR: &str = "/run/nodosum";

/// If the user gives no path, the client searches the default directory for sockets. The client
/// checks at most this number of files.
const MAX_FOUND: usize = 256;

const RUN_HELP: &str = "is it running? see 'nodosum run --help'";

/// The `listen` backlog: the maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// A listening socket. Dropping it deletes the socket file, unless another node has put its own
/// socket at that path.
pub(crate) struct Bound {
    pub(crate) listener: UnixListener,
    pub(crate) path: PathBuf,
    /// The device number and the inode number of the socket file. `None` if another program has
    /// deleted the file and the node could not create a new file.
    identity: Option<(u64, u64)>,
}

impl Bound {
    /// Creates the socket again if the socket file is missing.
    pub(crate) fn restore(&mut self) {
        if identity(&self.path).is_some() {
            return;
        }
        match bind(&self.path) {
            Ok(bound) => {
                *self = bound;
                log::warn!(target: "admin", path:% = self.path.display();
                    "the admin socket had been removed and was created again");
            }
            // The server retries regularly. `take` clears `identity`, so only the first failure is
            // logged.
            Err(failure) if self.identity.take().is_some() => {
                log::warn!(target: "admin", error = failure.message.as_str();
                    "the admin socket has been removed");
            }
            Err(_) => {}
        }
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        if identity(&self.path) == self.identity {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    let found = fs::symlink_metadata(path).ok()?;
    Some((found.dev(), found.ino()))
}

/// Returns the directory for admin sockets. nodosum uses this directory if the user gives no path.
pub(crate) fn default_dir() -> PathBuf {
    let user = geteuid();
    if user.is_root() {
        return PathBuf::from(SYSTEM_DIR);
    }
    match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if !dir.is_empty() => PathBuf::from(dir).join("nodosum"),
        Some(_) | None => std::env::temp_dir().join(format!("nodosum-{}", user.as_raw())),
    }
}

/// Returns the path for the admin socket of `node`. If the user has given no path in `asked`,
/// chooses a path in the default directory, and creates that directory if necessary.
pub(crate) fn place(asked: Option<&Path>, node: &NodeId) -> Result<PathBuf, Failure> {
    if let Some(path) = asked {
        return Ok(path.to_owned());
    }
    let dir = default_dir();
    make_dir(&dir)?;
    private(&dir, false)?;
    Ok(dir.join(format!("{node}.sock")))
}

/// Makes `.admin` in the runtime directory of a service lead to `socket`. So the unit's
/// `ExecReload=` finds the node whatever its settings are, also when they are unreadable.
pub(crate) fn link_for_systemd(socket: &Path) {
    let Some(dirs) = std::env::var_os("RUNTIME_DIRECTORY") else {
        return;
    };
    for dir in std::env::split_paths(&dirs) {
        let link = dir.join(".admin");
        let _ = fs::remove_file(&link);
        let linked =
            std::path::absolute(socket).and_then(|path| std::os::unix::fs::symlink(path, &link));
        if let Err(error) = linked {
            log::warn!(target: "admin", path:% = link.display(), error:%;
                "cannot link to the admin socket; 'systemctl reload' may fail");
        }
    }
}

fn make_dir(dir: &Path) -> Result<(), Failure> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| {
            unusable(format!(
                "cannot create the directory {}: {error}",
                dir.display()
            ))
        })
}

/// Returns the error for a path that is unusable for the admin socket.
fn unusable(why: String) -> Failure {
    Failure::configuration(why).hint("choose another place for the admin socket with --admin PATH")
}

/// Returns an error if the directory belongs to another user, or if its group or others may write
/// to it.
///
/// If `foreign` is true, any user may own the directory. Clients need this for `/run/nodosum`,
/// which can belong to the user of the nodosum systemd service.
fn private(dir: &Path, foreign: bool) -> Result<(), Failure> {
    let refused = |why: &str| unusable(format!("the directory {} {why}", dir.display()));
    let found =
        fs::symlink_metadata(dir).map_err(|error| refused(&format!("is unusable: {error}")))?;

    if !found.is_dir() {
        return Err(refused("is not a directory"));
    }
    if !foreign && found.uid() != geteuid().as_raw() {
        return Err(refused("belongs to another user"));
    }
    if found.mode() & 0o022 != 0 {
        let why = format!(
            "can be written by others; run: chmod go-w {}",
            dir.display()
        );
        return Err(refused(&why));
    }
    Ok(())
}

/// Creates a non-blocking socket at `path`.
pub(crate) fn bind(path: &Path) -> Result<Bound, Failure> {
    let name = path.display();
    let failed = |error: io::Error| {
        let failure = unusable(format!("cannot create the admin socket {name}: {error}"));
        match error.kind() {
            ErrorKind::InvalidFilename => failure.hint("socket paths have at most about 100 bytes"),
            _ => failure,
        }
    };

    let parent = path.parent();
    if let Some(parent) = parent.filter(|parent| !parent.as_os_str().is_empty()) {
        make_dir(parent)?;
    }
    refuse_live(path)?;
    // Deletes the old socket file if a crashed node has left one.
    let _ = fs::remove_file(path);

    let mode = mode_in(parent, &default_dir());
    let listener = listen(path, mode).map_err(failed)?;
    Ok(Bound {
        listener,
        path: path.to_owned(),
        identity: identity(path),
    })
}

/// Returns the file mode for a socket in `dir`. Normally, only the owner may use the socket.
///
/// The group may use the socket too if `dir` is the default directory and has the group permissions
/// `r` and `x`. nodosum never sets these permissions, so an administrator has set them on purpose.
fn mode_in(dir: Option<&Path>, default_dir: &Path) -> u32 {
    if dir != Some(default_dir) {
        return 0o600;
    }
    match fs::metadata(default_dir) {
        Ok(dir) if dir.mode() & 0o050 == 0o050 => 0o660,
        Ok(_) | Err(_) => 0o600,
    }
}

/// Returns the group that may use the socket at `asked`, or at the default place. Root's group does
/// not count.
pub(crate) fn shared_group(asked: Option<&Path>) -> Option<u32> {
    let default_dir = default_dir();
    let dir = asked.map_or(Some(default_dir.as_path()), Path::parent);
    if mode_in(dir, &default_dir) == 0o600 {
        return None;
    }
    let group = fs::metadata(default_dir).ok()?.gid();
    (group != 0).then_some(group)
}

/// Creates a listening socket. Sets the file mode before it calls `listen`, so that nobody can
/// connect while the file still has its default mode.
fn listen(path: &Path, mode: u32) -> io::Result<UnixListener> {
    let socket = sys::unix_socket()?;
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    if fs::metadata(path)?.mode() & 0o777 & !mode != 0 {
        return Err(io::Error::other("its file system lets others use it"));
    }
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Returns `Ok` if there is no file at `path`, or if the file is a socket on which nobody listens.
/// Returns an error in all other cases.
fn refuse_live(path: &Path) -> Result<(), Failure> {
    let Ok(found) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    let name = path.display();
    let why = match UnixStream::connect(path) {
        _ if !found.file_type().is_socket() => format!("{name} exists and is not a socket"),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(()),
        Ok(_) => {
            let why = format!("a running node answers at the admin socket {name}");
            let hint = "stop that node, or choose another place with --admin PATH";
            return Err(unusable(why).hint(hint));
        }
        Err(error) => format!("cannot tell whether {name} is in use: {error}"),
    };
    Err(unusable(why))
}

/// Connects to the node that has its admin socket at `path`.
pub(crate) fn connect(path: &Path) -> Result<UnixStream, Failure> {
    UnixStream::connect(path).map_err(|error| unreached(path, &error))
}

fn unreached(path: &Path, error: &io::Error) -> Failure {
    let other = error.to_string();
    let (why, hint) = match error.kind() {
        ErrorKind::NotFound => ("not found", RUN_HELP),
        ErrorKind::ConnectionRefused => ("nobody listens", RUN_HELP),
        ErrorKind::PermissionDenied => (
            "permission denied",
            "run it as root, or as a member of the group nodosum",
        ),
        _ => (other.as_str(), RUN_HELP),
    };
    Failure::unreachable(format!("cannot reach a node at {}: {why}", path.display())).hint(hint)
}

/// Connects to a node when the user has given no socket path. Looks in the user's default directory
/// and, if no node listens there, in `/run/nodosum`. Returns an error if it finds no node, or
/// several in one directory.
pub(crate) fn connect_only() -> Result<UnixStream, Failure> {
    connect_in([&default_dir(), Path::new(SYSTEM_DIR)])
}

fn connect_in(dirs: [&Path; 2]) -> Result<UnixStream, Failure> {
    let mut refused = None;
    let mut refuse = |path: &Path, error: io::Error| {
        if error.kind() == ErrorKind::PermissionDenied {
            refused = Some(unreached(path, &error));
        }
    };

    for dir in dirs {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) => {
                refuse(dir, error);
                continue;
            }
        };
        // `dirs[1]` is `/run/nodosum`, which may belong to another user. That is safe, because only
        // root can create a directory in `/run`.
        private(dir, dir == dirs[1])?;

        let paths = entries.take(MAX_FOUND).flatten().map(|entry| entry.path());
        let mut live = Vec::new();
        for path in paths.filter(|path| path.extension() == Some(OsStr::new("sock"))) {
            match UnixStream::connect(&path) {
                Ok(stream) => live.push((path, stream)),
                Err(error) => refuse(&path, error),
            }
        }

        match &live[..] {
            [] => {}
            [_] => return Ok(live.remove(0).1),
            [(one, _), ..] => {
                let one = clean(&one.display().to_string());
                let hint = format!("choose one with --admin, such as {one}");
                let several = format!("several nodes run in {}", dir.display());
                return Err(Failure::usage(several).hint(hint));
            }
        }
    }
    Err(refused.unwrap_or_else(|| {
        Failure::unreachable(format!("no running node found in {}", dirs[0].display()))
            .hint("start one with 'nodosum run', or name its socket with --admin PATH")
    }))
}

/// Returns true if the client has closed the connection and no longer waits for an answer.
pub(crate) fn is_gone(stream: &UnixStream) -> bool {
    let mut fds = [PollFd::new(stream, sys::PEER_CLOSED)];
    poll(&mut fds, Some(&Timespec::default())).is_ok() && !fds[0].revents().is_empty()
}

/// Like [`is_gone`], for a connection of which the node itself may have shut down the reading side.
pub(super) fn has_hung_up(stream: &UnixStream) -> bool {
    let mut fds = [PollFd::new(stream, PollFlags::HUP)];
    poll(&mut fds, Some(&Timespec::default())).is_ok() && !fds[0].revents().is_empty()
}

/// Waits until [`has_hung_up`] is true.
pub(super) fn await_hang_up(stream: &UnixStream) {
    while !has_hung_up(stream) {
        // An error means that a signal has arrived.
        let _ = poll(&mut [PollFd::new(stream, PollFlags::HUP)], None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::Exit;

    struct Dir(PathBuf);

    impl Dir {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("nd-{name}-{}", std::process::id()));
            make_dir(&path).unwrap();
            Self(path)
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_socket_is_for_its_owner_and_goes_when_its_node_goes() {
        let dir = Dir::new("own");
        let path = dir.0.join("made/n1.sock");
        let bound = bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(
            fs::metadata(dir.0.join("made")).unwrap().mode() & 0o777,
            0o700
        );
        connect(&path).unwrap();
        drop(bound);
        assert_eq!(connect(&path).unwrap_err().exit, Exit::Unreachable);
        assert!(!path.exists());
    }

    #[test]
    fn a_group_that_may_enter_the_default_directory_may_use_the_socket() {
        let dir = Dir::new("group");
        let mode = |dir_mode, default_dir| {
            fs::set_permissions(&dir.0, Permissions::from_mode(dir_mode)).unwrap();
            let mode = mode_in(Some(&dir.0), default_dir);
            let path = dir.0.join("n1.sock");
            drop(listen(&path, mode).unwrap());
            let found = fs::metadata(&path).unwrap().mode() & 0o777;
            fs::remove_file(path).unwrap();
            found
        };
        assert_eq!(mode(0o750, &dir.0), 0o660);
        assert_eq!(mode(0o700, &dir.0), 0o600);
        // Here the socket is outside the default directory `/run/nodosum`. So the group gets no
        // access to the socket, although it may enter the socket's directory.
        assert_eq!(mode(0o750, Path::new("/run/nodosum")), 0o600);
        // The packaged systemd unit makes `SYSTEM_DIR` the default directory, and lets the group
        // enter it.
        let unit = include_str!("../../../docs/deployment/nodosum.service");
        for line in [
            "RuntimeDirectory=nodosum\n",
            "RuntimeDirectoryMode=0750\n",
            " XDG_RUNTIME_DIR=/run\n",
        ] {
            assert!(unit.contains(line), "{line}");
        }
    }

    #[test]
    fn a_node_of_the_host_is_found_unless_one_of_the_user_runs() {
        let (own, host) = (Dir::new("own-first"), Dir::new("host-second"));
        let find = || connect_in([&own.0, &host.0]);
        let told = find().unwrap_err();
        assert!(told.message.contains("no running node found in"), "{told}");
        let found = |listener: &Bound| {
            let peer = find().unwrap().peer_addr().unwrap();
            peer.as_pathname() == Some(&*listener.path)
        };
        let packaged = bind(&host.0.join("n1.sock")).unwrap();
        assert!(found(&packaged));
        let by_hand = bind(&own.0.join("n2.sock")).unwrap();
        assert!(found(&by_hand));
    }

    #[test]
    fn a_live_socket_is_never_replaced_and_a_stale_one_is() {
        let dir = Dir::new("stale");
        let path = dir.0.join("n1.sock");
        let first = bind(&path).unwrap();
        assert_eq!(bind(&path).err().unwrap().exit, Exit::Configuration);
        connect(&path).unwrap();
        // Creates a socket file on which nobody listens. A crashed node leaves such a file.
        let left = dir.0.join("left.sock");
        drop(UnixListener::bind(&left).unwrap());
        let replaced = bind(&left).unwrap();
        connect(&left).unwrap();
        drop((first, replaced));
    }

    #[test]
    fn a_socket_is_known_by_its_name_and_comes_back_when_that_is_removed() {
        let dir = Dir::new("again");
        let path = dir.0.join("made/n1.sock");
        let mut bound = bind(&path).unwrap();
        let address = bound.listener.local_addr().unwrap();
        // systemd-tmpfiles does not delete a socket file whose path is in `/proc/net/unix`. That
        // list shows what `local_addr` returns, so `local_addr` must return the real path of the
        // file.
        assert_eq!(address.as_pathname(), Some(path.as_path()));
        fs::remove_dir_all(dir.0.join("made")).unwrap();
        bound.restore();
        connect(&path).unwrap();
    }

    #[test]
    fn a_file_in_the_way_is_kept() {
        let dir = Dir::new("file");
        let path = dir.0.join("n1.sock");
        fs::write(&path, "mine").unwrap();
        assert_eq!(bind(&path).err().unwrap().exit, Exit::Configuration);
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
    }

    #[test]
    fn a_socket_that_replaced_ours_outlives_us() {
        let dir = Dir::new("heir");
        let path = dir.0.join("n1.sock");
        let old = bind(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let heir = bind(&path).unwrap();
        drop(old);
        connect(&path).unwrap();
        drop(heir);
    }

    #[test]
    fn a_directory_that_others_can_write_to_is_refused() {
        let dir = Dir::new("mode");
        fs::set_permissions(&dir.0, Permissions::from_mode(0o700)).unwrap();
        private(&dir.0, false).unwrap();
        fs::set_permissions(&dir.0, Permissions::from_mode(0o777)).unwrap();
        for foreign in [false, true] {
            let refused = private(&dir.0, foreign).unwrap_err();
            assert_eq!(refused.exit, Exit::Configuration);
        }
    }

    #[test]
    fn a_client_that_closed_its_end_is_noticed() {
        let (client, server) = UnixStream::pair().unwrap();
        assert!(!is_gone(&server));
        drop(client);
        assert!(is_gone(&server));
    }
}
