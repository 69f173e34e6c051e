//! Runs the manual's code for streams.

#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

use std::{
    error::Error,
    fs,
    io::{self, ErrorKind, Read, Write as _},
    path::{Path, PathBuf},
    process, thread,
    time::Duration,
};

use nodosum::{App, Node, NodeId, RegisterError, Stream, StreamError};

use crate::{hooked_file::File, manual::assert_shown};
use kit::{nodes::Lab, wait::eventually};

/// One test waits for this timeout, and the others must not reach it on a busy host.
const TIMEOUT: Duration = Duration::from_secs(10);

fn upload(files: &App, to: &NodeId, mut file: impl Read) -> Result<(), Box<dyn Error>> {
    let mut stream = files.open_stream(to, TIMEOUT)?;
    stream.set_write_timeout(Some(TIMEOUT));
    stream.set_read_timeout(Some(TIMEOUT));
    // Without the reset, the receiver would take a part of the file for all of it.
    io::copy(&mut file, &mut stream).inspect_err(|_| stream.reset(0))?;
    stream.finish_confirmed(TIMEOUT)?;
    // The stream ends cleanly only if the receiver's handler has returned `Ok`.
    io::copy(&mut stream, &mut io::sink())?;
    Ok(())
}

fn receive(files: &App, dir: PathBuf) -> Result<(), RegisterError> {
    files.on_stream(4, move |stream| {
        stream.set_read_timeout(Some(TIMEOUT));
        let (mut file, partial) = create_partial(&dir)?;
        let stored = io::copy(stream, &mut file)
            .and_then(|_| file.sync_all())
            .and_then(|()| fs::rename(&partial, dir.join(stream.peer().as_str())));
        if stored.is_err() {
            fs::remove_file(&partial)?;
        }
        stored?;
        // Otherwise, a power cut can undo the rename.
        if cfg!(unix) {
            File::open(&dir)?.sync_all()?;
        }
        Ok(())
    })
}

/// Creates a file that no other upload uses, even on a replica that shares the directory.
fn create_partial(dir: &Path) -> io::Result<(File, PathBuf)> {
    let mut number = 0;
    loop {
        let path = dir.join(format!("{number}.part"));
        match File::create_new(&path) {
            Ok(file) => return Ok((file, path)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}

fn upload_to_any(files: &App, file: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in files.members() {
        let Ok(stream) = files.open_stream(&replica, TIMEOUT) else {
            continue;
        };
        let Err(error) = transfer(stream, file) else {
            return Ok(());
        };
        match StreamError::of(&error) {
            Some(StreamError::NoApplication { .. }) => {}
            _ => return Err(error.into()),
        }
    }
    Err("no replica has taken the file".into())
}

fn transfer(mut stream: Stream, file: &[u8]) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT));
    stream.set_read_timeout(Some(TIMEOUT));
    // Without the reset, the replica would take a part of the file for all of it.
    stream.write_all(file).inspect_err(|_| stream.reset(0))?;
    stream.finish_confirmed(TIMEOUT)?;
    // A handler of `on_stream` that fails resets the stream.
    io::copy(&mut stream, &mut io::sink())?;
    Ok(())
}

#[test]
fn the_manual_shows_the_uploads_that_are_tested() {
    let test = include_str!("uploads.rs");
    assert_shown(include_str!("../../docs/STREAMS.md"), "fn upload(", test);

    // The tests have their own copy, in which `File` can fail.
    let example = include_str!("../../examples/upload.rs");
    let recipes = example.find("fn upload(").unwrap();
    assert!(test.contains(&example[recipes..]));
}

/// A client, and a node that stores its uploads.
struct Pair {
    nodes: Vec<Node>,
    sender: App,
    _receiver: App,
    dir: PathBuf,
}

impl Pair {
    fn start(name: &str) -> Self {
        let nodes = Lab::new(name).start(2);
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", process::id()));
        fs::create_dir_all(&dir).unwrap();

        let receiver = nodes[1].register("files").unwrap();
        receive(&receiver, dir.clone()).unwrap();
        let sender = nodes[0].client("files").unwrap();
        sender.wait_for_members(1, kit::wait::TIMEOUT).unwrap();
        Self {
            nodes,
            sender,
            _receiver: receiver,
            dir,
        }
    }

    fn upload(&self, file: impl Read) -> Result<(), Box<dyn Error>> {
        upload(&self.sender, self.nodes[1].id(), file)
    }

    fn stored(&self) -> PathBuf {
        self.dir.join(self.nodes[0].id().as_str())
    }

    fn count_files(&self) -> usize {
        fs::read_dir(&self.dir).unwrap().count()
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// A part of a file that has no bytes, and calls a function when it is read.
struct Meanwhile<F>(F);

impl<F: FnMut() -> io::Result<()>> Read for Meanwhile<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        (self.0)().map(|()| 0)
    }
}

