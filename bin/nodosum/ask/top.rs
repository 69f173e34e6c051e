//! `nodosum top` shows the state of a running node and updates the screen regularly.
//!
//! For each update, the command requests the status, the members and the connections from the node. To calculate rates,
//! the command compares two updates. The first lines of the screen show the state of the node. One row for each peer
//! follows.
//!
//! A row contains the status of the peer and numbers about the connection. If there is no connection, the row contains
//! no numbers. In their place, the row shows why there is no connection, and when the node tries to connect again.
//!
//! With `--batch`, or if the output is not a terminal, the command prints all updates one after the other. In this
//! mode, the command ends if an update fails. On a terminal, only the first update must succeed. If a later update
//! fails, the screen shows the error and the command tries again.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::Duration,
};

use nodosum::unversioned::{cpu_time, json::Json};
use regex::Regex;

use crate::{
    admin::{Command, call, client},
    args::{Admin, Top, help},
    ask::{Order, events, order, status::counts},
    print::{
        Column, Deadline, Exit, Failure, Layout, Paint, bytes, cannot, clean, duration,
        is_terminal, print, readable, render, table,
        terminal::{Key, Screen},
    },
};

/// The minimum and the maximum time between two updates.
const FASTEST: Duration = Duration::from_millis(100);
const SLOWEST: Duration = Duration::from_secs(60);

/// The maximum length of a filter that the user types, in characters.
const MAX_FILTER: usize = 80;

/// The connection state that `top` shows for a far member. The node connects to a far member only on demand.
const FAR: &str = "on demand";

/// The values of `--sort`, each with the JSON key to sort by. A leading `-` puts the largest value
/// first.
pub(crate) const ORDERS: [Order; 8] = [
    ("peer", "peer_name"),
    ("state", "state"),
    ("rtt", "-rtt_seconds"),
    ("lost", "-lost_packets"),
    ("in", "-in_rate"),
    ("out", "-out_rate"),
    ("up", "-up_seconds"),
    ("idle", "-idle_seconds"),
];

/// The data that `top` fetches from the node for one screen update.
struct Look {
    /// The status of the node. The object also contains the processor time of the process.
    status: Json,
    /// The connections of the node. Each object also contains the name and the status of the peer, and the rates of the
    /// traffic.
    peers: Vec<Json>,
    events: Vec<Json>,
}

fn look(admin: &Admin, with_events: bool, before: Option<&Look>) -> Result<Look, Failure> {
    let status = call(admin, Command::Status)?;
    let members = call(admin, Command::Members)?;
    let conns = call(admin, Command::Conns)?;
    Ok(Look {
        status: with_cpu(status, before),
        peers: peers(&members, &conns, before),
        events: match with_events {
            true => client::events(admin)?,
            false => Vec::new(),
        },
    })
}

fn peers(members: &Json, conns: &Json, before: Option<&Look>) -> Vec<Json> {
    let statuses = members.list("members").iter();
    let statuses = statuses.map(|member| (member.text("node"), member.text("status")));
    let statuses: BTreeMap<&str, &str> = statuses.collect();
    let before = before.map_or(&[][..], |before| &before.peers);
    let conns = conns.list("connections").iter();
    let connected: BTreeSet<&str> = conns.clone().map(|conn| conn.text("peer")).collect();
    let far = members.list("members").iter().filter(|member| {
        let is_listed = connected.contains(member.text("node")) || member.holds("self");
        !is_listed && member.text("status") != "left"
    });
    let far = far.map(|member| {
        let status = member.text("status");
        Json::object()
            .with("peer_name", member.text("node"))
            .with("member_status", status)
            .with("state", if status == "dead" { "down" } else { FAR })
    });
    let peers = conns.map(|conn| {
        let name = conn["peer"].as_str().unwrap_or("-");
        with_rates(conn, before)
            .with("peer_name", name)
            .with("member_status", *statuses.get(name).unwrap_or(&"-"))
    });
    peers.chain(far).collect()
}

