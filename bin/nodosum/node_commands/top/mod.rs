//! `nodosum top` shows the state of a running node and updates the screen regularly.
//!
//! For each update, the command requests the status, the members and the connections from the node.
//! To calculate rates, the command compares two updates. The first lines of the screen show the
//! state of the node. One row for each peer follows, and one for each application with streams.
//!
//! A row contains the status of the peer and numbers about the connection. If there is no
//! connection, the row contains no numbers. In their place, the row shows why there is no
//! connection, and when the node tries to connect again.
//!
//! With `--batch`, or if the output is not a terminal, the command prints all updates one after the
//! other. In this mode, the command ends if an update fails. On a terminal, only the first update
//! must succeed. If a later update fails or is overdue, the screen says so and dims the old
//! figures, and the command tries again.

mod sample;
mod streams;

use std::{cmp::Ordering, sync::Arc, thread, time::Duration};

use clap::ValueEnum as _;
use nodosum::{ConnectionState, Severity};
use regex::Regex;

use self::sample::{Peer, Pending, Sample};
use crate::{
    args::{Top, TopOrder},
    print::{
        self, Cell, Deadline, Exit, Failure, Layout, Paint, align, bytes, cannot, cell, clean,
        clock,
        counters::counts,
        duration, events, is_terminal, print, table,
        terminal::{Key, Screen},
    },
};

/// The minimum and the maximum time between two updates that the keys `+` and `-` can set.
const FASTEST: Duration = Duration::from_millis(100);
const SLOWEST: Duration = Duration::from_secs(60);

/// How long a key may wait while the node does not answer.
const MAX_KEY_DELAY: Duration = Duration::from_millis(200);

/// The maximum length of a filter that the user types, in characters.
const MAX_FILTER: usize = 80;

const KEY_HELP: &str = "
  q, Ctrl-C   quit
  o           next order: peer, state, rtt, lost, in, out, up, idle
  r           reverse the order
  f, /        filter peers by regular expression; Enter keeps, Escape drops it
  p, space    pause and resume
  e           the last events instead of the peers
  + and -     faster and slower
  ?           this help

  LOST counts packets of the connection; IN and OUT are UDP bytes per second.
  For an application, they are the bytes that it reads and writes on streams.
  A health score above 0 means that this node itself is slow, so it gives
  others more time.";

/// The settings of the screen. The user can change most of these settings by pressing keys.
#[derive(Default)]
struct View {
    order: TopOrder,
    reverse: bool,
    filter: Option<Regex>,
    /// The text of the filter while the user is typing the filter. Otherwise `None`.
    typing: Option<String>,
    paused: bool,
    events: bool,
    help: bool,
    delay: Duration,
    /// The error of the last update, if it failed.
    error: Option<String>,
}

pub(crate) fn run(args: &Top) -> Result<Exit, Failure> {
    // A terminal with `TERM=dumb` does not understand control sequences.
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    let live = is_terminal() && !is_dumb && !args.batch;
    let view = View::new(args);

    let first = Sample::take(&args.admin, false, None)?;
    if live {
        watch(args, view, first)
    } else {
        batch(args, &view, first)
    }
}

fn batch(args: &Top, view: &View, mut now: Sample) -> Result<Exit, Failure> {
    // Rates and CPU usage need two samples. `now` is the first, so this waits before taking the
    // second.
    thread::sleep(view.delay.min(Duration::from_secs(1)));
    for round in 1.. {
        now = Sample::take(&args.admin, false, Some(&now))?;
        print(&(page(view, &now, usize::MAX).join("\n") + "\n\n"))?;
        if args.rounds == Some(round) {
            break;
        }
        thread::sleep(view.delay);
    }
    Ok(Exit::Done)
}

