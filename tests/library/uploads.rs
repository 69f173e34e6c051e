//! Runs the manual's code for streams.

use std::{
    error::Error,
    fs::{self, File},
    io::{self, Read},
    path::PathBuf,
};

use nodosum::{App, NodeId, RegisterError};

use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually},
};

fn upload(files: &App, to: &NodeId, mut file: impl Read) -> Result<(), Box<dyn Error>> {
    let mut stream = files.open_stream(to, TIMEOUT)?;
    // Without the reset, the receiver would take a part of the file for all of it.
    io::copy(&mut file, &mut stream).inspect_err(|_| stream.reset(0))?;
    stream.finish_confirmed(TIMEOUT)?;
    Ok(())
}

fn receive(files: &App, dir: PathBuf) -> Result<(), RegisterError> {
    files.on_stream(4, move |stream| {
        let path = dir.join(stream.peer().as_str());
        let partial = path.with_extension("part");
        io::copy(stream, &mut File::create(&partial)?)?;
        fs::rename(partial, path)
    })
}

struct BrokenDisk;

impl Read for BrokenDisk {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the disk is broken"))
    }
}

#[test]
fn the_upload_of_the_manual_arrives_whole_or_fails_at_both_ends() {
    let manual = include_str!("../../docs/PROGRAMS.md");
    let (_, rest) = manual.split_once("```rust\nfn upload").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("uploads.rs").contains(code));

    let nodes = Lab::new("uploads").start(2);
    let [sender, receiver] = [0, 1].map(|i| nodes[i].register("files").unwrap());
    let to = nodes[1].id();
    let dir =
        PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("uploads-{}", std::process::id()));
    receive(&receiver, dir.clone()).unwrap();
    let file = vec![7; 3 << 20];
    assert!(
        upload(&sender, to, &file[..]).is_err(),
        "the directory is missing"
    );

    fs::create_dir_all(&dir).unwrap();
    upload(&sender, to, &file[..]).unwrap();
    let stored = dir.join(nodes[0].id().as_str());
    eventually("the file is stored", || stored.exists());

    assert!(upload(&sender, to, b"a part".chain(BrokenDisk)).is_err());
    nodes[1].shutdown(TIMEOUT);
    assert!(fs::read(stored).unwrap() == file);
    fs::remove_dir_all(dir).unwrap();
}
