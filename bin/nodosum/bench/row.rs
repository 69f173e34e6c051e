//! Formats one result of `nodosum bench --members`. Its JSON has the keys that
//! `nodosum bench compare` reads.

use std::time::Duration;

use serde_json::json;

use super::host::Crowd;
use crate::args::BenchFormat as Format;

pub(super) struct Row<'a> {
    /// The name in JSON.
    pub(super) metric: &'static str,
    /// The name in the table.
    pub(super) label: &'a str,
    pub(super) value: Value,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Value {
    Time(Duration),
    /// `None` if no request was measured.
    Latency(Option<Duration>),
    CpuSeconds(f64),
    Cpus(f64),
    Bytes(f64),
    Count(usize),
    Requests {
        answered: usize,
        failed: usize,
        handled: usize,
    },
}

impl Row<'_> {
    pub(super) fn render(&self, crowd: &Crowd, format: Format) -> String {
        match format {
            Format::Table => format!("{:<58} {:>14}\n", self.label, self.text()),
            Format::Json => format!("{}\n", self.json(crowd)),
        }
    }

    fn text(&self) -> String {
        match self.value {
            Value::Time(time) => format!("{:.1} s", time.as_secs_f64()),
            Value::Latency(Some(time)) => format!("{:.1} ms", time.as_secs_f64() * 1e3),
            Value::Latency(None) => "none".to_owned(),
            Value::CpuSeconds(seconds) => format!("{:.0} ms", seconds * 1e3),
            Value::Cpus(cpus) => format!("{cpus:.2}"),
            Value::Bytes(bytes) => format!("{:.1} MB", bytes / 1e6),
            Value::Count(count) => count.to_string(),
            Value::Requests {
                answered,
                failed,
                handled,
            } => format!("{answered} {failed} {handled}"),
        }
    }

    fn json(&self, crowd: &Crowd) -> serde_json::Value {
        let (number, unit) = match self.value {
            Value::Time(time) => (json!(time.as_secs_f64()), "s"),
            Value::Latency(time) => (json!(time.map(|time| time.as_secs_f64())), "s"),
            Value::CpuSeconds(seconds) => (json!(seconds), "s"),
            Value::Cpus(cpus) => (json!(cpus), "cpus"),
            Value::Bytes(bytes) => (json!(bytes), "bytes"),
            Value::Count(count) => (json!(count), "count"),
            Value::Requests { failed, .. } => (json!(failed), "count"),
        };

        let mut line = json!({
            "schema": 1,
            "bench": "members",
            "workload": format!("members_{}", crowd.members),
            "members": crowd.members,
            "max_connections": crowd.max_connections,
            "per_process": crowd.per_process,
            "metric": self.metric,
            "unit": unit,
            "lower_is_better": true,
            "median": number,
            "min": number,
            "max": number,
            "runs": 1,
        });
        if let Value::Requests {
            answered, handled, ..
        } = self.value
        {
            line["answered"] = answered.into();
            line["handled"] = handled.into();
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::compare::compare;

    fn render(value: Value, format: Format) -> String {
        let crowd = Crowd {
            members: 20,
            max_connections: 24,
            per_process: 50,
        };
        let row = Row {
            metric: "reply",
            label: "a reply",
            value,
        };
        row.render(&crowd, format)
    }

    #[test]
    fn results_in_json_can_be_compared() {
        let before = render(Value::Time(Duration::from_secs(2)), Format::Json);
        let after = render(Value::Time(Duration::from_secs(1)), Format::Json);
        let table = compare(&before, &after).unwrap();
        assert!(table.contains("members_20 reply"), "{table}");
        assert!(table.contains("0.50"), "{table}");
    }

    #[test]
    fn what_was_not_measured_is_no_number() {
        assert!(render(Value::Latency(None), Format::Table).ends_with(" none\n"));
        assert!(render(Value::Latency(None), Format::Json).contains(r#""median":null"#));
    }
}
