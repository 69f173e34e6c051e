//! Selects the records that the process logs, and formats the log lines. [`log_writer`] writes the
//! lines.
//!
//! A text line contains the time, level, target, message and fields of a record. A JSON line is an
//! object with the keys `ts`, `level`, `target` and `msg`. The object also has one key for each
//! field. Fields can contain text from other nodes. Therefore the text format escapes all
//! characters that control the terminal or hide text.
//!
//! The filter can change while the process is running. [`set_override`] overrides the configured
//! filter, often for a limited time. No timer ends the override. Instead, the first log record
//! after the time limit restores the configured filter.
//!
//! If systemd's journal reads standard error, each line begins with its level, such as `<4>` for a
//! warning. The manual page `sd-daemon(3)` describes these marks. Without a mark, the journal
//! stores each line as `info`.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    env,
    fmt::Write as _,
    io,
    panic::{self, PanicHookInfo},
    sync::{LazyLock, OnceLock},
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum as _;
use env_logger::Logger;
use jiff::Timestamp;
use log::{
    Level, LevelFilter, Log, Metadata, Record,
    kv::{Error, Key, Value, VisitSource},
};
use nodosum::{NodeId, unversioned::json::SCHEMA};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::fstat;
use serde_json::Value as Json;

use crate::{
    admin::process::LogFilter,
    args::{self, LogFormat},
    print::{Paint, clean, clock, join},
    serve::log_writer::{self, LINES},
    values::{LOG_TARGETS, short_target},
};

/// The maximum time that a panicking thread waits for `nd-log` to write the panic message. The
/// thread must wait, because the panic can end the process. The time is short, because other
/// threads can be waiting for the panicking thread.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// When the process ends, it waits at most this long for the log writer to write the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static LOG: OnceLock<ProcessLog> = OnceLock::new();

struct ProcessLog {
    format: LogFormat,
    paint: Paint,
    filters: Mutex<Filters>,
}

struct Filters {
    configured: String,
    temporary: Option<Override>,
    /// The parsed filter that applies now.
    active: Logger,
}

/// A filter that takes the place of the configured one.
struct Override {
    filter: String,
    /// `None` if it never expires.
    until: Option<Instant>,
}

/// Installs the logger with the configured log filter. Only the first call in a process has an
/// effect.
pub(crate) fn init(format: LogFormat, filter: &str) {
    let log = LOG.get_or_init(|| ProcessLog {
        format,
        paint: Paint::stderr(),
        filters: Mutex::new(Filters {
            configured: filter.to_owned(),
            temporary: None,
            active: parse(filter),
        }),
    });
    if log::set_logger(log).is_ok() {
        log::set_max_level(log.filters.lock().active.filter());
        panic::set_hook(Box::new(|info| log.write_panic(info)));
        let is_split = format == LogFormat::Container;
        log_writer::start(is_split, |lost| log.lost_lines(lost));
    }
}

/// Returns the format of the log. Until `nodosum run` has read its settings, only `--log-format`
/// and `NODOSUM_LOG_FORMAT` decide the format. Other commands ignore that variable and always use
/// text, because their error messages are meant for people.
pub(crate) fn format() -> LogFormat {
    if let Some(log) = LOG.get() {
        return log.format;
    }
    if !args::is_run() {
        return LogFormat::Text;
    }

    let variable = env::var(args::variable("log-format")).unwrap_or_default();
    args::early("--log-format")
        .or_else(|| LogFormat::from_str(&variable, false).ok())
        .unwrap_or_default()
}

/// Parses a log filter. If the filter sets no level for a target, that target still logs warnings
/// and errors. So a `RUST_LOG` that names only another program's targets does not silence the node.
fn parse(filter: &str) -> Logger {
    let (directives, rest) = filter.split_at(filter.find('/').unwrap_or(filter.len()));
    let directives = directives.split(',').map(|directive| {
        let directive = short_target(directive.trim());
        let level = directive.strip_prefix("nodosum");
        match level.filter(|level| level.is_empty() || level.trim_start().starts_with('=')) {
            Some(level) => LOG_TARGETS.replace(',', &format!("{level},")) + level,
            None => directive.to_owned(),
        }
    });
    let filter = directives.collect::<Vec<_>>().join(",") + rest;

    env_logger::Builder::new()
        .filter_level(LevelFilter::Warn)
        .parse_filters(&filter)
        .build()
}

/// Returns the log filter from the environment variable `RUST_LOG`. Returns `None` if the variable
/// is missing or empty.
pub(crate) fn from_env() -> Option<String> {
    env::var("RUST_LOG")
        .ok()
        .filter(|filter| !filter.is_empty())
}

