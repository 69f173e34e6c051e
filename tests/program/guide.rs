//! Follows the guide to the library, with the program that it shows.

use std::{
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
};

use crate::documents::typed;
use kit::{
    ports::free_addr,
    processes::{Process, Running, Site, first_line},
    tools::find,
};

const GUIDE: &str = include_str!("../../docs/PROGRAMS.md");

fn blocks(language: &str) -> Vec<&'static str> {
    GUIDE
        .split(&format!("```{language}\n"))
        .skip(1)
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect()
}

fn program() -> PathBuf {
    let path = Path::new(crate::PROGRAM.path).with_file_name("examples/orders");
    assert!(path.exists(), "run this first: cargo build --examples");
    path
}

/// The hosts of the guide. Their loopback addresses contain the process id and a number of the
/// test's own, so that no other test has the same ones.
struct Hosts {
    site: Site,
    network: String,
    secret: String,
}

impl Hosts {
    fn new(name: &str, number: u8) -> Self {
        let site = Site::new(crate::PROGRAM, name);
        let secret = site.done(&["secret", "create", "--cluster", "shop"]);
        let [high, low] = (process::id() as u16).to_be_bytes();
        Self {
            site,
            network: format!("127.{}.{low}.{number}", high | 1),
            secret: secret.trim().to_owned(),
        }
    }

    /// Replaces the addresses in `text` with those that the host with this number would have.
    fn localise(&self, text: &str, host: u8) -> String {
        text.replace("BIND=10.0.0.2", &format!("BIND=10.0.0.{host}"))
            .replace("127.0.0.1", &format!("10.0.0.{host}"))
            .replace("10.0.0.", &self.network)
    }

    /// Returns the program with the environment that the guide's unit gives it.
    fn command(&self, host: u8) -> Command {
        let settings = self
            .localise(blocks("ini")[0], host)
            .replace("NODE=n2", &format!("NODE=n{host}"))
            .replace("the secret", &self.secret);
        let mut command = Command::new(program());
        command
            .envs(settings.lines().filter_map(|line| line.split_once('=')))
            .env("STATE_DIRECTORY", self.site.path(&format!("n{host}")));
        command
    }

    fn await_contact(&self, host: u8) {
        let check = self.localise(blocks("sh")[1], host);
        let output = typed("guide-check", &format!("export no_proxy='*'\n{check}"));
        assert!(output.status.success(), "{output:?}");
    }

    /// Places an order from a fourth host.
    fn order(&self) -> process::Output {
        self.command(4).arg("tea").output().unwrap()
    }
}

#[test]
fn the_blocks_of_the_guide_make_up_its_program() {
    let example = include_str!("../../examples/orders.rs");
    let (_, code) = example.split_once(")]\n\n").unwrap();
    assert_eq!(blocks("rust")[..4].join("\n"), code);
}

#[test]
fn the_program_of_the_guide_prints_what_the_guide_says() {
    let script = blocks("sh")[0]
        .replace("target/debug/orders", program().to_str().unwrap())
        .replace("127.0.0.1:7956", "@caller@");
    let server = free_addr().to_string();
    let script = script
        .replace("127.0.0.1:7946", &server)
        .replace("@caller@", &free_addr().to_string());

    let end = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT";
    let output = typed("guide", &format!("{end}\n{script}"));

    assert!(output.status.success(), "{output:?}");
    let shown = blocks("text")[0].replace("127.0.0.1:7946", &server);
    assert_eq!(String::from_utf8(output.stdout).unwrap(), shown);
}

#[test]
fn the_service_of_the_guide_takes_orders_throughout_an_upgrade() {
    if find("curl").is_none() {
        return;
    }
    let hosts = Hosts::new("guide-upgrade", 1);
    let mut replicas = [1, 2, 3].map(|host| Running::start(hosts.command(host)));
    for host in 1..=3 {
        hosts.await_contact(host);
    }

    for (host, replica) in (1..).zip(&mut replicas) {
        assert_eq!(replica.stop(), Some(0));
        let output = hosts.order();
        assert_eq!(output.stdout, b"tea is ordered\n", "{output:?}");

        *replica = Running::start(hosts.command(host));
        hosts.await_contact(host);
    }
}

#[test]
fn the_caller_of_the_guide_fails_if_its_order_cannot_be_stored() {
    let hosts = Hosts::new("guide-failure", 2);
    let mut server = Process(hosts.command(1).stdout(Stdio::piped()).spawn().unwrap());
    assert!(first_line(&mut server).starts_with("n1 at "));
    // The pipe stands for the database.
    server.stdout = None;

    let output = hosts.order();

    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("Broken pipe"), "{error}");
}
