//! The application that runs on the simulated hosts. It uses the library as a normal program does, sends to other
//! members all the time, and prints what happens.
//!
//! It accepts some options of `nodosum run`, and these:
//!
//! - `--life N`: how many processes this host has started, including this one. Requests and messages contain this
//!   number, so the test knows which process sent them.
//! - `--talk-to NODE`: a peer to which it sends. One thread sends requests and one sends messages, with a pause of
//!   `--pause MS`.
//! - `--max-datagram BYTES`: the maximum size of QUIC datagrams.
//! - `--visit N`: joins the cluster and disappears N times, and does nothing else.
//! - `--voter NODE,NODE…`: the nodes that vote about leases. Takes turns with the others to hold some leases.
//!
//! It prints these lines, where `KIND` is `request` or `message`:
//!
//! - `{…}`: an event of the library, in the format of `nodosum events -o jsonl`.
//! - `=[…]`: the members, the connections and the time of day. This answers the command `view`.
//! - `took MICROSECONDS`: how long a request took.
//! - `acknowledged KIND PEER NUMBER`: the peer has confirmed a request or message.
//! - `got KIND FROM LIFE NUMBER`: a request or message has arrived. For a request, this line comes before the reply.
//! - `held LEASE FENCE MICROSECONDS`: this process held a lease at this time.
//! - `wrong …`: an error.
//!
//! It reads commands from standard input: `view`, `quiet` to stop sending, and `talk` to continue. The signal TERM
//! makes it leave the cluster. It also ends when standard input closes, because then the test has ended.

use std::{
    fmt,
    io::{BufRead as _, Write as _},
    os::unix::net::UnixStream,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    App, Events, Identity, LeaseError, Node, NodeId, Profile, Ready,
    transport::Config,
    unversioned::{Rng, json},
};
use rustix::{
    event::{PollFd, PollFlags, poll},
    time::{ClockId, clock_gettime},
};
use signal_hook::consts::SIGTERM;

/// If this is the first argument of the test program, the test program runs as this application.
pub const FLAG: &str = "--member";

/// The name of the application that receives messages. Requests go to the application `echo`, because `nodosum run` has
/// this application too.
const MESSAGES: &str = "ledger";

/// The limit for a reply or an acknowledgement.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Every seventh message is long, so that it needs several datagrams.
const LONG_EVERY: u64 = 7;
const LONG_BYTES: usize = 30_000;

/// After every third message, the sender pauses before it asks for the acknowledgement. The peer may restart during
/// this pause.
const LATE_EVERY: u64 = 3;

/// The leases for which all members compete.
const LEASES: [&str; 3] = ["report", "backup", "cleanup"];

fn tell(line: fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    if writeln!(out, "{line}").is_err() {
        // Standard output is closed, so the test has ended.
        std::process::exit(3);
    }
}