/// Replaces the configured filter after a reload of the settings. An override from [`set_override`]
/// stays in force.
pub(crate) fn set_configured(filter: &str) {
    change(|filters| filter.clone_into(&mut filters.configured));
}

/// Uses `filter` instead of the filter of the configuration, until `duration` is over, or until the
/// next call. If `filter` is `None`, the process uses the filter of the configuration again.
pub(crate) fn set_override(filter: Option<String>, duration: Option<Duration>) {
    let until = duration.and_then(|duration| clock::now().checked_add(duration));
    change(|filters| filters.temporary = filter.map(|filter| Override { filter, until }));
}

fn change(change: impl FnOnce(&mut Filters)) {
    if let Some(log) = LOG.get() {
        log.filters.lock().change(change);
    }
}

/// Returns the log filter of this process, which runs `node`. Returns `None` if the process has not
/// called [`init`].
pub(crate) fn filter_of(node: &NodeId) -> Option<LogFilter> {
    let filters = LOG.get()?.filters();
    Some(LogFilter {
        schema: SCHEMA,
        node: node.clone(),
        filter: filters.text().to_owned(),
        configured: filters.configured.clone(),
        until: filters.until().map(clock::dates()),
    })
}

impl Filters {
    fn change(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        self.active = parse(self.text());
        // Keeps the `log` crate's maximum level at least as verbose as the configured filter.
        // Otherwise, a temporary filter `off` would never expire: the logger checks the expiry only
        // when it gets a record.
        let configured = parse(&self.configured).filter();
        log::set_max_level(configured.max(self.active.filter()));
    }

    /// Returns the current filter.
    fn text(&self) -> &str {
        match &self.temporary {
            Some(temporary) => &temporary.filter,
            None => &self.configured,
        }
    }

    fn until(&self) -> Option<Instant> {
        self.temporary.as_ref()?.until
    }
}

impl ProcessLog {
    /// Returns the current log filters. First removes the override if it has expired.
    fn filters(&self) -> MutexGuard<'_, Filters> {
        let mut filters = self.filters.lock();
        if filters.until().is_some_and(|until| until <= clock::now()) {
            filters.change(|filters| filters.temporary = None);
        }
        filters
    }

    fn line(&self, record: &Record<'_>) -> String {
        let now = Timestamp::now();
        let line = match self.format {
            LogFormat::Text => text(now, record, self.paint) + "\n",
            LogFormat::Json => json(now, record) + "\n",
            LogFormat::Container => return with_marks(record.level(), &json(now, record)) + "\n",
        };
        marked(record.level(), line)
    }

    /// Writes a panic message, in the same form as Rust's default panic hook.
    fn write_panic(&self, info: &PanicHookInfo<'_>) {
        let trace = Backtrace::capture();
        let trace = match trace.status() {
            BacktraceStatus::Captured => trace.to_string(),
            _ => "note: RUST_BACKTRACE=1 shows where".to_owned(),
        };
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let told = format!("\nthread '{name}' {info}\n{trace}\n");
        LINES.add(between_lines(Level::Error, &told).as_bytes());
        LINES.flush(PANIC_FLUSH_TIMEOUT);
    }

    /// Returns the log line that reports the number of lost lines. The current filter does not
    /// affect this line.
    fn lost_lines(&self, lost: u64) -> String {
        let fields = ("lines", lost);
        let mut record = Record::builder();
        record.level(Level::Warn).target("node").key_values(&fields);
        let record = record.args(format_args!("log lines were lost"));
        self.line(&record.build())
    }
}

/// Formats free text for the log, such as a panic message or the reason for a failed start. In the
/// JSON format, the whole text becomes the message of one log line.
pub(crate) fn between_lines(level: Level, text: &str) -> String {
    if format() == LogFormat::Text {
        return marked(level, text.to_owned());
    }
    let mut record = Record::builder();
    record.level(level).target("node");
    let now = Timestamp::now();
    let text = text.trim();
    let line = json(now, &record.args(format_args!("{text}")).build()) + "\n";
    marked(level, line)
}

/// If systemd's journal reads standard error, puts a mark for `level` before each line, such as
/// `<4>` for a warning.
fn marked(level: Level, lines: String) -> String {
    static IS_READ_BY_JOURNAL: LazyLock<bool> = LazyLock::new(is_read_by_journal);
    if *IS_READ_BY_JOURNAL {
        with_marks(level, &lines)
    } else {
        lines
    }
}