fn watch(args: &Top, mut view: View, first: Sample) -> Result<Exit, Failure> {
    let screen = Screen::enter().map_err(cannot("use the terminal"))?;
    let mut now = Arc::new(first);
    let mut pending: Option<Pending> = None;
    let mut round = 1;
    let mut deadline = Deadline::after(view.delay);

    loop {
        screen.draw(&page(&view, &now, Screen::rows()))?;
        let timeout = match pending {
            Some(_) => Duration::ZERO,
            None => deadline.remaining(),
        };
        let was_paused = view.paused;
        let had_events = view.events;
        if screen.keys(timeout)?.iter().any(|key| view.handle(*key)) {
            return Ok(Exit::Done);
        }

        let is_due = deadline.is_over() && !view.paused;
        if is_due {
            if args.rounds == Some(round) {
                return Ok(Exit::Done);
            }
            round += 1;
        }
        if deadline.is_over() {
            deadline = Deadline::after(view.delay);
        }

        // A sample has events only while their list is shown, so opening it needs a new one.
        let is_outdated = (view.events && !had_events) || (was_paused && !view.paused);
        if pending.is_none() && (is_due || is_outdated) {
            pending = Some(Pending::start(&args.admin, view.events, &now)?);
        }

        let Some(request) = &pending else { continue };
        match request.wait(MAX_KEY_DELAY) {
            Some(Ok(next)) => {
                now = Arc::new(next);
                view.error = None;
                pending = None;
            }
            Some(Err(failure)) => {
                view.error = Some(failure.message);
                pending = None;
            }
            None if request.is_overdue() => {
                view.error = Some("the node does not answer".to_owned());
            }
            None => {}
        }
    }
}

impl View {
    fn new(args: &Top) -> Self {
        Self {
            order: args.sort,
            filter: args.name.clone(),
            delay: args.delay,
            ..Self::default()
        }
    }

    /// Handles a key. Returns true if the key ends the command.
    fn handle(&mut self, key: Key) -> bool {
        if let Some(typing) = &mut self.typing {
            match key {
                Key::Character(c) if typing.chars().count() < MAX_FILTER => typing.push(c),
                Key::Character(_) => {}
                Key::Backspace => drop(typing.pop()),
                Key::Enter => {
                    // If the regular expression is invalid, the input line stays open, so that the
                    // user can correct it.
                    if let Ok(filter) = Regex::new(typing) {
                        self.filter = (!typing.is_empty()).then_some(filter);
                        self.typing = None;
                    }
                }
                Key::Escape => {
                    self.typing = None;
                    self.filter = None;
                }
                Key::Interrupt => return true,
            }
            return false;
        }

        match key {
            Key::Interrupt | Key::Character('q') => return true,
            Key::Character('o') => self.order = self.order.next(),
            Key::Character('r') => self.reverse = !self.reverse,
            Key::Character('f' | '/') => self.typing = Some(String::new()),
            Key::Character('p' | ' ') => self.paused = !self.paused,
            Key::Character('e') => self.events = !self.events,
            Key::Character('+') => self.delay = (self.delay / 2).max(FASTEST),
            Key::Character('-') => self.delay = (self.delay * 2).min(SLOWEST).max(self.delay),
            Key::Character('?' | 'h') => self.help = !self.help,
            Key::Escape => self.help = false,
            Key::Character(_) | Key::Enter | Key::Backspace => {}
        }
        false
    }
}

/// Returns the rows of the peer table, in the selected order. With a filter, returns the peers
/// whose names match. Without one, omits only the healthy on-demand members.
///
/// If the cluster has on-demand members, suspect and dead peers come first.
fn rows<'a>(view: &View, now: &'a Sample) -> Vec<&'a Peer> {
    let mut rows: Vec<&Peer> = now.peers.iter().collect();
    match &view.filter {
        Some(filter) => rows.retain(|row| filter.is_match(&row.name)),
        None => rows.retain(|row| !row.is_on_demand() || !row.is_healthy()),
    }

    rows.sort_by(|a, b| compare(view.order, a, b).then_with(|| a.name.cmp(&b.name)));
    if view.reverse {
        rows.reverse();
    }
    if now.peers.iter().any(Peer::is_on_demand) {
        rows.sort_by_key(|row| row.is_healthy());
    }
    rows
}