pub fn main(flags: impl Iterator<Item = String>) -> ExitCode {
    let filter = env_logger::Env::default().default_filter_or("info");
    env_logger::Builder::from_env(filter).init();
    match run(flags) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            log::error!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn run(mut flags: impl Iterator<Item = String>) -> Result<(), Box<dyn std::error::Error>> {
    // TERM can come before the node runs.
    let (asked, ask) = UnixStream::pair()?;
    signal_hook::low_level::pipe::register(SIGTERM, ask)?;
    let (mut dir, mut bind, mut life) = (String::new(), String::new(), 0);
    let (mut pause, mut peers) = (Duration::from_millis(100), Vec::new());
    let (mut seeds, mut state, mut profile) = (Vec::new(), None, Profile::Lan);
    let mut voters = Vec::new();
    let mut visits = 0_u32;
    let mut transport = Config::default();
    while let Some(flag) = flags.next() {
        let value = flags.next().ok_or("a flag without a value")?;
        match flag.as_str() {
            "--tls-dir" => dir = value,
            "--bind" => bind = value,
            "--seed" => seeds.push(value),
            "--state-dir" => state = Some(value),
            "--profile" if value == "local" => profile = Profile::Local,
            "--profile" if value == "lan" => profile = Profile::Lan,
            "--life" => life = value.parse()?,
            "--pause" => pause = Duration::from_millis(value.parse()?),
            "--max-datagram" => transport.max_datagram_bytes = value.parse()?,
            "--visit" => visits = value.parse()?,
            "--voter" => voters.extend(value.split(',').map(str::to_owned)),
            "--talk-to" => peers.push(value.parse::<NodeId>()?),
            _ => return Err(format!("unknown flag {flag} {value}").into()),
        }
    }
    let identity = Identity::from_dir(dir)?;
    let bind = bind.parse()?;
    let configured = || {
        Node::builder(identity.clone())
            .bind(bind)
            .seeds(seeds.clone())
            .profile(profile)
            .transport(transport.clone())
            .voters(voters.clone())
    };
    for _ in 0..visits {
        let node = configured().start()?;
        node.wait_ready(Ready::Peers(1), TIMEOUT)?;
        node.abort();
    }
    if visits > 0 {
        return Ok(());
    }
    let mut builder = configured();
    if let Some(state) = state {
        builder = builder.state_dir(state);
    }
    let events = builder.events();
    let node = builder.start()?;
    thread::spawn(move || tell_events(events));
    let (echo, messages) = (node.register("echo")?, node.register(MESSAGES)?);
    receive(&echo, &messages)?;
    let quiet = Arc::new(AtomicBool::new(false));
    for peer in peers {
        let talk = Arc::new(Talk {
            echo: echo.clone(),
            messages: messages.clone(),
            peer,
            life,
            quiet: Arc::clone(&quiet),
        });
        for exchange in [Talk::ask, Talk::send] {
            let talk = Arc::clone(&talk);
            thread::spawn(move || talk.go_on(pause, exchange));
        }
    }
    for lease in LEASES.iter().filter(|_| !voters.is_empty()) {
        let node = node.clone();
        thread::spawn(move || take_turns(&node, lease));
    }
    let leaving = node.clone();
    // Waits with `poll` and not with `read`, because a test may make `read` fail.
    thread::spawn(move || {
        while poll(&mut [PollFd::new(&asked, PollFlags::IN)], None).is_err() {}
        let report = leaving.shutdown(TIMEOUT);
        if !report.threads_stuck.is_empty() {
            tell(format_args!("wrong threads: {report:?}"));
        }
        std::process::exit(0);
    });
    for line in std::io::stdin().lock().lines() {
        match line?.as_str() {
            "view" => tell_view(&node)?,
            "quiet" => quiet.store(true, Relaxed),
            "talk" => quiet.store(false, Relaxed),
            other => return Err(format!("unknown word {other:?}").into()),
        }
    }
    node.abort();
    Ok(())
}

fn tell_events(events: Events) {
    for event in events {
        let event = json::event(event.seq, event.at, &event.kind);
        tell(format_args!("{event}"));
    }
}

fn tell_view(node: &Node) -> serde_json::Result<()> {
    let members = json::members(node.id(), node.cluster(), &node.members());
    let conns = json::connections(node.id(), &node.connections());
    let view = serde_json::to_string(&(members, conns, time_of_day()))?;
    tell(format_args!("={view}"));
    Ok(())
}

/// Returns the seconds since 1970. A test can change this clock.
pub fn time_of_day() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

/// Returns a payload that contains `life` and the number of the message. Long messages are filled with dots.
fn payload(life: u32, number: u64) -> Vec<u8> {
    let mut payload = format!("{life} {number} ").into_bytes();
    if number.is_multiple_of(LONG_EVERY) {
        payload.resize(LONG_BYTES, b'.');
    }
    payload
}

fn tell_receipt(kind: &str, from: &NodeId, payload: &[u8]) {
    let text = String::from_utf8_lossy(payload);
    let mut words = text.split(' ').map(str::parse::<u64>);
    match (words.next(), words.next()) {
        (Some(Ok(life)), Some(Ok(number))) => {
            tell(format_args!("got {kind} {from} {life} {number}"));
            if self::payload(life as u32, number) != payload {
                tell(format_args!("wrong payload of {kind} {number} from {from}"));
            }
        }
        // This is a request from somebody else, such as `nodosum request`.
        _ => log::debug!("{kind} from {from}: {text}"),
    }
}

fn receive(echo: &App, messages: &App) -> Result<(), nodosum::RegisterError> {
    echo.on_request(2, |request| {
        tell_receipt("request", &request.from, &request.payload);
        Ok(request.payload.clone())
    })?;
    messages.on_message(1, |message| {
        tell_receipt("message", &message.from, &message.payload);
    })
}

/// Takes a lease again and again, and tells when this process held it.
fn take_turns(node: &Node, name: &str) {
    let mut rng = Rng::new(u64::from(std::process::id()));
    loop {
        let lease = match node.lease(name, TIMEOUT) {
            Ok(lease) => lease,
            Err(LeaseError::Stopped) => return,
            Err(_) => continue,
        };
        // Most turns are short. A few are so long that a fault can come in the middle.
        let looks = if rng.below(30) == 0 {
            300
        } else {
            rng.below(3)
        };
        for look in 0..=looks {
            thread::sleep(Duration::from_millis(10).min(Duration::from_millis(look)));
            let now = clock_gettime(ClockId::Boottime);
            let now = now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1_000;
            if !lease.is_held() {
                break;
            }
            tell(format_args!("held {name} {} {now}", lease.fencing_token()));
        }
    }
}

struct Talk {
    echo: App,
    messages: App,
    peer: NodeId,
    life: u32,
    quiet: Arc<AtomicBool>,
}

impl Talk {
    fn go_on(&self, pause: Duration, exchange: fn(&Self, &[u8], u64)) {
        for number in 1.. {
            // This pause only limits how much is sent.
            thread::sleep(pause);
            while self.quiet.load(Relaxed) {
                thread::sleep(pause);
            }
            exchange(self, &payload(self.life, number), number);
        }
    }

    fn ask(&self, payload: &[u8], number: u64) {
        let (peer, asked) = (&self.peer, Instant::now());
        if let Ok(reply) = self.echo.request(peer, payload, TIMEOUT) {
            tell(format_args!("took {}", asked.elapsed().as_micros()));
            tell(format_args!("acknowledged request {peer} {number}"));
            if reply != payload {
                tell(format_args!("wrong reply of {peer} to {number}"));
            }
        }
    }

    fn send(&self, payload: &[u8], number: u64) {
        let peer = &self.peer;
        if self.messages.send(peer, payload, TIMEOUT).is_err() {
            return;
        }
        if number.is_multiple_of(LATE_EVERY) {
            // The peer may restart during this pause. If its old process did not receive the message, `flush` must then
            // fail.
            thread::sleep(Duration::from_secs(1));
        }
        if self.messages.flush(peer, TIMEOUT).is_ok() {
            tell(format_args!("acknowledged message {peer} {number}"));
        }
    }
}