/// Returns `conn` with `in_rate` and `out_rate` added, in bytes per second. `before` holds the
/// connections of the previous sample. The rates are null if this connection is not among them.
///
/// A rate is the growth of a byte counter, divided by the growth of `up_seconds`. The node updates
/// these values only now and then. Until it does, the previous rates are kept.
fn with_rates(conn: &Json, before: &[Json]) -> Json {
    let keys = ["peer", "addr", "side"];
    let is_same = |earlier: &&Json| keys.iter().all(|key| earlier[key] == conn[key]);
    let earlier = before.iter().find(is_same);
    let rate = |rate, bytes| growth(conn, earlier, [rate, bytes, "up_seconds"]);
    conn.clone()
        .with("in_rate", rate("in_rate", "received_bytes"))
        .with("out_rate", rate("out_rate", "sent_bytes"))
}

/// Returns the increase per second of a counter between the samples `before` and `now`.
///
/// The array holds three JSON keys: `rate` for the previous result, `key` for the counter, and
/// `clock` for the sample's time in seconds. If no time has passed, returns the previous result.
fn growth(now: &Json, before: Option<&Json>, [rate, key, clock]: [&str; 3]) -> Option<f64> {
    let before = before?;
    let more = |key| Some(now[key].as_f64()? - before[key].as_f64()?);
    match more(clock)? {
        0.0 => before[rate].as_f64(),
        passed => (passed > 0.0 && more(key)? >= 0.0).then_some(more(key)? / passed),
    }
}

/// Returns `status` with two additional values: the processor time that the node has used since its start, and the
/// share of one processor that it has used since `before`. The values are null if they are unknown.
fn with_cpu(status: Json, before: Option<&Look>) -> Json {
    let used = cpu_time(&status.number("pid").to_string());
    let status = status.with("cpu_seconds", used);
    let before = before.map(|before| &before.status);
    let share = growth(
        &status,
        before,
        ["cpu_share", "cpu_seconds", "uptime_seconds"],
    );
    status.with("cpu_share", share)
}

/// The settings of the screen. The user can change most of these settings by pressing keys.
#[derive(Default)]
struct View {
    /// The index of the selected order in [`ORDERS`].
    order: usize,
    reverse: bool,
    filter: Option<Regex>,
    /// The text of the filter while the user is typing the filter. Otherwise `None`.
    typing: Option<String>,
    paused: bool,
    events: bool,
    help: bool,
    delay: Duration,
    /// The error of the last update, if it failed.
    trouble: Option<String>,
}

pub(crate) fn run(args: &Top) -> Result<Exit, Failure> {
    // A terminal with `TERM=dumb` does not understand control sequences.
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    let live = is_terminal() && !is_dumb && !args.batch;
    let order = ORDERS.iter().position(|order| order.0 == args.sort);
    let view = View {
        order: order.unwrap_or(0),
        filter: args.name.clone(),
        delay: args.delay.clamp(FASTEST, SLOWEST),
        ..View::default()
    };
    let first = look(&args.admin, false, None)?;
    match live {
        true => watch(args, view, first),
        false => batch(args, &view, first),
    }
}

fn batch(args: &Top, view: &View, mut now: Look) -> Result<Exit, Failure> {
    // Rates and CPU usage need two samples. `now` is the first, so this waits before taking the second.
    thread::sleep(view.delay.min(Duration::from_secs(1)));
    for round in 1.. {
        now = look(&args.admin, false, Some(&now))?;
        print(&(page(view, &now, usize::MAX).join("\n") + "\n\n"))?;
        if args.rounds == Some(round) {
            break;
        }
        thread::sleep(view.delay);
    }
    Ok(Exit::Done)
}

fn watch(args: &Top, mut view: View, mut now: Look) -> Result<Exit, Failure> {
    let screen = Screen::enter().map_err(cannot("use the terminal"))?;
    let (mut round, mut deadline) = (1, Deadline::after(view.delay));
    loop {
        screen.draw(&page(&view, &now, Screen::rows()))?;
        let keys = screen.keys(deadline.remaining())?;
        if keys.iter().any(|key| view.handle(*key)) {
            return Ok(Exit::Done);
        }
        let is_over = deadline.is_over();
        if is_over && args.rounds == Some(round) && !view.paused {
            return Ok(Exit::Done);
        }
        // `look` fetches events only while the event list is shown. So a list that the user has just
        // opened is empty, and must be filled at once.
        let lacks_events = view.events && now.events.is_empty();
        if lacks_events || is_over && !view.paused {
            let next = look(&args.admin, view.events, Some(&now)).map(|next| now = next);
            view.trouble = next.err().map(|failure| failure.message);
        }
        if is_over {
            round += u32::from(!view.paused);
            deadline = Deadline::after(view.delay);
        }
    }
}