#[test]
fn an_upload_arrives_whole_or_leaves_nothing_behind() {
    let pair = Pair::start("uploads-whole");
    let file = vec![7; 3 << 20];
    pair.upload(&file[..]).unwrap();
    assert!(fs::read(pair.stored()).unwrap() == file);

    let broken = Meanwhile(|| {
        eventually("the part is written", || pair.count_files() == 2);
        Err(io::Error::other("the disk is broken"))
    });
    assert!(pair.upload(b"a part".chain(broken)).is_err());
    pair.nodes[1].shutdown(kit::wait::TIMEOUT);
    assert!(fs::read(pair.stored()).unwrap() == file);
    assert_eq!(pair.count_files(), 1);
}

#[cfg(unix)]
#[test]
fn the_directory_is_synced_with_the_new_file_before_an_upload_returns() {
    let pair = Pair::start("uploads-synced");
    let (sender, synced) = crossbeam_channel::bounded(8);
    let stored = pair.stored();
    File::before_sync(&pair.dir, move || {
        sender.send(fs::read_to_string(&stored).ok()).unwrap();
        Ok(())
    });

    for content in ["old", "new"] {
        pair.upload(content.as_bytes()).unwrap();
        assert_eq!(synced.try_iter().last(), Some(Some(content.to_owned())));
    }
}

#[cfg(unix)]
#[test]
fn an_upload_whose_directory_cannot_be_synced_fails_and_spares_the_next_one() {
    let pair = Pair::start("uploads-unsynced");
    let dir = pair.dir.clone();
    File::before_sync(&pair.dir, move || {
        // The rename has freed the name of the partial file, so the next upload gets it.
        create_partial(&dir)?;
        Err(io::Error::other("the disk is broken"))
    });

    assert!(pair.upload(&b"a file"[..]).is_err());
    assert!(pair.dir.join("0.part").exists());
}

#[test]
fn two_uploads_at_once_do_not_mix() {
    let pair = Pair::start("uploads-two");
    let other = Meanwhile(|| {
        eventually("the first upload has begun", || pair.count_files() == 1);
        pair.upload(&b"a longer file that overtakes"[..]).unwrap();
        Ok(())
    });

    pair.upload(b"the first".chain(other).chain(&b" file"[..]))
        .unwrap();

    assert_eq!(fs::read_to_string(pair.stored()).unwrap(), "the first file");
}

/// Runs alone, so that this is the first upload of the process, as it is for the other replica.
#[test]
fn an_upload_spares_the_partial_file_of_a_replica_that_shares_the_directory() {
    kit::alone(|| {
        let pair = Pair::start("uploads-shared");
        let (mut file, partial) = create_partial(&pair.dir).unwrap();
        file.write_all(b"for the other replica").unwrap();

        pair.upload(&b"a file"[..]).unwrap();

        assert_eq!(fs::read(pair.stored()).unwrap(), b"a file");
        assert_eq!(fs::read(partial).unwrap(), b"for the other replica");
    });
}

#[test]
fn an_upload_fails_if_no_partial_file_can_be_created() {
    let pair = Pair::start("uploads-no-directory");
    fs::remove_dir(&pair.dir).unwrap();
    let error = pair.upload(&b"a file"[..]).unwrap_err();
    let kind = error.downcast_ref::<io::Error>().unwrap().kind();
    assert_ne!(kind, ErrorKind::TimedOut);
}

#[test]
fn an_upload_fails_if_the_receiver_has_read_it_but_cannot_store_it() {
    let pair = Pair::start("uploads-unstored");
    fs::create_dir(pair.stored()).unwrap();
    assert!(pair.upload(&b"a file"[..]).is_err());
    assert!(upload_to_any(&pair.sender, b"a file").is_err());
    assert_eq!(pair.count_files(), 1);

    fs::remove_dir(pair.stored()).unwrap();
    upload_to_any(&pair.sender, b"a file").unwrap();
    assert_eq!(fs::read(pair.stored()).unwrap(), b"a file");
}

#[test]
fn neither_end_of_an_upload_waits_for_ever_for_one_that_stalls() {
    let pair = Pair::start("uploads-stalled");
    let to = pair.nodes[1].id();
    let mut silent = pair.sender.open_stream(to, TIMEOUT).unwrap();
    silent.write_all(b"a part").unwrap();
    eventually("the part is written", || pair.count_files() == 1);

    let _unread = pair.nodes[1].register("unread").unwrap();
    let sender = pair.nodes[0].client("unread").unwrap();
    sender.wait_for_members(1, kit::wait::TIMEOUT).unwrap();
    // The buffers of a stream are smaller.
    let large = || vec![0; 64 << 20];
    let uploads = [
        thread::spawn({
            let sender = sender.clone();
            let to = to.clone();
            move || upload(&sender, &to, &large()[..]).is_err()
        }),
        thread::spawn(move || upload_to_any(&sender, &large()).is_err()),
    ];
    for upload in uploads {
        eventually("the upload returns", || upload.is_finished());
        assert!(upload.join().unwrap());
    }

    eventually("the receiver gives up", || pair.count_files() == 0);
}
