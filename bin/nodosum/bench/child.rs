//! A child process with nodes. It reads one order from each line of its input, and answers with one
//! line of JSON.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    process::{self, ChildStdin, ChildStdout, Command, Stdio},
    time::Duration,
};

use nodosum::unversioned::json;
use serde::{Serialize, de::DeserializeOwned};

use super::host::text;
use crate::children::environment::{command_without_secrets, keep_exit_codes};

/// Returns the command `nodosum bench`.
pub(super) fn bench_command() -> Result<Command, String> {
    let mut command = command_without_secrets(std::env::current_exe().map_err(text)?);
    command.arg("bench");
    Ok(command)
}

/// Dropping it kills the process.
pub(super) struct Child {
    process: process::Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Child {
    pub(super) fn spawn(command: &mut Command) -> Result<Self, String> {
        keep_exit_codes().map_err(text)?;
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(text)?;

        let input = process.stdin.take().ok_or("no standard input")?;
        let output = process.stdout.take().ok_or("no standard output")?;
        Ok(Self {
            process,
            input,
            output: BufReader::new(output),
        })
    }

    pub(super) fn exit_status(&mut self) -> Result<Option<process::ExitStatus>, String> {
        self.process.try_wait().map_err(text)
    }

    pub(super) fn ask<T: DeserializeOwned>(&mut self, order: &impl Serialize) -> Result<T, String> {
        self.send(order)?;
        self.receive()
    }

    pub(super) fn send(&mut self, order: &impl Serialize) -> Result<(), String> {
        self.input
            .write_all(json::line(order).as_bytes())
            .map_err(text)
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        let mut line = String::new();
        self.output.read_line(&mut line).map_err(text)?;
        if line.is_empty() {
            return Err("a child process has exited".to_owned());
        }
        serde_json::from_str(&line).map_err(|error| format!("a process said {line:?}: {error}"))
    }

    pub(super) fn cpu_time(&self) -> Option<Duration> {
        nodosum::unversioned::cpu_time(&self.process.id().to_string())
    }

    /// Returns the memory of the process in bytes.
    pub(super) fn memory(&self) -> Option<f64> {
        let path = format!("/proc/{}/smaps_rollup", self.process.id());
        let rollup = fs::read_to_string(path).ok()?;
        let pss = rollup.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        let kib: f64 = pss.split_whitespace().next()?.parse().ok()?;
        Some(kib * 1_024.0)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // A process that has already exited needs no signal.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
