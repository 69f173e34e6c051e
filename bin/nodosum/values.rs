//! Parses values that the user gives to flags: durations, addresses, seeds, tags and log filters.
//!
//! The same functions parse the values in the configuration file and in environment variables.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    ffi::OsStr,
    fmt,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _},
    num::NonZeroU16,
    path::PathBuf,
    time::Duration,
};

use clap::{
    Arg, Command,
    builder::{
        PathBufValueParser, PossibleValue, PossibleValuesParser, TypedValueParser, ValueParser,
    },
};
use jiff::{Span, SpanRelativeTo};
use log::LevelFilter;
use nodosum::{ConnectionState, MemberStatus, NodeId, Profile};

use crate::print::{self, Failure};

/// The maximum timeout is one day. This limit prevents an overflow when the program adds a timeout
/// to the current time.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum value of `--leave-timeout` is one hour. If a node needed more time to stop, users
/// would think that the node hangs.
const MAX_LEAVE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The maximum validity of a certificate is 100 years.
const MAX_VALIDITY: Duration = Duration::from_secs(36_500 * 24 * 60 * 60);

/// Parses a duration such as `250ms`, `30s`, `1h 30m` or `90d`. One day (`1d`) is always 24 hours.
/// Returns an error if the duration is longer than `longest`.
fn duration(text: &str, longest: Duration) -> Result<Duration, String> {
    let example = "write it with a unit, such as 250ms, 30s or 90d";
    let span = text
        .parse::<Span>()
        .map_err(|_| format!("not a duration; {example}"))?;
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

/// Parses the time that a command may run. Other tools read 0 as "no limit"; here it would end
/// every run at once.
pub(crate) fn run_timeout(text: &str) -> Result<Duration, String> {
    let limit = timeout(text)?;
    if limit.is_zero() {
        return Err("must be more than 0, and at most a day".to_owned());
    }
    Ok(limit)
}

pub(crate) fn event_name(text: &str) -> Result<String, String> {
    if !nodosum::unversioned::wire::framing::is_app_name(text) {
        return Err("must be 1 to 64 letters, digits, '.', '_' or '-'".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses the name that a node gives itself. A dot becomes `-`, so that the name of any pod in
/// Kubernetes will do.
pub(crate) fn own_name(text: &str) -> Result<NodeId, String> {
    NodeId::new(&text.replace('.', "-")).map_err(|error| error.to_string())
}

pub(crate) fn leave_timeout(text: &str) -> Result<Duration, String> {
    duration(text, MAX_LEAVE_TIMEOUT)
}

pub(crate) fn validity(text: &str) -> Result<Duration, String> {
    duration(text, MAX_VALIDITY)
}

/// Parses the time between two updates of the output: a number of seconds such as `2`, or a
/// duration such as `500ms`. The minimum is 0.1 seconds, because nobody can read faster updates.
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
/// An IPv4 address can have brackets too. So the text `[$(POD_IP)]:7946` in a Kubernetes file works
/// for IPv4 and for IPv6. An IPv6 address can contain the name of a network interface, such as
/// `eth0` in `[fe80::1%eth0]:7946`.
pub(crate) fn addr(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    text.parse()
        .ok()
        .or_else(|| in_brackets(text))
        .ok_or_else(|| {
            "not an IP address with a port, such as 0.0.0.0:7946 or [::]:7946".to_owned()
        })
}

/// Parses an address to listen on. A port alone is on loopback.
pub(crate) fn listen_addr(text: &str) -> Result<SocketAddr, String> {
    if let Some(port) = lone_port(text.strip_prefix("localhost").unwrap_or(text)) {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    addr(text).map_err(|_| "not a port or IP:PORT, such as 5432 or 127.0.0.1:5432".to_owned())
}

fn lone_port(text: &str) -> Option<u16> {
    text.strip_prefix(':').unwrap_or(text).parse().ok()
}

/// The socket of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Server {
    /// `HOST:PORT`, which is looked up for each connection.
    Tcp(String),
    Unix(PathBuf),
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(name) => name.fmt(f),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

/// Parses a port on loopback, `HOST:PORT`, or the path of a Unix socket.
pub(crate) fn server(text: &str) -> Result<Server, String> {
    if text.contains('/') {
        return Ok(Server::Unix(text.into()));
    }

    let name = match lone_port(text) {
        Some(port) => format!("{}:{port}", Ipv4Addr::LOCALHOST),
        None => text.to_owned(),
    };
    match name.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<NonZeroU16>().is_ok() => {
            Ok(Server::Tcp(name))
        }
        _ => Err("not a port, HOST:PORT or a path with a '/', such as ./db.sock".to_owned()),
    }
}

/// Parses the forms that only [`addr`] knows: an IPv4 address in brackets, or an IPv6 address with
/// an interface name.
fn in_brackets(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.strip_prefix('[')?.rsplit_once("]:")?;
    let is_ip = match host.split_once('%') {
        Some((ip, _)) => ip.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<Ipv4Addr>().is_ok(),
    };
    if !is_ip {
        // `to_socket_addrs` would send a DNS query for a host name.
        return None;
    }

    // `to_socket_addrs` converts the name of the interface to a number.
    (host, port.parse::<u16>().ok()?)
        .to_socket_addrs()
        .ok()?
        .next()
}

/// The advice for an invalid seed. The port is not guessed, because the other node can have any.
pub(crate) const SEED_HINT: &str = "a node's default port is 7946, as in 10.0.0.1:7946";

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

pub(crate) fn member_statuses() -> impl TypedValueParser<Value = MemberStatus> {
    use MemberStatus::{Alive, Dead, Left, Suspect};
    one_of([Alive, Suspect, Dead, Left], MemberStatus::as_str)
}

pub(crate) fn connection_states() -> impl TypedValueParser<Value = ConnectionState> {
    use ConnectionState::{Down, Draining, Established, Handshaking};
    one_of(
        [Handshaking, Established, Draining, Down],
        ConnectionState::as_str,
    )
}

/// Parses one item of a list, in which people put a space after each comma.
#[derive(Clone)]
pub(crate) struct Item<Parser>(pub(crate) Parser);

impl<Parser: TypedValueParser> TypedValueParser for Item<Parser> {
    type Value = Parser::Value;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let trimmed = value.to_str().map_or(value, |text| text.trim().as_ref());
        self.0.parse_ref(command, arg, trimmed)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// Returns a parser that accepts the name of each of `values`.
fn one_of<T: Copy + Send + Sync + 'static>(
    values: [T; 4],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(values.map(name)).map(move |given| {
        values
            .into_iter()
            .find(|value| name(*value) == given)
            .expect("clap has checked the name")
    })
}

/// The quotes of shells, and those that word processors make of them.
const QUOTES: [char; 7] = ['"', '\'', '“', '”', '„', '‘', '’'];

const QUOTES_STAY: &str = "remove the quotes; only a shell or systemd does that by itself, and 'docker run --env-file' does not";

/// Refuses text that begins with a quote. No setting does, so nobody has removed it on the way.
pub(crate) fn check_unquoted(text: &str) -> Result<(), String> {
    if text.trim_start().starts_with(QUOTES) {
        return Err(QUOTES_STAY.to_owned());
    }
    Ok(())
}

/// Refuses a tag such as `role="web"`. That is for environment variables, in which a shell would
/// have removed these quotes. Elsewhere, they can be meant.
pub(crate) fn check_unquoted_value(text: &str) -> Result<(), String> {
    let (_, value) = tag(text)?;
    if value.starts_with(QUOTES) && value.ends_with(QUOTES) {
        return Err(QUOTES_STAY.to_owned());
    }
    Ok(())
}

/// Makes each path in `command` and its subcommands refuse what a shell would have replaced.
pub(crate) fn check_paths(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if is_path(&arg) {
                arg.value_parser(PathBufValueParser::new().try_map(path))
            } else {
                arg
            }
        })
        .mut_subcommands(check_paths)
}

pub(crate) fn is_path(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == ValueParser::path_buf().type_id()
}

fn path(path: PathBuf) -> Result<PathBuf, String> {
    let text = path.to_string_lossy();
    check_unquoted(&text)?;
    if text.starts_with('~') {
        return Err(
            "only a shell replaces '~'; write the whole path, or './~' for a file of that name"
                .to_owned(),
        );
    }
    if text.trim() != text {
        return Err("remove the space or line end around the path".to_owned());
    }
    Ok(path)
}

/// Parses `KEY=VALUE`. Spaces around the key and the value mean nothing.
pub(crate) fn tag(text: &str) -> Result<(String, String), String> {
    check_unquoted(text)?;
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.trim().to_owned()))
        }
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