fn with_marks(level: Level, lines: &str) -> String {
    let mark = match level {
        Level::Error => "<3>",
        Level::Warn => "<4>",
        Level::Info => "<6>",
        Level::Debug | Level::Trace => "<7>",
    };
    lines
        .split_inclusive('\n')
        .flat_map(|line| [mark, line])
        .collect()
}

/// Returns true if standard error goes to systemd's journal. systemd puts the device and inode
/// numbers of the journal's stream into `JOURNAL_STREAM`. A process inherits this variable even if
/// its output is redirected. So this function compares the two numbers with those of standard
/// error.
fn is_read_by_journal() -> bool {
    let stream = env::var("JOURNAL_STREAM").unwrap_or_default();
    fstat(io::stderr()).is_ok_and(|found| stream == format!("{}:{}", found.st_dev, found.st_ino))
}

impl Log for ProcessLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let metadata = Metadata::builder()
            .level(metadata.level())
            .target(short_target(metadata.target()))
            .build();
        self.filters().active.enabled(&metadata)
    }

    fn log(&self, record: &Record<'_>) {
        let target = short_target(record.target());
        let record = record.to_builder().target(target).build();
        if self.filters().active.matches(&record) {
            LINES.add(self.line(&record).as_bytes());
        }
    }

    /// Waits until the log writer has written all lines, but not longer than `FLUSH_TIMEOUT`.
    fn flush(&self) {
        LINES.flush(FLUSH_TIMEOUT);
    }
}

fn text(now: Timestamp, record: &Record<'_>, paint: Paint) -> String {
    let mut line = format!(
        "{now:.3} {} {:9} {}",
        paint.state(&format!("{:5}", record.level())),
        record.target(),
        clean(&record.args().to_string())
    );
    for (key, value) in fields(record) {
        let value = match value.as_str() {
            Some(text) if !is_plain(text) => {
                format!("\"{}\"", clean(text).replace('"', "\\\""))
            }
            Some(text) => text.to_owned(),
            None => value.to_string(),
        };
        let _ = write!(line, " {key}={value}");
    }
    line
}

/// Returns true if the value of a field needs no quotes.
fn is_plain(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic() && b != b'"')
}

fn json(now: Timestamp, record: &Record<'_>) -> String {
    let mut pairs: Vec<(String, Json)> = vec![
        ("ts".into(), format!("{now:.3}").into()),
        ("level".into(), record.level().as_str().into()),
        ("target".into(), record.target().into()),
        ("msg".into(), record.args().to_string().into()),
    ];
    for (mut key, value) in fields(record) {
        // If the line already has this key, such as `level`, the field gets the prefix `field_`.
        // With a duplicate key, most JSON parsers would lose one of the two values.
        if pairs.iter().any(|(taken, _)| *taken == key) {
            key.insert_str(0, "field_");
        }
        pairs.push((key, value));
    }

    // A map of `serde_json` would sort the keys.
    let pairs = pairs
        .into_iter()
        .map(|(key, value)| format!("{}:{value}", Json::String(key)));
    format!("{{{}}}", join(pairs, ","))
}

fn fields(record: &Record<'_>) -> Vec<(String, Json)> {
    let mut collected = Fields(Vec::new());
    // Ignores the result, because `visit_pair` never returns an error.
    let _ = record.key_values().visit(&mut collected);
    collected.0
}

struct Fields(Vec<(String, Json)>);

impl<'kvs> VisitSource<'kvs> for Fields {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), Error> {
        self.0.push((key.to_string(), typed(&value)));
        Ok(())
    }
}

