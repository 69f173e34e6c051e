//! Selects the records that the process logs, and formats the log lines. [`log_writer`] writes the lines.
//!
//! A text line contains the time, level, target, message and fields of a record. A JSON line is an object with the keys
//! `ts`, `level`, `target` and `msg`. The object also has one key for each field. Fields can contain text from other
//! nodes. Therefore the text format escapes all characters that control the terminal or hide text.
//!
//! The filter can change while the process is running. [`set_other`] overrides the configured filter, often for a
//! limited time. No timer ends the override. Instead, the first log record after the time limit restores the configured
//! filter.
//!
//! If systemd's journal reads standard error, each line begins with its level, such as `<4>` for a warning. The manual
//! page `sd-daemon(3)` describes these marks. Without a mark, the journal stores each line as `info`.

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
use nodosum::unversioned::json::Json;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::fstat;

use crate::{
    args,
    print::{Paint, clean, clock},
    serve::log_writer::{self, LINES},
};

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    /// For people
    #[default]
    Text,
    /// One JSON object per line
    Json,
    /// Like json, but levels below WARN go to standard output, so container engines do not treat them as errors
    Container,
}

/// The default log filter. `quiche` is the QUIC library that nodosum uses. `quiche` logs individual packets at INFO, so
/// the default filter accepts only its warnings and errors.
pub(crate) const DEFAULT_FILTER: &str = "info,quiche=warn";

/// The targets of nodosum's own log records. A target names the part of the program that wrote the record. In a filter,
/// `nodosum` stands for all of them.
const OWN_TARGETS: &str = "swim, mesh, transport, reactor, node, lease, admin, http";

/// The maximum time that a panicking thread waits for `nd-log` to write the panic message. The thread must wait,
/// because the panic can end the process. The time is short, because other threads can be waiting for the panicking
/// thread.
const PANIC_PATIENCE: Duration = Duration::from_millis(100);

/// When the process ends, it waits at most this long for the log writer to write the last lines.
const LAST_PATIENCE: Duration = Duration::from_secs(2);

static LOG: OnceLock<ProcessLog> = OnceLock::new();

struct ProcessLog {
    format: LogFormat,
    paint: Paint,
    filters: Mutex<Filters>,
}

struct Filters {
    base: String,
    /// A filter that overrides the configured filter `base`, and the time when the override ends
    /// (`None`: never). [`set_other`] sets this field.
    other: Option<(String, Option<Instant>)>,
    /// The parsed filter that applies now: `other` if it is set, otherwise `base`.
    in_force: Logger,
}

/// Installs the logger with the configured log filter. Only the first call in a process has an
/// effect.
pub(crate) fn init(format: LogFormat, filter: &str) {
    let log = LOG.get_or_init(|| ProcessLog {
        format,
        paint: Paint::stderr(),
        filters: Mutex::new(Filters {
            base: filter.to_owned(),
            other: None,
            in_force: parse(filter),
        }),
    });
    if log::set_logger(log).is_ok() {
        log::set_max_level(log.filters.lock().in_force.filter());
        panic::set_hook(Box::new(|info| log.write_panic(info)));
        let is_split = format == LogFormat::Container;
        log_writer::start(is_split, |lost| log.lost_lines(lost));
    }
}

/// Returns the format of the log. Until `nodosum run` has read its settings, only `--log-format` and
/// `NODOSUM_LOG_FORMAT` decide the format. Other commands ignore that variable and always use text, because their error
/// messages are meant for people.
pub(crate) fn format() -> LogFormat {
    let early = || {
        let variable = env::var(args::variable("log-format")).unwrap_or_default();
        args::early("--log-format").or_else(|| LogFormat::from_str(&variable, false).ok())
    };
    let known = LOG.get().map(|log| log.format);
    (known.or_else(|| args::is_run().then(early)?)).unwrap_or_default()
}