impl View {
    /// Handles a key. Returns true if the key ends the command.
    fn handle(&mut self, key: Key) -> bool {
        if let Some(typing) = &mut self.typing {
            match key {
                Key::Character(c) if typing.chars().count() < MAX_FILTER => typing.push(c),
                Key::Character(_) => {}
                Key::Backspace => drop(typing.pop()),
                Key::Enter => {
                    // If the regular expression is invalid, the input line stays open, so that the user can correct it.
                    if let Ok(filter) = Regex::new(typing) {
                        self.filter = (!typing.is_empty()).then_some(filter);
                        self.typing = None;
                    }
                }
                Key::Escape => (self.typing, self.filter) = (None, None),
                Key::Interrupt => return true,
            }
            return false;
        }
        match key {
            Key::Interrupt | Key::Character('q') => return true,
            Key::Character('o') => self.order = (self.order + 1) % ORDERS.len(),
            Key::Character('r') => self.reverse = !self.reverse,
            Key::Character('f' | '/') => self.typing = Some(String::new()),
            Key::Character('p' | ' ') => self.paused = !self.paused,
            Key::Character('e') => self.events = !self.events,
            Key::Character('+') => self.delay = (self.delay / 2).max(FASTEST),
            Key::Character('-') => self.delay = (self.delay * 2).min(SLOWEST),
            Key::Character('?' | 'h') => self.help = !self.help,
            Key::Escape => self.help = false,
            Key::Character(_) | Key::Enter | Key::Backspace => {}
        }
        false
    }
}

/// Returns the rows of the peer table, in the selected order. With a filter, returns the peers
/// whose names match. Without one, omits only the healthy far (on-demand) members.
///
/// If the cluster has far members, suspect and dead peers come first.
fn rows<'a>(view: &View, now: &'a Look) -> Vec<&'a Json> {
    let filter = view.filter.as_ref();
    let is_far = |row: &Json| row.text("state") == FAR;
    let is_well = |row: &Json| !matches!(row.text("member_status"), "suspect" | "dead");
    let matches = |row: &&Json| match filter {
        Some(filter) => filter.is_match(row.text("peer_name")),
        None => !is_far(row) || !is_well(row),
    };
    let mut rows: Vec<&Json> = now.peers.iter().filter(matches).collect();
    rows.sort_by(|a, b| order(a, b, &[ORDERS[view.order].1, "peer_name"]));
    if view.reverse {
        rows.reverse();
    }
    if now.peers.iter().any(is_far) {
        rows.sort_by_key(|row| is_well(row));
    }
    rows
}

/// Returns all lines for the screen. `height` is the number of lines that the terminal can show.
fn page(view: &View, now: &Look, height: usize) -> Vec<String> {
    let rows = rows(view, now);
    let mut lines = head(view, &now.status, &rows);
    if view.help {
        lines.extend(help("keys of top").lines().map(str::to_owned));
        return lines;
    }
    let room = height.saturating_sub(lines.len() + 1);
    let mut table = if view.events {
        let last = &now.events[now.events.len().saturating_sub(room)..];
        // The first column numbers the events, which is of no use here.
        let columns = &events::COLUMNS[1..];
        let text = render(Layout::default(), columns, last, &Json::default());
        text.lines().map(str::to_owned).collect()
    } else {
        peer_lines(&rows, room)
    };
    if let Some(titles) = table.first_mut() {
        *titles = Paint::stdout().bold(titles.trim_end());
    }
    lines.append(&mut table);
    lines
}