/// Converts a value to JSON. Numbers and booleans keep their type. All other values become text.
fn typed(value: &Value<'_>) -> Json {
    value
        .to_bool()
        .map(Json::from)
        .or_else(|| value.to_u64().map(Json::from))
        .or_else(|| value.to_i64().map(Json::from))
        .or_else(|| value.to_f64().map(Json::from))
        .unwrap_or_else(|| value.to_string().into())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        os::{fd::OwnedFd, unix::net::UnixStream},
        process::{Command, Stdio},
    };

    use super::*;

    fn with_record(run: impl FnOnce(&Record<'_>)) {
        let fields = [
            ("peer", Value::from("n2")),
            ("count", Value::from(3_u64)),
            ("reason", Value::from("bad \u{202e}name")),
            ("msg", Value::from("mine")),
        ];
        run(&Record::builder()
            .level(Level::Info)
            .target("mesh")
            .args(format_args!("connected"))
            .key_values(&fields.as_slice())
            .build());
    }

    #[test]
    fn a_json_line_has_the_fixed_keys_first_and_every_field_typed() {
        with_record(|record| {
            assert_eq!(
                json(Timestamp::UNIX_EPOCH, record),
                "{\"ts\":\"1970-01-01T00:00:00.000Z\",\"level\":\"INFO\",\"target\":\"mesh\",\
                 \"msg\":\"connected\",\"peer\":\"n2\",\"count\":3,\
                 \"reason\":\"bad \u{202e}name\",\"field_msg\":\"mine\"}"
            );
        });
    }

    #[test]
    fn a_filter_silences_warnings_only_where_it_says_so() {
        let passes = |filter: &str, target: &str, level| {
            let metadata = Metadata::builder().level(level).target(target).build();
            parse(filter).enabled(&metadata)
        };
        for (filter, target, least) in [
            ("other=debug", "swim", Level::Warn),
            ("mesh=debug", "mesh", Level::Debug),
            ("nodosum::mesh=debug", "mesh", Level::Debug),
            ("mesh=debug", "quiche::recovery", Level::Warn),
            ("nodosum=debug", "swim", Level::Debug),
            ("nodosum=debug", "quiche", Level::Warn),
            ("nodosum", "http", Level::Trace),
            (" nodosum = info , swim=debug", "swim", Level::Debug),
            ("nodosum=info,swim=debug", "mesh", Level::Info),
            ("nodosum=debug/n2", "admin", Level::Debug),
            ("error", "node", Level::Error),
        ] {
            let most = |level| passes(filter, target, level);
            let passing: Vec<_> = Level::iter().filter(|level| most(*level)).collect();
            assert_eq!(passing.last(), Some(&least), "{filter:?} for {target}");
        }
        assert!(!passes("off", "node", Level::Error));
        assert!(!passes("mesh=off", "mesh", Level::Error));
    }

    #[test]
    fn each_line_in_the_journal_has_its_level() {
        let marked = |level| with_marks(level, "one\ntwo\n");
        assert_eq!(marked(Level::Error), "<3>one\n<3>two\n");
        assert_eq!(marked(Level::Warn), "<4>one\n<4>two\n");
        assert_eq!(marked(Level::Info), "<6>one\n<6>two\n");
        assert_eq!(marked(Level::Debug), "<7>one\n<7>two\n");
    }

    #[test]
    fn a_panic_is_told_after_the_lines_before_it() {
        const ROLE: &str = "ND_PANICS_AFTER_A_LINE";
        if let Ok(format) = env::var(ROLE) {
            let format = LogFormat::from_str(&format, false);
            init(format.unwrap(), "info");
            log::info!(target: "node", "first");
            panic!("on purpose");
        }
        // Runs this test again in a new process, because a process can have only one logger.
        let name = concat!(
            module_path!(),
            "::a_panic_is_told_after_the_lines_before_it"
        );
        let (_, name) = name.split_once("::").unwrap();
        let run = |format, is_journal: bool| {
            let (mut journal, stderr) = UnixStream::pair().unwrap();
            let found = fstat(&stderr).unwrap();
            let stream = format!("{}:{}", found.st_dev, found.st_ino);
            let test = Command::new(env::current_exe().unwrap())
                .args(["--exact", name, "--nocapture"])
                .env(ROLE, format)
                .env("JOURNAL_STREAM", if is_journal { &stream } else { "" })
                .stdout(Stdio::null())
                .stderr(OwnedFd::from(stderr))
                .spawn();
            let mut told = String::new();
            journal.read_to_string(&mut told).unwrap();
            test.unwrap().wait().unwrap();
            told
        };
        let told = run("json", false);
        let message = format!("\"msg\":\"thread '{name}' panicked at ");
        assert!(told.contains(&message), "{told}");
        assert!(told.lines().all(|line| line.starts_with('{')), "{told}");
        let told = run("text", false);
        let (_, rest) = told.split_once(" node      first\n").unwrap();
        assert!(
            rest.starts_with(&format!("\nthread '{name}' panicked at ")),
            "{told}"
        );
        assert!(rest.contains("\non purpose\n"), "{told}");
        let told = run("text", true);
        let (first, panic) = told.split_once('\n').unwrap();
        assert!(first.starts_with("<6>"), "{told}");
        assert!(panic.lines().all(|line| line.starts_with("<3>")), "{told}");
    }

    #[test]
    fn a_text_line_quotes_and_escapes_what_needs_it() {
        with_record(|record| {
            assert_eq!(
                text(Timestamp::UNIX_EPOCH, record, Paint::default()),
                "1970-01-01T00:00:00.000Z INFO  mesh      connected peer=n2 count=3 \
                 reason=\"bad \\u{202e}name\" msg=mine"
            );
        });
    }
}
