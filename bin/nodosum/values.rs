//! Parses values that the user gives to flags: durations, addresses, seeds and tags.
//!
//! The same functions parse the values in the configuration file and in environment variables.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _},
    time::Duration,
};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use jiff::{Span, SpanRelativeTo};
use nodosum::Profile;

use crate::print::{self, Failure};

/// The maximum time-out is one day. This limit prevents an overflow when the program adds a time-out to the current
/// time.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum value of `--leave-timeout` is one hour. If a node needed more time to stop, users would think that the
/// node hangs.
const MAX_LEAVE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The maximum validity of a certificate is 100 years.
const MAX_VALIDITY: Duration = Duration::from_secs(36_500 * 24 * 60 * 60);

/// Parses a duration such as `250ms`, `30s`, `1h 30m` or `90d`. One day (`1d`) is always 24 hours. Returns an error if
/// the duration is longer than `longest`.
fn duration(text: &str, longest: Duration) -> Result<Duration, String> {
    let example = "write it with a unit, such as 250ms, 30s or 90d";
    let span = text.parse::<Span>();
    let span = span.map_err(|_| format!("not a duration; {example}"))?;
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| "months and years have no fixed length; use days".to_owned())?;
    let duration = Duration::try_from(duration).map_err(|_| "must not be negative".to_owned())?;
    if duration > longest {
        return Err(format!("longer than {}", print::duration(longest)));
    }
    Ok(duration)
}

pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    duration(text, MAX_TIMEOUT)
}

pub(crate) fn leave_timeout(text: &str) -> Result<Duration, String> {
    duration(text, MAX_LEAVE_TIMEOUT)
}

pub(crate) fn validity(text: &str) -> Result<Duration, String> {
    duration(text, MAX_VALIDITY)
}

/// Parses the time between two updates of the output: a number of seconds such as `2`, or a duration such as `500ms`.
/// The minimum is 0.1 seconds, because nobody can read faster updates.
pub(crate) fn watch_interval(text: &str) -> Result<Duration, String> {
    let interval = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?,
        Err(_) => timeout(text)?,
    };
    if !(Duration::from_millis(100)..=MAX_TIMEOUT).contains(&interval) {
        return Err("must be between 0.1 seconds and a day".to_owned());
    }
    Ok(interval)
}

/// Parses an IP address with a port, such as `10.0.0.1:7946` or `[fd00::1]:7946`.
///
/// An IPv4 address can have brackets too. So the text `[$(POD_IP)]:7946` in a Kubernetes file works for IPv4 and for
/// IPv6. An IPv6 address can contain the name of a network interface, such as `eth0` in `[fe80::1%eth0]:7946`.
pub(crate) fn addr(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    let in_brackets = || {
        let (host, port) = text.strip_prefix('[')?.rsplit_once("]:")?;
        let is_ip = match host.split_once('%') {
            Some((ip, _)) => ip.parse::<Ipv6Addr>().is_ok(),
            None => host.parse::<Ipv4Addr>().is_ok(),
        };
        // An IPv6 address can end with `%` and the name of a network interface. `to_socket_addrs` converts that name to
        // a number. `is_ip` keeps out host names, because `to_socket_addrs` would send a DNS query for them.
        let port: u16 = port.parse().ok().filter(|_| is_ip)?;
        (host, port).to_socket_addrs().ok()?.next()
    };
    let wrong = "not an IP address with a port, such as 0.0.0.0:7946 or [::]:7946";
    let addr = text.parse().ok().or_else(in_brackets);
    addr.ok_or_else(|| wrong.to_owned())
}

/// Converts a seed (the address of another node) to the format that the library accepts. The user
/// can write a host name with a port, or any address that [`addr`] accepts.
#[expect(clippy::unnecessary_wraps, reason = "clap takes only such functions")]
pub(crate) fn seed(text: &str) -> Result<String, Infallible> {
    let text = text.trim();
    Ok(addr(text).map_or_else(|_| text.to_owned(), |addr| addr.to_string()))
}