/// Numbers are sorted with the largest first.
fn compare(order: TopOrder, a: &Peer, b: &Peer) -> Ordering {
    let number: fn(&Peer) -> Option<f64> = match order {
        TopOrder::Peer => return a.name.cmp(&b.name),
        TopOrder::State => return a.state().cmp(b.state()),
        TopOrder::Rtt => |peer| peer.get(|conn| Some(conn.rtt_seconds?.0.as_secs_f64())),
        TopOrder::Lost => |peer| peer.get(|conn| Some(conn.lost_packets as f64)),
        TopOrder::In => |peer| peer.in_rate,
        TopOrder::Out => |peer| peer.out_rate,
        TopOrder::Up => |peer| peer.get(|conn| Some(conn.up_seconds?.0.as_secs_f64())),
        TopOrder::Idle => |peer| peer.get(|conn| Some(conn.idle_seconds?.0.as_secs_f64())),
    };
    number(b).partial_cmp(&number(a)).unwrap_or(Ordering::Equal)
}

/// Returns all lines for the screen. `height` is the number of lines that the terminal can show.
fn page(view: &View, now: &Sample, height: usize) -> Vec<String> {
    let rows = rows(view, now);
    let mut lines = head(view, now, &rows);
    if view.help {
        lines.extend(KEY_HELP.lines().map(str::to_owned));
        return lines;
    }

    let room = height.saturating_sub(lines.len() + 1);
    let mut body = if view.events {
        let last = &now.events[now.events.len().saturating_sub(room)..];
        // The first column numbers the events, which is of no use here.
        let text = table(Layout::default(), &events::COLUMNS[1..], last);
        text.lines().map(str::to_owned).collect()
    } else {
        // The peers keep most of the screen.
        let mut streams = streams::lines(&now.apps, room / 3);
        let mut peers = peer_lines(&rows, room - streams.len());
        peers.append(&mut streams);
        peers
    };
    if let Some(titles) = body.first_mut() {
        *titles = Paint::stdout().bold(titles.trim_end());
    }

    if view.error.is_some() {
        body = body.iter().map(|line| faded(line)).collect();
    }

    lines.append(&mut body);
    lines
}

/// Dims a line in place of its own colours, so that nothing old stays green.
fn faded(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    plain.extend(parts.filter_map(|part| Some(part.split_once('m')?.1)));
    Paint::stdout().dim(&plain)
}

fn head(view: &View, now: &Sample, rows: &[&Peer]) -> Vec<String> {
    let paint = Paint::stdout();
    let status = &now.status;

    let certificate = match status.certificate_source {
        nodosum::CertificateSource::Secret => "shared secret".to_owned(),
        _ if status.certificate_remaining_seconds.0.is_zero() => "certificate expired".to_owned(),
        _ => format!(
            "certificate expires in {}",
            status.certificate_remaining_seconds
        ),
    };
    let first = format!(
        "{} of {}  {}  up {}  version {}  {certificate}",
        paint.bold(status.node.as_str()),
        status.cluster,
        state_word(view, now),
        status.uptime_seconds,
        clean(&status.version),
    );

    let mut second = format!(
        "members {}   connections {}",
        counts(&status.members),
        counts(&status.connections)
    );
    if status.health_score > 0 {
        second += &paint.yellow(&format!("   health score {}", status.health_score));
    }

    let cpu = now.cpu_share.map(|share| format!("{:.0} %", 100.0 * share));
    let third = format!(
        "in {}  out {}  cpu {}  memory {}  threads {}  files {}",
        rate(
            rows.iter()
                .filter_map(|row| row.in_rate)
                .reduce(|a, b| a + b)
        )
        .readable(),
        rate(
            rows.iter()
                .filter_map(|row| row.out_rate)
                .reduce(|a, b| a + b)
        )
        .readable(),
        Cell::optional(cpu).readable(),
        Cell::optional(status.rss_bytes.map(bytes)).readable(),
        status.threads,
        Cell::optional(status.open_fds).readable(),
    );

    let mut lines = vec![first, second, third];
    lines.extend(worst_problem(now));
    if view.error.is_some() {
        for line in &mut lines[1..] {
            *line = faded(line);
        }
    }
    lines.push(last_head_line(view, now));
    lines
}

