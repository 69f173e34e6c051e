//! `nodosum tls status` shows what the members trust, and waits for a round of a rotation.
//! `nodosum tls renew` makes them renew their certificates.

use std::{collections::BTreeMap, fs::File, io, path::Path, thread, time::Duration};

use nodosum::{
    CaId, NodeId, Secret,
    unversioned::{
        credentials::Target,
        text_file,
        trust::{Bundle, identity::IdentityFiles},
    },
};

use crate::{
    admin::{
        Client, Command, Reply, client,
        protocol::{Scope, Survey},
        trust::{Member, Trust},
        unexpected,
    },
    args::{Admin, TlsRenew, TlsStatus},
    print::{self, Cell, Deadline, Exit, Failure, cell, clean, join, note, plural, print, render},
};

/// The time for the node to ask all members once. Those that answer need a round trip, or a
/// handshake.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);

/// The last survey before a timeout still gets this long, or it would call healthy members silent.
const MIN_SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two surveys. Nodes need about two seconds to load a changed file.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of names in one request. They fit into its line.
const MAX_NAMES: usize = 500;

/// The maximum number of members that an error names. The table has all.
const MAX_NAMED: usize = 10;

/// The maximum size of the file of `--to`, which is that of a node's `ca.pem`.
const MAX_TARGET_BYTES: u64 = 256 * 1024;

type Column = print::Column<Member>;

const COLUMNS: [Column; 5] = [
    Column::text("NODE", "node", |row| cell(&row.node)),
    Column::text("CA", "ca", |row| Cell::optional(row.ca.as_ref())),
    Column::text("TRUSTS", "trusted_cas", |row| Cell::list(&row.trusted_cas)),
    Column::text("SIGNS WITH", "signs_with", |row| {
        Cell::optional(row.signs_with.as_ref())
    }),
    Column::text("PROBLEM", "problem", |row| {
        Cell::optional(row.problem.as_ref())
    }),
];

pub(crate) fn status(args: &TlsStatus) -> Result<Exit, Failure> {
    let admin = &args.read.admin;
    let show = |trust: &Trust| print(&render(args.read.layout, &COLUMNS, &trust.members, trust));
    let (Some(round), Some(file)) = (args.round, &args.to) else {
        return show(&ask(
            admin,
            Command::Trust(Survey::default()),
            SURVEY_TIMEOUT,
        )?);
    };

    let target = target(file)?;
    for parent in &target.parents {
        note(&format!(
            "warning: every CA below {parent} stays valid, also a replaced one; leave {parent} out of ca.pem to end those"
        ));
    }

    let survey = Survey {
        nodes: None,
        round: Some(round),
        to: target.cas.iter().map(CaId::to_string).collect(),
        expiries: target.cas.iter().map(|ca| target.expiries[ca]).collect(),
        parents: target.parents.iter().map(CaId::to_string).collect(),
        scope: Scope::All,
    };
    let deadline = Deadline::after(args.timeout);
    let trust = loop {
        let timeout = survey_timeout(args.timeout, &deadline);
        match ask(admin, Command::Trust(survey.clone()), timeout) {
            Ok(trust) if deadline.is_over() || is_settled(&trust) => break trust,
            Err(failure) if deadline.is_over() || failure.exit != Exit::Unmet => {
                return Err(failure);
            }
            Ok(_) | Err(_) => thread::sleep(POLL_INTERVAL.min(deadline.remaining())),
        }
    };

    // The exit code is the verdict, also if nobody reads the table.
    let shown = show(&trust);
    let lags = problems(&trust);
    if !lags.is_empty() {
        return Err(
            unmet(&format!("round {round} is not complete"), &lags).hint(
                "repeat the round's commands for these members; 'nodosum force-leave NODE' gives up a dead one",
            ),
        );
    }
    let members = plural(trust.members.len(), "member");
    note(&format!(
        "round {round} is complete on {members}; absent guests are unchecked"
    ));
    shown
}

/// A command without any time makes one whole survey.
pub(super) fn survey_timeout(of_command: Duration, deadline: &Deadline) -> Duration {
    if of_command.is_zero() {
        return SURVEY_TIMEOUT;
    }
    deadline
        .remaining()
        .clamp(MIN_SURVEY_TIMEOUT, SURVEY_TIMEOUT)
}

/// Returns whether waiting can change nothing.
fn is_settled(trust: &Trust) -> bool {
    let mut members = trust.members.iter();
    members.all(|member| member.problem.is_none())
}

pub(super) fn problems(trust: &Trust) -> BTreeMap<NodeId, String> {
    let members = trust.members.iter();
    members
        .filter_map(|member| Some((member.node.clone(), member.problem.clone()?)))
        .collect()
}

/// Returns the ids of the CAs or secrets in a file.
fn target(path: &Path) -> Result<Target, Failure> {
    let path = if path.is_dir() {
        &IdentityFiles::in_dir(path).authority
    } else {
        path
    };
    let shown = path.display();
    let text = if path == Path::new("-") {
        text_file::read_bytes(io::stdin(), MAX_TARGET_BYTES)
    } else {
        File::open(path).and_then(|file| text_file::read_bytes(file, MAX_TARGET_BYTES))
    };
    let text =
        text.map_err(|error| Failure::configuration(format!("cannot read {shown}: {error}")))?;

    let bundles = match Secret::parse_list(&text) {
        Ok(secrets) => secrets.iter().map(Secret::ca).collect(),
        Err(_) => Bundle::from_pem(&text).map(|cas| vec![cas]),
    };
    let bundles: Vec<Bundle> = bundles.map_err(|error| {
        Failure::configuration(format!(
            "{shown} has neither the certificate of a CA nor a secret: {error}"
        ))
    })?;
    Ok(Target {
        cas: bundles.iter().flat_map(Bundle::ids).collect(),
        expiries: bundles.iter().flat_map(Bundle::expiries).collect(),
        parents: bundles.iter().flat_map(Bundle::parents).collect(),
    })
}

