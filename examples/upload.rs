//! Uploads a file over a stream, so that the sender knows that it is stored. Both nodes run in this
//! process:
//!
//! ```sh
//! cargo run --example upload -- Cargo.toml target
//! ```
//!
//! - `upload` sends what it reads to one node. `upload_to_any` goes on to the next replica if one
//!   refuses, as during a deploy. `Ok` from either means that the file is stored.
//! - `receive` keeps the last file of each sender. It must be able to open `dir`, so use `.` for an
//!   empty path. Each crash can leave a partial file behind, which nothing removes. On Windows, a
//!   power cut can still undo an upload.

#![expect(clippy::print_stdout, reason = "it talks to a person")]

use std::{
    env,
    error::Error,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use nodosum::{App, Identity, Node, NodeId, RegisterError, Secret, Stream, StreamError};

const TIMEOUT: Duration = Duration::from_secs(20);

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args_os().skip(1).map(PathBuf::from);
    let (Some(file), Some(dir)) = (args.next(), args.next()) else {
        return Err("usage: upload FILE DIRECTORY".into());
    };

    let secret = Secret::generate(&"demo".parse()?)?;
    let store = Node::builder(Identity::from_secret(&secret, &"store".parse()?)?).start()?;
    let receiver = store.register("files")?;
    receive(&receiver, dir.clone())?;

    let client = Node::builder(Identity::from_secret(&secret, &"client".parse()?)?)
        .seed(store.quic_addr().to_string())
        .start()?;
    let files = client.client("files")?;
    files.wait_for_members(1, TIMEOUT)?;

    // A program needs only one of the two ways.
    upload(&files, store.id(), File::open(&file)?)?;
    upload_to_any(&files, &fs::read(&file)?)?;
    println!("stored as {}", dir.join("client").display());

    client.shutdown(TIMEOUT);
    store.shutdown(TIMEOUT);
    Ok(())
}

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
