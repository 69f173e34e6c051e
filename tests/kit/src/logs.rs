//! Captures the log of this process. A process has only one logger, so the test must run
//! [`alone`](crate::alone()).

use std::{collections::BTreeMap, sync::OnceLock, time::Instant};

use log::{
    Level, LevelFilter, Log, Metadata, Record,
    kv::{self, Key, Value, VisitSource},
};
use parking_lot::Mutex;

static RECORDER: OnceLock<Recorder> = OnceLock::new();

#[derive(Debug, Clone)]
pub struct Line {
    pub at: Instant,
    pub level: Level,
    pub target: String,
    pub text: String,
    fields: Fields,
}

impl Line {
    /// Returns true if the line has this field with this value.
    pub fn is_about(&self, key: &str, value: impl ToString) -> bool {
        self.fields.0.get(key) == Some(&value.to_string())
    }
}

#[derive(Debug, Clone, Default)]
struct Fields(BTreeMap<String, String>);

impl<'kvs> VisitSource<'kvs> for Fields {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), kv::Error> {
        self.0.insert(key.to_string(), value.to_string());
        Ok(())
    }
}

struct Recorder {
    level: LevelFilter,
    lines: Mutex<Vec<Line>>,
}

impl Log for Recorder {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let mut fields = Fields::default();
        record.key_values().visit(&mut fields).unwrap();
        let line = Line {
            at: Instant::now(),
            level: record.level(),
            target: record.target().to_owned(),
            text: record.args().to_string(),
            fields,
        };

        if line.level <= Level::Warn {
            eprintln!(
                "{} {}: {} {:?}",
                line.level, line.target, line.text, line.fields.0
            );
        }
        if line.level <= self.level {
            self.lines.lock().push(line);
        }
    }

    fn flush(&self) {}
}

/// Keeps all further lines of `level` and above. Call it before `Lab::new`, which would install
/// another logger.
pub fn capture(level: LevelFilter) {
    let recorder = RECORDER.get_or_init(|| Recorder {
        level,
        lines: Mutex::default(),
    });
    log::set_logger(recorder).expect("this process has no logger yet");
    log::set_max_level(level);
}

/// Like [`capture`], but also formats the lines below `level`, to find panics in that code.
pub fn capture_and_format_all(level: LevelFilter) {
    capture(level);
    log::set_max_level(LevelFilter::Trace);
}

/// Returns the captured lines that `wanted` accepts.
pub fn lines(wanted: impl Fn(&Line) -> bool) -> Vec<Line> {
    let lines = recorder().lines.lock();
    lines.iter().filter(|line| wanted(line)).cloned().collect()
}

/// Returns the captured warnings and errors.
pub fn alarms() -> Vec<Line> {
    lines(|line| line.level <= Level::Warn)
}

pub fn clear() {
    recorder().lines.lock().clear();
}

fn recorder() -> &'static Recorder {
    RECORDER.get().expect("the test has called `capture`")
}