/// How far the renewal of one member is.
enum Progress {
    /// It has not taken the request, for this reason.
    Unasked(String),
    /// It had this certificate when it took the request.
    Asked(String),
    Renewed,
    Failed(String),
}

pub(crate) fn renew(args: &TlsRenew) -> Result<Exit, Failure> {
    let deadline = Deadline::after(args.timeout);
    let mut members: BTreeMap<NodeId, Progress> = selected(args)?
        .into_iter()
        .map(|node| (node, Progress::Unasked(String::new())))
        .collect();

    loop {
        let timeout = survey_timeout(args.timeout, &deadline);
        advance(&args.admin, &mut members, timeout)?;
        let is_open = |it: &Progress| matches!(it, Progress::Unasked(_) | Progress::Asked(_));
        if deadline.is_over() || !members.values().any(is_open) {
            break;
        }
        thread::sleep(POLL_INTERVAL.min(deadline.remaining()));
    }

    let count = members.len();
    let mut failures = BTreeMap::new();
    for (node, progress) in members {
        let why = match progress {
            Progress::Renewed => continue,
            Progress::Asked(_) => "it is still asking".to_owned(),
            Progress::Unasked(why) | Progress::Failed(why) => why,
        };
        failures.insert(node, why);
    }

    let renewed = plural(count - failures.len(), "certificate");
    if failures.is_empty() {
        return print(&format!("{renewed} renewed\n"));
    }
    Err(unmet(
        &format!("{renewed} renewed, {} not", failures.len()),
        &failures,
    )
    .hint("'nodosum tls status' shows the issuers and their CAs"))
}

fn selected(args: &TlsRenew) -> Result<Vec<NodeId>, Failure> {
    let known = client::members(&args.admin)?;
    let mut names: Vec<NodeId> = Vec::new();
    for member in known.members {
        if member.status != nodosum::MemberStatus::Left {
            names.push(member.node);
        }
    }

    if args.all {
        return Ok(names);
    }
    if args.nodes.is_empty() {
        return Ok(vec![known.node]);
    }
    match args.nodes.iter().find(|node| !names.contains(node)) {
        Some(node) => Err(nodosum::CommandError::UnknownMember(node.to_string()).into()),
        None => Ok(args.nodes.clone()),
    }
}

/// Asks each member that is not done yet once: for the renewal, or how it is going. Forgets those
/// that have left.
fn advance(
    admin: &Admin,
    members: &mut BTreeMap<NodeId, Progress>,
    timeout: Duration,
) -> Result<(), Failure> {
    let mut unasked = Vec::new();
    let mut asked = Vec::new();
    for (node, progress) in members.iter() {
        match progress {
            Progress::Unasked(_) => unasked.push(node.clone()),
            Progress::Asked(_) => asked.push(node.clone()),
            Progress::Renewed | Progress::Failed(_) => {}
        }
    }

    let mut answers = ask_each(admin, &unasked, Command::Renew, timeout)?;
    answers.append(&mut ask_each(admin, &asked, Command::Trust, timeout)?);
    for node in unasked.into_iter().chain(asked) {
        if let (Some(progress), Some(answer)) = (members.remove(&node), answers.remove(&node)) {
            members.insert(node, next(progress, answer));
        }
    }
    Ok(())
}

fn next(progress: Progress, answer: Member) -> Progress {
    let Some(certificate) = answer.fingerprint_sha256 else {
        let why = answer.problem.unwrap_or_default();
        return match progress {
            Progress::Unasked(_) => Progress::Unasked(why),
            other => other,
        };
    };
    let Progress::Asked(before) = progress else {
        return Progress::Asked(certificate);
    };

    if answer.renewing {
        Progress::Asked(before)
    } else if let Some(why) = answer.renewal_error {
        Progress::Failed(why)
    } else if certificate == before {
        Progress::Unasked("it has restarted".to_owned())
    } else {
        Progress::Renewed
    }
}

fn ask_each(
    admin: &Admin,
    nodes: &[NodeId],
    command: fn(Survey) -> Command,
    timeout: Duration,
) -> Result<BTreeMap<NodeId, Member>, Failure> {
    let mut answers = BTreeMap::new();
    for batch in nodes.chunks(MAX_NAMES) {
        let survey = Survey {
            nodes: Some(batch.to_vec()),
            ..Survey::default()
        };
        for member in ask(admin, command(survey), timeout)?.members {
            answers.insert(member.node.clone(), member);
        }
    }
    Ok(answers)
}

pub(super) fn ask(admin: &Admin, command: Command, timeout: Duration) -> Result<Trust, Failure> {
    match Client::ask(admin, command, &[], Some(timeout))?.reply()? {
        Reply::Trust(trust) => Ok(trust),
        _ => Err(unexpected()),
    }
}

pub(super) fn unmet(summary: &str, reasons: &BTreeMap<NodeId, String>) -> Failure {
    let named = reasons.iter().take(MAX_NAMED);
    let named = join(
        named.map(|(node, why)| format!("{node}: {}", clean(why))),
        "\n  ",
    );
    let mut message = format!("{summary}\n  {named}");
    if reasons.len() > MAX_NAMED {
        message += &format!("\n  and {} more", reasons.len() - MAX_NAMED);
    }
    Failure::new(Exit::Unmet, message)
}