/// Returns the parser of `--profile`.
pub(crate) fn profiles() -> impl TypedValueParser<Value = Profile> {
    PossibleValuesParser::new(["lan", "wan", "local"]).map(|name| match &*name {
        "wan" => Profile::Wan,
        "local" => Profile::Local,
        _ => Profile::Lan,
    })
}

pub(crate) fn tag(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some(_) | None => Err("not KEY=VALUE".to_owned()),
    }
}

/// Returns an error if two tags have the same key.
pub(crate) fn check_tags(tags: &[(String, String)]) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    match tags.iter().find(|(key, _)| !seen.insert(key)) {
        Some((key, _)) => Err(Failure::usage(format!("tag {key:?} is given twice"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_with_their_units() {
        let good = [
            ("250ms", Duration::from_millis(250)),
            ("30s", Duration::from_secs(30)),
            ("1.5s", Duration::from_millis(1_500)),
            ("1h 30m", Duration::from_secs(5_400)),
            ("90d", Duration::from_secs(90 * 86_400)),
            ("0s", Duration::ZERO),
        ];
        for (text, expected) in good {
            assert_eq!(validity(text), Ok(expected), "{text}");
        }
        for bad in [
            "",
            "5",
            "s",
            "-5s",
            "1 month",
            "1y",
            "40000d",
            "99999999999999d",
            "5s junk",
        ] {
            assert!(validity(bad).is_err(), "{bad:?} was taken");
        }
        assert_eq!(timeout("25h"), Err("longer than 1d 0h".to_owned()));
        assert_eq!(leave_timeout("2h"), Err("longer than 1h 00m".to_owned()));
    }

    #[test]
    fn a_watch_interval_is_seconds_or_a_duration() {
        assert_eq!(watch_interval("2"), Ok(Duration::from_secs(2)));
        assert_eq!(watch_interval("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(watch_interval("500ms"), Ok(Duration::from_millis(500)));
        for bad in ["0", "-1", "nan", "inf", "1e300", "0.01", "2d", "x"] {
            assert!(watch_interval(bad).is_err(), "{bad:?} was taken");
        }
    }

    #[test]
    fn an_address_is_read_in_brackets_of_either_family_and_with_the_name_of_a_card() {
        let read = |text| addr(text).map(|addr| addr.to_string());
        for (text, expected) in [
            ("10.0.0.1:7946", "10.0.0.1:7946"),
            ("[10.0.0.1]:7946", "10.0.0.1:7946"),
            ("[fd00::1]:7946\n", "[fd00::1]:7946"),
            ("[fe80::1%7]:7946", "[fe80::1%7]:7946"),
            // The loopback interface `lo` has the number 1.
            ("[fe80::1%lo]:7946", "[fe80::1%1]:7946"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text:?}");
            assert_eq!(seed(text).as_deref(), Ok(expected), "{text:?}");
        }
        for bad in [
            "[localhost]:1",
            "[10.0.0.1%lo]:1",
            "[fe80::1%none]:1",
            "[10.0.0.1]",
            "fd00::1:1",
        ] {
            assert!(addr(bad).is_err(), "{bad:?} was taken");
        }
        assert_eq!(seed(" n1.example:7946").as_deref(), Ok("n1.example:7946"));
    }

    #[test]
    fn tags_are_key_and_value() {
        assert_eq!(tag("zone=a=b"), Ok(("zone".into(), "a=b".into())));
        assert_eq!(tag("empty="), Ok(("empty".into(), String::new())));
        assert!(tag("zone").is_err() && tag("=a").is_err());
        let tags = ["a=1", "b=2", "a=3"].map(|text| tag(text).unwrap());
        assert_eq!(
            check_tags(&tags).unwrap_err().message,
            "tag \"a\" is given twice"
        );
        assert_eq!(check_tags(&tags[..2]), Ok(()));
    }
}
