//! Runs the manual's code for streams.

use std::{
    error::Error,
    io::{self, Read},
    thread,
};

use nodosum::{App, NodeId};

use kit::{nodes::Lab, wait::TIMEOUT};

fn upload(files: &App, to: &NodeId, mut file: impl Read) -> Result<(), Box<dyn Error>> {
    let mut stream = files.open_stream(to, TIMEOUT)?;
    // Without the reset, the receiver would take a part of the file for all of it.
    io::copy(&mut file, &mut stream).inspect_err(|_| stream.reset(0))?;
    stream.finish_confirmed(TIMEOUT)?;
    Ok(())
}

fn download(files: &App) -> Result<Vec<u8>, Box<dyn Error>> {
    let mut stream = files.streams().recv()?;
    let mut content = Vec::new();
    stream.read_to_end(&mut content)?;
    Ok(content)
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
    let file = vec![7; 3 << 20];
    thread::scope(|scope| {
        scope.spawn(|| upload(&sender, to, &file[..]).unwrap());
        assert!(download(&receiver).unwrap() == file);
    });

    assert!(upload(&sender, to, b"a part".chain(BrokenDisk)).is_err());
    assert!(download(&receiver).is_err());
}