fn head(view: &View, status: &Json, rows: &[&Json]) -> Vec<String> {
    let paint = Paint::stdout();
    let [ready, leaving] = ["ready", "leaving"].map(|key| status.holds(key));
    let ready = match (&view.trouble, ready, leaving) {
        (Some(_), ..) => paint.red("no answer"),
        (None, true, _) => paint.state("ready"),
        (None, false, false) => paint.yellow("not ready"),
        (None, false, true) => paint.yellow("has left"),
    };
    let sum = |key| {
        let known = rows.iter().filter_map(|row| row[key].as_f64());
        known.reduce(|sum, rate| sum + rate)
    };
    let first = format!(
        "{} of {}  {ready}  up {}  version {}  certificate ends in {}",
        paint.bold(&clean(status.text("node"))),
        clean(status.text("cluster")),
        readable(status, "uptime_seconds"),
        clean(status.text("version")),
        readable(status, "certificate_remaining_seconds"),
    );
    let [members, connections] = ["members", "connections"].map(|key| clean(&counts(&status[key])));
    let mut second = format!("members {members}   connections {connections}");
    let score = status.number("health_score");
    if score > 0 {
        second.push_str(&paint.yellow(&format!("   health score {score}")));
    }
    let cpu = status["cpu_share"].as_f64().map(|share| 100.0 * share);
    let third = format!(
        "in {}  out {}  cpu {}  memory {}  threads {}  files {}",
        rate(sum("in_rate")),
        rate(sum("out_rate")),
        cpu.map_or_else(|| "-".to_owned(), |percent| format!("{percent:.0} %")),
        readable(status, "rss_bytes"),
        status.number("threads"),
        readable(status, "open_fds"),
    );
    vec![first, second, third, last_head_line(view)]
}

/// Returns the line above the table. While the user is typing a filter, this line shows the filter. Otherwise the line
/// shows the last error. If there is no error, the line shows the settings of the screen.
fn last_head_line(view: &View) -> String {
    let paint = Paint::stdout();
    if let Some(typing) = &view.typing {
        return paint.bold(&format!("filter: {}_", clean(typing)));
    }
    if let Some(trouble) = &view.trouble {
        return paint.red(&clean(trouble));
    }
    let filter = view.filter.as_ref().map(Regex::as_str);
    let filter = filter.map(|filter| format!("  filter {}", clean(filter)));
    paint.dim(&format!(
        "order {}{}{}  every {}{}  ? for help",
        ORDERS[view.order].0,
        if view.reverse { ", reversed" } else { "" },
        filter.unwrap_or_default(),
        duration(view.delay),
        if view.paused { "  PAUSED" } else { "" },
    ))
}

fn rate(rate: Option<f64>) -> String {
    // `as u64` drops the fraction. An error of less than one byte per second does not matter here.
    rate.map_or_else(
        || "-".to_owned(),
        |rate| format!("{}/s", bytes(rate as u64)),
    )
}

/// The columns of the peer table, the most useful first. On a terminal with 80 characters per line, the last two are
/// not visible. The titles are padded with spaces, so that the columns do not move when the numbers change.
const COLUMNS: [Column; 10] = [
    Column::text("PEER", "peer_name"),
    Column::text("STATUS ", "member_status"),
    Column::text("CONN       ", "state"),
    Column::number("    RTT", "rtt_seconds"),
    Column::number("LOST", "lost_packets").shown(|conn| if_up(conn, "lost_packets")),
    Column::number("        IN", "in_rate").shown(|conn| rate(conn["in_rate"].as_f64())),
    Column::number("       OUT", "out_rate").shown(|conn| rate(conn["out_rate"].as_f64())),
    Column::number("     UP", "up_seconds"),
    Column::number("    CWND", "cwnd_bytes").shown(|conn| if_up(conn, "cwnd_bytes")),
    Column::number("STREAMS", "streams").shown(|conn| if_up(conn, "streams")),
];

/// The number of text columns at the start of `COLUMNS`. The other columns contain numbers about the connection. For a
/// peer without a connection, a note with the reason can replace these numbers.
const WORDS: usize = 3;

/// Returns the formatted value of `key` if the connection is established, and `-` otherwise.
fn if_up(conn: &Json, key: &str) -> String {
    match conn.text("state") {
        "established" => readable(conn, key),
        _ => "-".to_owned(),
    }
}

