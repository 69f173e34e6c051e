//! Durations and counts in words.

#![allow(unreachable_pub, reason = "they are exported only with some features")]

use std::{
    fmt::{self, Display},
    time::Duration,
};

/// Returns a duration as text, with about three digits: `0.41 ms`, `3.2 s`, `2m 05s`, `5d 3h`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let exact = duration.as_secs_f64();
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;

    match seconds {
        0 if exact < 0.01 => format!("{:.2} ms", exact * 1e3),
        0 if exact < 0.9995 => format!("{:.0} ms", exact * 1e3),
        0..60 => format!("{exact:.1} s"),
        60..3_600 => format!("{minutes}m {:02}s", seconds % 60),
        3_600..86_400 => format!("{hours}h {minutes:02}m"),
        _ => format!("{days}d {hours}h"),
    }
}

/// Returns a number with its noun in the singular or plural: `1 dial`, `7 dials`.
pub fn plural<N: PartialEq + From<u8> + Display>(number: N, one: &str) -> String {
    let s = if number == N::from(1) { "" } else { "s" };
    format!("{number} {one}{s}")
}

/// Stands for a payload in `Debug` output, which ends up in logs. A payload can be large, and
/// private.
pub(crate) struct Length<'a>(pub(crate) &'a [u8]);

impl fmt::Debug for Length<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&plural(self.0.len(), "byte"))
    }
}

/// Returns the advice to make a new certificate for `node`. It repeats the `grants` of a guest,
/// because the command would otherwise make a member.
pub fn new_certificate_advice(
    node: &str,
    grants: Option<impl IntoIterator<Item = impl AsRef<str>>>,
) -> String {
    let command = format!("nodosum tls cert create --ca DIR --node {node} --out DIR");
    let Some(grants) = grants else {
        return format!("create a new certificate with '{command}'");
    };

    let grants: Vec<String> = grants
        .into_iter()
        .map(|it| it.as_ref().to_owned())
        .collect();
    let mut flags = "--guest".to_owned();
    if !grants.is_empty() {
        flags += &format!(" --allow \"{}\"", grants.join(","));
    }
    format!("create a new certificate with '{command} {flags}' (a token needs these grants too)")
}