/// Parses a log filter. If the filter sets no level for a target, that target still logs warnings and errors. So a
/// `RUST_LOG` that names only another program's targets does not silence the node.
fn parse(filter: &str) -> Logger {
    let (directives, rest) = filter.split_at(filter.find('/').unwrap_or(filter.len()));
    let directives = directives.split(',').map(|directive| {
        let level = directive.trim().strip_prefix("nodosum");
        match level.filter(|level| level.is_empty() || level.trim_start().starts_with('=')) {
            Some(level) => OWN_TARGETS.replace(',', &format!("{level},")) + level,
            None => directive.to_owned(),
        }
    });
    let filter = directives.collect::<Vec<_>>().join(",") + rest;
    let mut builder = env_logger::Builder::new();
    builder.filter_level(LevelFilter::Warn);
    builder.parse_filters(&filter).build()
}

/// Returns the log filter from the environment variable `RUST_LOG`. Returns `None` if the variable is missing or empty.
pub(crate) fn from_env() -> Option<String> {
    let filter = env::var("RUST_LOG").ok();
    filter.filter(|filter| !filter.is_empty())
}

/// Checks a log filter from the command line, and returns it if it is valid. Returns an error if the syntax is wrong or
/// a target is unknown.
pub(crate) fn check_filter(filter: &str) -> Result<String, String> {
    if filter.split(',').all(|part| part.trim().is_empty()) {
        return Err("an empty filter; 'off' logs nothing".to_owned());
    }
    let parsed = env_filter::Builder::new().try_parse(filter).map(|_| ());
    parsed.map_err(|error| error.to_string())?;
    // A filter can have two parts with a slash between them. The first part contains levels and targets. The second
    // part selects records by their message.
    let directives = filter.split('/').next().unwrap_or_default().split(',');
    let mut targets = directives.filter_map(|directive| match directive.trim().split_once('=') {
        Some((target, _)) => Some(target.trim()),
        // A directive without `=` is a level such as `info`, or a target such as `mesh`. A target without a level
        // selects all levels.
        None => Some(directive.trim()).filter(|word| word.parse::<LevelFilter>().is_err()),
    });
    match targets.find(|target| !is_target(target)) {
        Some(unknown) => Err(format!(
            "nothing is logged under {unknown:?}; targets are nodosum (all of its own: {OWN_TARGETS}) and quiche"
        )),
        None => Ok(filter.to_owned()),
    }
}

/// Returns true if `name`, a target in a filter, matches at least one known log target. Filters match by prefix, so
/// `me` matches `mesh`.
fn is_target(name: &str) -> bool {
    let mut targets = OWN_TARGETS.split(", ").chain(["nodosum", "quiche"]);
    name.starts_with("quiche::") || targets.any(|target| target.starts_with(name))
}

/// Replaces the configured filter after a reload of the settings. An override from [`set_other`] stays in force.
pub(crate) fn set_base(filter: &str) {
    change(|filters| filter.clone_into(&mut filters.base));
}

/// Uses `filter` instead of the filter of the configuration, until `duration` is over, or until the next call. If
/// `filter` is `None`, the process uses the filter of the configuration again.
pub(crate) fn set_other(filter: Option<String>, duration: Option<Duration>) {
    let until = duration.and_then(|duration| clock::now().checked_add(duration));
    change(|filters| filters.other = filter.map(|filter| (filter, until)));
}

fn change(change: impl FnOnce(&mut Filters)) {
    if let Some(log) = LOG.get() {
        log.filters.lock().change(change);
    }
}

/// Adds three keys to `object`, for the output of `nodosum log`. Returns `None` if the process has not called [`init`].
///
/// - `filter` is the current filter.
/// - `configured` is the filter of the configuration.
/// - `until` is the time at which the process uses `configured` again. It is null if the current filter has no time
///   limit.
pub(crate) fn in_force(object: Json) -> Option<Json> {
    let filters = LOG.get()?.filters();
    let until = filters.other.as_ref().and_then(|(_, until)| *until);
    let object = object.with("filter", filters.text());
    let object = object.with("configured", &*filters.base);
    Some(object.with("until", until.map(clock::dates())))
}