/// Returns a text that explains why there is no connection to a peer, and when the node will dial it again.
fn note(conn: &Json) -> String {
    let state = conn.text("state");
    let error = conn["last_error"].as_str();
    let error = error.filter(|_| state != "established").map(clean);
    let has_next = state == "down" && !conn["next_dial_seconds"].is_null();
    let next = has_next.then(|| format!("next dial in {}", readable(conn, "next_dial_seconds")));
    let parts: Vec<String> = error.into_iter().chain(next).collect();
    parts.join("; ")
}

/// Returns the header line and one line for each peer. `room` is the number of screen lines for peers. If the peers do
/// not all fit, the last line says how many are hidden.
fn peer_lines(rows: &[&Json], room: usize) -> Vec<String> {
    let notes: Vec<String> = rows.iter().map(|row| note(row)).collect();
    let cells = rows.iter().zip(&notes).map(|(row, note)| {
        let mut cells: Vec<_> = COLUMNS.iter().map(|column| column.cell(row)).collect();
        if !note.is_empty() {
            cells.truncate(WORDS);
        }
        cells
    });
    let mut lines = table(&COLUMNS.each_ref(), cells);
    for (line, note) in lines.iter_mut().skip(1).zip(&notes) {
        *line = format!("{line}{note}").trim_end().to_owned();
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
    use serde_json::{Value, json};

    use super::*;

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

    fn looked(connections: &[Value], before: Option<&Look>) -> Look {
        let status = r#"{
            "node": "n1", "cluster": "c", "version": "0", "pid": 1,
            "uptime_seconds": 90.0, "ready": true,
            "members": {"alive": 3, "suspect": 0, "dead": 0, "left": 0},
            "connections": {"established": 1, "handshaking": 0, "draining": 0, "down": 1},
            "health_score": 0, "threads": 5, "open_fds": 9, "rss_bytes": 1024,
            "certificate_remaining_seconds": 0.0
        }"#;
        let conns = Json::of(&json!({ "connections": connections }));
        Look {
            status: serde_json::from_str(status).unwrap(),
            peers: super::peers(&Json::default(), &conns, before),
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

    fn second_look() -> Look {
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
        rows.iter()
            .map(|row| row.text("peer_name").to_owned())
            .collect()
    }

    #[test]
    fn rows_come_in_the_order_asked_for_and_only_those_asked_for() {
        let mut view = view();
        assert_eq!(peers(&view), ["n2", "n3", "n4"]);
        view.order = 4;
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
        let members = Json::of(&json!({ "members": members }));
        let conns = Json::of(&json!({"connections": [conn("n2", 0, Some(0.1), 60.0)]}));
        let now = Look {
            peers: super::peers(&members, &conns, None),
            ..second_look()
        };
        let names = |view: &View| {
            let rows = rows(view, &now).into_iter();
            rows.map(|row| row.text("peer_name")).collect::<Vec<_>>()
        };
        let mut view = view();
        assert_eq!(names(&view), ["n8", "n2"]);
        view.filter = Some(Regex::new("n").unwrap());
        assert_eq!(names(&view), ["n8", "n2", "n7"]);
    }

    #[test]
    fn rates_hold_until_the_node_has_taken_new_figures() {
        let now = second_look();
        let incoming = |look: &Look| {
            let peers = look.peers.iter();
            peers
                .map(|peer| peer["in_rate"].as_f64())
                .collect::<Vec<_>>()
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
        // This line explains why a connection is missing. The line must fit on a terminal with 80 columns.
        assert!(lines[7].chars().count() < 80, "{text}");
        assert!(
            text.contains("members 3 alive   connections 1 down, 1 established\n"),
            "{text}"
        );
        view.trouble = Some("gone".to_owned());
        let short = page(&view, &now, 7);
        assert_eq!(short.len(), 7);
        assert!(short[0].contains("no answer") && short[3].contains("gone"));
        assert_eq!(short[6], "and 2 more; f filters");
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
        assert!(view.reverse && view.order == 1);
        view.handle(Key::Character('p'));
        view.handle(Key::Character('+'));
        assert!(view.paused && view.delay == Duration::from_millis(500));
        assert!(view.handle(Key::Character('q')));
        assert!(view.handle(Key::Interrupt));
    }
}