fn state_word(view: &View, now: &Sample) -> String {
    let paint = Paint::stdout();
    let status = &now.status;
    let is_critical = status
        .problems
        .iter()
        .any(|problem| problem.severity == Severity::Critical);

    if view.error.is_some() {
        paint.red("no answer")
    } else if view.paused {
        paint.yellow("display paused")
    } else if status.leaving && status.in_contact {
        paint.yellow("leaving")
    } else if status.leaving {
        paint.yellow("has left")
    } else if is_critical {
        paint.red("critical")
    } else if !status.ready {
        paint.yellow("not ready")
    } else if !status.in_contact {
        // A node counts as ready after its first attempt to join, even if that has failed.
        paint.yellow("no contact")
    } else {
        paint.state("ready")
    }
}

fn worst_problem(now: &Sample) -> Option<String> {
    let problems = &now.status.problems;
    let worst = problems.first()?;
    let message = clean(&worst.message);
    let share = match problems.len() {
        1 => String::new(),
        count => format!(" (1 of {count})"),
    };

    let paint = Paint::stdout();
    Some(match worst.severity {
        Severity::Warning => paint.yellow(&format!("warning{share}: {message}")),
        _ => paint.red(&format!("CRITICAL{share}: {message}")),
    })
}

/// Returns the line above the table. While the user is typing a filter, this line shows the filter.
/// Otherwise the line shows the last error. If there is no error, the line shows the settings of
/// the screen.
fn last_head_line(view: &View, now: &Sample) -> String {
    let paint = Paint::stdout();
    if let Some(typing) = &view.typing {
        return paint.bold(&format!("filter: {}_", clean(typing)));
    }
    if let Some(error) = &view.error {
        let age = duration(clock::now() - now.taken_at);
        return paint.red(&format!("all figures are {age} old: {}", clean(error)));
    }

    let filter = view
        .filter
        .as_ref()
        .map(|filter| format!("  filter {}", clean(filter.as_str())));
    let order = view.order.to_possible_value().expect("no order is hidden");
    paint.dim(&format!(
        "order {}{}{}  every {}{}  ? for help",
        order.get_name(),
        if view.reverse { ", reversed" } else { "" },
        filter.unwrap_or_default(),
        duration(view.delay),
        if view.paused { "  PAUSED" } else { "" },
    ))
}

fn rate(bytes_per_second: Option<f64>) -> Cell {
    // `as u64` drops the fraction. An error of less than one byte per second does not matter here.
    Cell::optional(bytes_per_second.map(|rate| format!("{}/s", bytes(rate as u64))))
}

type Column = print::Column<Peer>;

/// The columns of the peer table, the most useful first. On a terminal with 80 characters per line,
/// the last two are not visible. The minimum widths keep the columns in place when the numbers
/// change.
const COLUMNS: [Column; 10] = [
    Column::text("PEER", "peer", |row| cell(&row.name)),
    Column::state("STATUS", "status", |row| Cell::optional(row.status_word)).min_width(7),
    Column::state("CONN", "state", |row| cell(row.state())).min_width(11),
    Column::number("RTT", "rtt_seconds", |row| {
        Cell::seconds(row.get(|conn| conn.rtt_seconds))
    })
    .min_width(7),
    Column::number("LOST", "lost_packets", |row| {
        Cell::optional(row.established().map(|conn| conn.lost_packets))
    }),
    Column::number("IN", "in_rate", |row| rate(row.in_rate)).min_width(10),
    Column::number("OUT", "out_rate", |row| rate(row.out_rate)).min_width(10),
    Column::number("UP", "up_seconds", |row| {
        Cell::seconds(row.get(|conn| conn.up_seconds))
    })
    .min_width(7),
    Column::number("CWND", "cwnd_bytes", |row| {
        Cell::optional(row.established().map(|conn| bytes(conn.cwnd_bytes)))
    })
    .min_width(8),
    Column::number("STREAMS", "streams", |row| {
        Cell::optional(row.established().map(|conn| conn.streams))
    }),
];