impl Filters {
    fn change(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        self.in_force = parse(self.text());
        // Keeps the `log` crate's maximum level at least as verbose as the configured filter `base`. Otherwise, a
        // temporary filter `off` would never expire: the logger checks the expiry only when it gets a record.
        let base = parse(&self.base).filter();
        log::set_max_level(base.max(self.in_force.filter()));
    }

    /// Returns the current filter.
    fn text(&self) -> &str {
        let other = self.other.as_ref();
        other.map_or(&self.base, |(text, _)| text)
    }
}

impl ProcessLog {
    /// Returns the current log filters. First removes `other`, the filter that overrides the configured
    /// one, if it has expired.
    fn filters(&self) -> MutexGuard<'_, Filters> {
        let mut filters = self.filters.lock();
        let until = filters.other.as_ref().and_then(|(_, until)| *until);
        if until.is_some_and(|until| until <= clock::now()) {
            filters.change(|filters| filters.other = None);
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
        LINES.flush(PANIC_PATIENCE);
    }

    /// Returns the log line that reports the number of lost lines. The current filter does not affect this line.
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
    let (now, text) = (Timestamp::now(), text.trim());
    let line = json(now, &record.args(format_args!("{text}")).build()) + "\n";
    marked(level, line)
}

/// If systemd's journal reads standard error, puts a mark for `level` before each line, such as `<4>` for a warning.
fn marked(level: Level, lines: String) -> String {
    static IS_READ_BY_JOURNAL: LazyLock<bool> = LazyLock::new(is_read_by_journal);
    match *IS_READ_BY_JOURNAL {
        true => with_marks(level, &lines),
        false => lines,
    }
}

fn with_marks(level: Level, lines: &str) -> String {
    let mark = match level {
        Level::Error => "<3>",
        Level::Warn => "<4>",
        Level::Info => "<6>",
        Level::Debug | Level::Trace => "<7>",
    };
    let lines = lines.split_inclusive('\n');
    lines.flat_map(|line| [mark, line]).collect()
}

/// Returns true if standard error goes to systemd's journal. systemd puts the device and inode numbers of the journal's
/// stream into `JOURNAL_STREAM`. A process inherits this variable even if its output is redirected. So this function
/// compares the two numbers with those of standard error.
fn is_read_by_journal() -> bool {
    let stream = env::var("JOURNAL_STREAM").unwrap_or_default();
    let found = fstat(io::stderr());
    found.is_ok_and(|found| stream == format!("{}:{}", found.st_dev, found.st_ino))
}

impl Log for ProcessLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.filters().in_force.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if self.filters().in_force.matches(record) {
            LINES.add(self.line(record).as_bytes());
        }
    }

    /// Waits until the log writer has written all lines, but not longer than `LAST_PATIENCE`.
    fn flush(&self) {
        LINES.flush(LAST_PATIENCE);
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
    let mut line = Json::object()
        .with("ts", format!("{now:.3}"))
        .with("level", record.level().as_str())
        .with("target", record.target())
        .with("msg", record.args().to_string());
    for (mut key, value) in fields(record) {
        // If the line already has this key, such as `level`, the field gets the prefix `field_`. With a duplicate key,
        // most JSON parsers would lose one of the two values.
        if !line[&*key].is_null() {
            key.insert_str(0, "field_");
        }
        line = line.with(&key, value);
    }
    line.to_string()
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
    let truth = value.to_bool().map(Json::from);
    truth
        .or_else(|| value.to_u64().map(Json::from))
        .or_else(|| value.to_i64().map(|number| Json::Leaf(number.into())))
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
    fn a_filter_is_judged_before_it_is_taken() {
        for good in [
            "info",
            "swim=debug,info",
            "off",
            "mesh=trace",
            "http",
            " swim = debug , quiche::recovery=trace,",
            "info/n2=",
            "nodosum=debug",
            "nodosum",
            DEFAULT_FILTER,
        ] {
            assert_eq!(check_filter(good).as_deref(), Ok(good));
        }
        for bad in [
            "",
            " , ",
            "swim=loud",
            "a=b=c",
            "inof",
            "swym=debug",
            "info,node2",
        ] {
            assert!(check_filter(bad).is_err(), "{bad:?}");
        }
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