/// The targets of nodosum's own log records. A target names the part of the program that wrote the
/// record. In a filter, `nodosum` stands for all of them.
pub(crate) const LOG_TARGETS: &str =
    "swim, mesh, transport, reactor, node, lease, state, admin, http";

const LOG_LEVELS: &str = "off, error, warn, info, debug and trace";

/// Checks a log filter from the command line, and returns it if it is valid. Returns an error if
/// the syntax is wrong or a target is unknown.
pub(crate) fn log_filter(filter: &str) -> Result<String, String> {
    if filter.split(',').all(|part| part.trim().is_empty()) {
        return Err("an empty filter; 'off' logs nothing".to_owned());
    }
    env_filter::Builder::new()
        .try_parse(filter)
        .map_err(|error| format!("{error}; levels are {LOG_LEVELS}"))?;

    // A filter can have two parts with a slash between them. The first part contains levels and
    // targets. The second part selects records by their message.
    let directives = filter.split('/').next().unwrap_or_default().split(',');
    let mut targets = directives.filter_map(|directive| match directive.trim().split_once('=') {
        Some((target, _)) => Some(target.trim()),
        // A directive without `=` is a level such as `info`, or a target such as `mesh`. A target
        // without a level selects all levels.
        None => Some(directive.trim()).filter(|word| word.parse::<LevelFilter>().is_err()),
    });
    match targets.find(|target| !is_target(target)) {
        Some(unknown) => Err(format!(
            "nothing is logged under {unknown:?}; levels are {LOG_LEVELS}; \
             targets are nodosum (all of its own: {LOG_TARGETS}) and quiche"
        )),
        None => Ok(filter.to_owned()),
    }
}