/// The number of text columns at the start of `COLUMNS`. The other columns contain numbers about
/// the connection. For a peer without a connection, a note with the reason can replace these
/// numbers.
const TEXT_COLUMNS: usize = 3;

/// Returns a text that explains why there is no connection to a peer, and when the node will dial
/// it again.
fn note(peer: &Peer) -> Option<String> {
    let connection = peer.connection.as_ref()?;

    let mut parts = Vec::new();
    if connection.state != ConnectionState::Established
        && let Some(error) = &connection.last_error
    {
        parts.push(clean(error));
    }
    if connection.state == ConnectionState::Down
        && let Some(next) = connection.next_dial_seconds
    {
        parts.push(format!("next dial in {next}"));
    }

    if parts.is_empty() {
        return None;
    }
    Some(parts.join("; "))
}

/// Returns the header line and one line for each peer. `room` is the number of screen lines for
/// peers. If the peers do not all fit, the last line says how many are hidden.
fn peer_lines(rows: &[&Peer], room: usize) -> Vec<String> {
    let notes: Vec<_> = rows.iter().map(|row| note(row)).collect();
    let cells = rows.iter().zip(&notes).map(|(row, note)| {
        let mut cells: Vec<_> = COLUMNS.iter().map(|column| column.text_of(row)).collect();
        if note.is_some() {
            cells.truncate(TEXT_COLUMNS);
        }
        cells
    });

    let mut lines = align(&COLUMNS.each_ref(), cells);
    for (line, note) in lines.iter_mut().skip(1).zip(&notes) {
        line.extend(note.as_deref());
        line.truncate(line.trim_end().len());
    }

    if rows.len() > room {
        lines.truncate(room.max(1));
        let more = rows.len() + 1 - lines.len();
        lines.push(format!("and {more} more; f filters"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::{args, node_commands::samples};

    fn conn(peer: &str, received: u64, rtt: Option<f64>, up: f64) -> Value {
        json!({
            "peer": peer,
            "state": if rtt.is_some() { "established" } else { "down" },
            "received_bytes": received,
            "rtt_seconds": rtt,
            "up_seconds": rtt.map(|_| up),
            "last_error": rtt.is_none().then_some("refused\u{1b}[2J"),
            "next_dial_seconds": rtt.is_none().then_some(2.0),
            "cwnd_bytes": 0, "lost_packets": 0, "streams": 0,
        })
    }

    fn view() -> View {
        View {
            delay: Duration::from_secs(1),
            ..View::default()
        }
    }

    fn looked(connections: &[Value], before: Option<&Sample>) -> Sample {
        let status = r#"{
            "schema": 1, "node": "n1", "cluster": "c", "version": "0", "pid": 1,
            "uptime_seconds": 90.0, "ready": true,
            "members": {"alive": 3, "suspect": 0, "dead": 0, "left": 0},
            "guests": 0, "guest": false,
            "connections": {"established": 1, "handshaking": 0, "draining": 0, "down": 1},
            "health_score": 0, "threads": 5, "open_fds": 9, "rss_bytes": 1024,
            "leaving": false, "seeds": [], "roster_saves": 0, "roster_failures": 0,
            "refused": {}, "lost": {}, "events": {},
            "in_contact": true, "joined": true, "missing": [], "problems": [], "strain_seconds": 0.0,
            "gossip_blocked": false, "quic_addr": "127.0.0.1:7946",
            "certificate_ends": "", "certificate_remaining_seconds": 0.0,
            "certificate_renewal_due": false, "certificate_source": "manual",
            "certificate_renewals": 0, "certificate_renewal_failures": 0, "ca_renewal_due": false,
            "trusted_cas": [], "trusts_secret": false, "issuers": [], "certificates_issued": 0,
            "certificate_requests_refused": 0
        }"#;
        let conns: Vec<_> = connections.iter().map(samples::connection).collect();
        Sample {
            status: serde_json::from_str(status).unwrap(),
            taken_at: clock::now(),
            cpu_time: None,
            cpu_share: None,
            peers: sample::peers(&[], &conns, before.map_or(&[], |before| &before.peers)),
            apps: Vec::new(),
            events: Vec::new(),
        }
    }

    fn after() -> [Value; 3] {
        [
            conn("n2", 1_024, Some(0.1), 62.0),
            conn("n3", 4_096, Some(0.2), 62.0),
            conn("n4", 0, None, 62.0),
        ]
    }

    fn second_look() -> Sample {
        let before = [
            conn("n2", 0, Some(0.1), 60.0),
            conn("n3", 0, Some(0.2), 60.0),
            conn("n4", 0, None, 60.0),
        ];
        looked(&after(), Some(&looked(&before, None)))
    }

    fn peers(view: &View) -> Vec<String> {
        let now = second_look();
        let rows = rows(view, &now);
        rows.iter().map(|row| row.name.clone()).collect()
    }

    #[test]
    fn rows_come_in_the_order_asked_for_and_only_those_asked_for() {
        let mut view = view();
        assert_eq!(peers(&view), ["n2", "n3", "n4"]);
        view.order = TopOrder::In;
        assert_eq!(peers(&view), ["n3", "n2", "n4"]);
        view.reverse = true;
        assert_eq!(peers(&view), ["n4", "n2", "n3"]);
        view.filter = Some(Regex::new("[34]").unwrap());
        assert_eq!(peers(&view), ["n4", "n3"]);
    }

    #[test]
    fn a_large_cluster_shows_its_problems_first_and_a_filter_finds_every_member() {
        let member = |node, status| json!({"node": node, "status": status});
        let members = [
            ("n2", "alive"),
            ("n7", "alive"),
            ("n8", "dead"),
            ("n9", "left"),
        ];
        let members = members.map(|(node, status)| member(node, status));
        let members = members.map(|member| samples::member(&member));
        let conns = [samples::connection(&conn("n2", 0, Some(0.1), 60.0))];
        let now = Sample {
            peers: sample::peers(&members, &conns, &[]),
            ..second_look()
        };
        let names = |view: &View| {
            let rows = rows(view, &now).into_iter();
            rows.map(|row| row.name.as_str()).collect::<Vec<_>>()
        };
        let mut view = view();
        assert_eq!(names(&view), ["n8", "n2"]);
        view.filter = Some(Regex::new("n").unwrap());
        assert_eq!(names(&view), ["n8", "n2", "n7"]);
    }

    #[test]
    fn rates_hold_until_the_node_has_taken_new_figures() {
        let now = second_look();
        let incoming = |look: &Sample| {
            let peers = look.peers.iter();
            peers.map(|peer| peer.in_rate).collect::<Vec<_>>()
        };
        assert_eq!(incoming(&now), [Some(512.0), Some(2_048.0), None]);
        let mut young = after();
        let again = looked(&young, Some(&now));
        assert_eq!(incoming(&again), incoming(&now));
        // A new connection has replaced the connection to `n2`. The new connection has no rate yet.
        young[0]["up_seconds"] = json!(0.5);
        let replaced = looked(&young, Some(&now));
        assert_eq!(incoming(&replaced), [None, Some(2_048.0), None]);
    }

    #[test]
    fn a_page_tells_rates_reasons_and_what_does_not_fit_and_defuses_escapes() {
        let (mut view, now) = (view(), second_look());
        let lines = page(&view, &now, 50);
        let text = lines.join("\n");
        assert!(text.contains("n1 of c  ready  up 1m 30s"), "{text}");
        assert!(text.contains("in 2.5 KiB/s"), "{text}");
        assert!(
            text.contains("refused\\u{1b}[2J; next dial in 2.0 s"),
            "{text}"
        );
        assert!(!text.contains('\u{1b}'), "{text}");
        // This line explains why a connection is missing. The line must fit on a terminal with 80
        // columns.
        assert!(lines[7].chars().count() < 80, "{text}");
        assert!(
            text.contains("members 3 alive   connections 1 down, 1 established\n"),
            "{text}"
        );
        view.error = Some("gone".to_owned());
        let short = page(&view, &now, 7);
        assert_eq!(short.len(), 7);
        assert!(short[0].contains("no answer") && short[3].contains("gone"));
        assert_eq!(short[6], "and 2 more; f filters");
    }

    #[test]
    fn the_streams_follow_the_peers_and_leave_them_most_of_the_screen() {
        let before = second_look();
        let mut now = second_look();
        now.status.uptime_seconds.0 += Duration::from_secs(2);
        for number in 0..20 {
            let streams = json!({
                "app": format!("app{number}"), "open": number, "opened": 20, "accepted": 0,
                "sent_bytes": 4_096, "received_bytes": 0
            });
            now.status
                .streams
                .push(serde_json::from_value(streams).unwrap());
        }
        now.apps = streams::apps(&now.status, Some(&before.status));

        let lines = page(&view(), &now, 17);
        assert!(
            lines[7].starts_with("n4") && lines[8].starts_with("APPLICATION"),
            "{lines:?}"
        );
        let busiest: Vec<&str> = lines[9].split_whitespace().collect();
        assert_eq!(busiest.join(" "), "app19 19 0 B/s 2.0 KiB/s 0 B 4.0 KiB");
        assert_eq!(lines[11..], ["and 18 more; 'top --batch' lists all"]);
        assert_eq!(page(&view(), &now, usize::MAX).len(), 9 + 20);
        assert_eq!(page(&view(), &now, 8).len(), 8);
    }

    #[test]
    fn a_page_shows_the_worst_problem_and_counts_the_others() {
        let mut now = second_look();
        let without = page(&view(), &now, 50).len();
        let problem = json!({
            "kind": "no_quorum", "severity": "critical", "subject": "leases",
            "message": "the voters have no quorum", "remedy": ""
        });
        now.status.problems = serde_json::from_value(json!([problem, problem])).unwrap();

        let lines = page(&view(), &now, 50);
        assert_eq!(lines[3], "CRITICAL (1 of 2): the voters have no quorum");
        assert_eq!(lines.len(), without + 1);
        assert!(lines[0].starts_with("n1 of c  critical"), "{lines:?}");
    }

    #[test]
    fn only_a_current_look_at_a_node_in_contact_says_ready() {
        let mut view = view();
        let mut now = second_look();
        assert_eq!(state_word(&view, &now), "ready");

        now.status.in_contact = false;
        assert_eq!(state_word(&view, &now), "no contact");
        now.status.leaving = true;
        assert_eq!(state_word(&view, &now), "has left");
        now.status.in_contact = true;
        assert_eq!(state_word(&view, &now), "leaving");

        view.paused = true;
        assert_eq!(state_word(&view, &now), "display paused");
        view.error = Some("gone".to_owned());
        assert_eq!(state_word(&view, &now), "no answer");
        assert_eq!(faded("n2 \x1b[32malive\x1b[0m 1 ms"), "n2 alive 1 ms");
    }

    #[test]
    fn keys_choose_and_a_filter_is_typed() {
        let mut view = view();
        for key in "or/n[3".chars() {
            assert!(!view.handle(Key::Character(key)));
        }
        assert!(!view.handle(Key::Enter));
        assert_eq!(view.typing.as_deref(), Some("n[3"), "not an expression yet");
        view.handle(Key::Character(']'));
        view.handle(Key::Enter);
        assert_eq!(view.filter.as_ref().map(Regex::as_str), Some("n[3]"));
        assert!(view.reverse && view.order == TopOrder::State);
        view.handle(Key::Character('p'));
        view.handle(Key::Character('+'));
        assert!(view.paused && view.delay == Duration::from_millis(500));
        assert!(view.handle(Key::Character('q')));
        assert!(view.handle(Key::Interrupt));
    }

    #[test]
    fn a_delay_may_be_longer_than_the_keys_can_make_it() {
        let cli = args::Cli::parse_from(["nodosum", "top", "--delay", "300"]);
        let Some(args::Command::Top(args)) = cli.command else {
            panic!("not top");
        };
        assert_eq!(View::new(&args).delay, Duration::from_secs(300));
    }
}