/// Returns the name that the program's filters and lines have for a log target of the library, such
/// as `swim` for `nodosum::swim`.
pub(crate) fn short_target(target: &str) -> &str {
    target.strip_prefix("nodosum::").unwrap_or(target)
}

/// Returns true if `name`, a target in a filter, matches at least one known log target. Filters
/// match by prefix, so `me` matches `mesh`.
fn is_target(name: &str) -> bool {
    let name = short_target(name);
    let mut targets = LOG_TARGETS.split(", ").chain(["nodosum", "quiche"]);
    name.starts_with("quiche::") || targets.any(|target| target.starts_with(name))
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
            crate::args::DEFAULT_FILTER,
        ] {
            assert_eq!(log_filter(good).as_deref(), Ok(good));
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
            assert!(log_filter(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_tag_loses_its_outer_spaces_and_keeps_apostrophes_and_json() {
        for value in [
            "web",
            "it's 5' high",
            "'s-Hertogenbosch",
            r#"{"a": "b"}"#,
            r#"["a"]"#,
        ] {
            let text = format!(" role = {value}\r");
            assert_eq!(tag(&text), Ok(("role".into(), value.into())));
            assert_eq!(check_unquoted_value(&text), Ok(()));
        }
        for quoted in [r#""role=web""#, "'role=web'", "“role=web”", r#""role"=web"#] {
            assert_eq!(tag(quoted), Err(QUOTES_STAY.to_owned()));
        }
        assert!(tag(" =web").is_err());
    }

    #[test]
    fn a_path_is_refused_if_a_shell_would_have_changed_it() {
        for bad in [
            "~",
            "~/state",
            "~ann/state",
            "\"/srv\"",
            "'/srv'",
            " /srv",
            "/srv\r",
        ] {
            assert!(path(bad.into()).is_err(), "{bad:?} was taken");
        }
        for good in ["./~", "secret~", "/srv/ann's files", "-"] {
            assert_eq!(path(good.into()), Ok(good.into()));
        }
    }
}
