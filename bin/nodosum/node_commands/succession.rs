//! `nodosum tls ca replace` moves the cluster to a new CA, and `nodosum tls ca retire` ends the old
//! one.
//!
//! The commands keep no state but the new CA's directory. Each step looks at what the members
//! report, so both can be repeated at any point.

use std::{collections::BTreeMap, fs, path::Path, thread, time::Duration};

use nodosum::{CaId, MemberStatus, NodeId, unversioned::trust::Issuer};

use super::{
    orders::{await_saved, confirmations, fetch, submit},
    trust::{POLL_INTERVAL, ask, problems, survey_timeout, unmet},
};
use crate::{
    admin::{
        Command, client,
        protocol::{Scope, Survey},
        trust::Trust,
    },
    args::{Admin, CaReplace, CaRetire},
    authority::{load_authority, load_issuer},
    new_file::unwritable,
    offline_commands::tls::{ca_failure, write_new},
    print::{Deadline, Exit, Failure, clean, join, note, plural, print},
};

/// How long `retire` waits for the members to be ready, which they should be already. A guest that
/// has just returned needs a few seconds for its renewal.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

type Lags = BTreeMap<NodeId, String>;

pub(crate) fn replace(args: &CaReplace) -> Result<Exit, Failure> {
    let admin = &args.admin;
    let waiting = Waiting::new(admin, args.timeout);
    let old = load_issuer(&args.ca)?;
    let mut orders = fetch(admin, &old)?;

    let members = confirmations(admin, survey_timeout(args.timeout, &waiting.deadline))?;
    if !members.outdated.is_empty() {
        let why = format!(
            "these members run a version that knows no orders: {}",
            join(&members.outdated, ", ")
        );
        return Err(Failure::new(Exit::Unmet, why).hint("upgrade them first"));
    }

    if !args.out.join("ca.key").exists() {
        create_successor(args)?;
    }
    let new = load_issuer(&args.out)?;
    let id = id_of(&new)?;
    let own = new.authority().ok_or_else(no_signer)?;
    let old_id = id_of(&old)?;

    // On an issuer, the second step has copied the new CA over the old one.
    let is_one_directory = fs::canonicalize(&args.ca).ok() == fs::canonicalize(&args.out).ok();
    let is_copied = id == old_id && !is_one_directory && !orders.before(&own).is_empty();
    let is_successor = id != old_id && new.cas().ids().contains(&old_id);
    if is_successor {
        submit(admin, &orders.add(&old, &new)?)?;
    } else if !is_copied || orders.has_retirement_by(&own) {
        let out = args.out.display();
        return Err(Failure::configuration(format!(
            "{out} has a CA that does not replace the one in --ca"
        ))
        .hint("choose an --out that does not exist yet"));
    }

    note(&format!("1/3: the members learn to trust the new CA {id}"));
    let trust = waiting.until(
        "not all members trust the new CA",
        round(1, id, Scope::LivingMembers),
        problems,
    )?;

    let out = clean(&args.out.components().as_path().display().to_string());
    let issuers = old_issuers(&trust, id);
    if !issuers.is_empty() {
        note(&format!(
            "2/3: now copy {out}/ca.key and {out}/ca.pem into the directory 'ca' of the issuers: {}",
            join(issuers.keys(), ", ")
        ));
        let survey = round(1, id, Scope::LivingMembers);
        waiting.until("not all issuers have the new key", survey, |trust| {
            old_issuers(trust, id)
        })?;
    } else if trust.members.iter().all(|it| it.signs_with.is_none()) {
        note(&format!(
            "2/3: no issuer is running; give each node a certificate from 'nodosum tls cert create --ca {out}'"
        ));
    } else {
        note("2/3: the issuers have the new key");
    }

    note("3/3: the nodes get certificates of the new CA");
    let trust = waiting.until(
        "not all nodes have a certificate of the new CA",
        round(2, id, Scope::Living),
        problems,
    )?;

    print(&format!(
        "{} use the CA {id}\n",
        plural(trust.members.len(), "node")
    ))?;
    note(&format!(
        "hint: nodes that are off follow when they return; after that, run 'nodosum tls ca retire --ca {out}'"
    ));
    Ok(Exit::Done)
}

/// Writes both files or none, so that a repeated command finds a whole CA.
fn create_successor(args: &CaReplace) -> Result<(), Failure> {
    let new = load_authority(&args.ca)?
        .successor(args.valid_for)
        .map_err(ca_failure)?;
    let files = [("ca.key", new.key_pem()), ("ca.pem", new.certificate_pem())];

    let draft = args
        .out
        .with_added_extension(std::process::id().to_string());
    write_new(&draft, &files)?;
    fs::rename(&draft, &args.out).map_err(|error| {
        let _ = fs::remove_dir_all(&draft);
        unwritable(&args.out)(error)
    })
}

pub(crate) fn retire(args: &CaRetire) -> Result<Exit, Failure> {
    let admin = &args.admin;
    let ca = load_issuer(&args.ca)?;
    let id = id_of(&ca)?;
    let mut orders = fetch(admin, &ca)?;
    let own = ca.authority().ok_or_else(no_signer)?;
    let predecessors = orders.before(&own);
    let old: Vec<String> = predecessors.iter().map(CaId::to_string).collect();
    if old.is_empty() && !orders.has_retirement_by(&own) {
        return Err(
            Failure::configuration(format!("the CA {id} has replaced no other"))
                .hint("--ca is the directory that 'nodosum tls ca replace' has made"),
        );
    }

    if !orders.has_retirement_by(&own) {
        let ready_timeout = READY_TIMEOUT.min(args.timeout);
        Waiting::new(admin, ready_timeout)
            .until("nothing is retired, because these nodes would be locked out", round(2, id, Scope::All), problems)
            .map_err(|failure| failure.hint(
                "start or renew them; 'nodosum force-leave NODE' gives up a dead member, and 'nodosum deny NODE' any node",
            ))?;

        // A denial that only another member has would end with the old CA.
        await_saved(
            admin,
            ready_timeout,
            "nothing is retired, because the members have different orders",
        )?;
        orders = fetch(admin, &ca)?;
        warn_of_absent_members(admin, id)?;
        submit(admin, &orders.retire(&ca)?)?;
    }

    let survey = round(1, id, Scope::LivingMembers);
    let trust = Waiting::new(admin, args.timeout).until(
        "not all members have retired the old CA",
        survey,
        |trust| {
            let mut lags = problems(trust);
            for member in &trust.members {
                if let Some(ca) = member.trusted_cas.iter().find(|ca| old.contains(ca)) {
                    lags.insert(member.node.clone(), format!("it still trusts {ca}"));
                }
            }
            lags
        },
    )?;

    forget(&args.ca, &ca, &predecessors)?;
    print(&format!(
        "the old CA is retired on {}\n",
        plural(trust.members.len(), "member")
    ))?;
    note("hint: its tokens and certificates admit nobody any more; destroy its key");
    Ok(Exit::Done)
}

/// A member that has left may be gone for good, so it holds up no retirement. Call this function
/// before the retirement, which removes such members from the list.
fn warn_of_absent_members(admin: &Admin, new: CaId) -> Result<(), Failure> {
    let mut absent = client::members(admin)?.members;
    absent.retain(|member| member.status == MemberStatus::Left && !member.guest);
    absent.retain(|member| member.ca != Some(new.to_string()));
    if !absent.is_empty() {
        note(&format!(
            "warning: these members have left before their renewal, and need a new certificate, or a new token and empty directories: {}",
            join(absent.iter().map(|member| &member.node), ", ")
        ));
    }
    Ok(())
}

/// Keeps the old CA out of new tokens and certificates.
fn forget(dir: &Path, ca: &Issuer, predecessors: &[CaId]) -> Result<(), Failure> {
    if predecessors.is_empty() {
        return Ok(());
    }
    let path = dir.join("ca.pem");
    let draft = path.with_added_extension("new");
    let written = ca.pem_without(predecessors).and_then(|pem| {
        fs::write(&draft, pem)?;
        fs::set_permissions(&draft, fs::metadata(&path)?.permissions())?;
        fs::rename(&draft, &path)
    });
    written.map_err(unwritable(&path))
}

fn id_of(ca: &Issuer) -> Result<CaId, Failure> {
    Ok(ca.authority().ok_or_else(no_signer)?.id)
}

fn no_signer() -> Failure {
    Failure::configuration("this CA cannot give orders")
}

fn round(number: u8, to: CaId, scope: Scope) -> Survey {
    Survey {
        round: Some(number),
        to: vec![to.to_string()],
        scope,
        ..Survey::default()
    }
}

fn old_issuers(trust: &Trust, new: CaId) -> Lags {
    let mut lags = problems(trust);
    for member in &trust.members {
        if let Some(ca) = &member.signs_with
            && *ca != new.to_string()
        {
            // A problem says why, for example that only one of the two files was copied.
            lags.entry(member.node.clone())
                .or_insert_with(|| format!("it signs with {ca}"));
        }
    }
    lags
}

/// The time that a command has for its steps.
struct Waiting<'a> {
    admin: &'a Admin,
    timeout: Duration,
    deadline: Deadline,
}

impl<'a> Waiting<'a> {
    fn new(admin: &'a Admin, timeout: Duration) -> Self {
        Self {
            admin,
            timeout,
            deadline: Deadline::after(timeout),
        }
    }

    /// Repeats a survey until no node lags, and shows how many still do.
    fn until(
        &self,
        summary: &str,
        survey: Survey,
        lags_in: impl Fn(&Trust) -> Lags,
    ) -> Result<Trust, Failure> {
        let mut shown = None;
        loop {
            let timeout = survey_timeout(self.timeout, &self.deadline);
            let trust = ask(self.admin, Command::Trust(survey.clone()), timeout)?;
            let lags = lags_in(&trust);
            let Some((node, why)) = lags.first_key_value() else {
                return Ok(trust);
            };
            if self.deadline.is_over() {
                return Err(unmet(summary, &lags)
                    .hint("the cluster works as it is; repeat the command to go on"));
            }

            if shown.replace(lags.len()) != Some(lags.len()) {
                let nodes = plural(lags.len(), "node");
                note(&format!(
                    "     waiting for {nodes}, such as {node}: {}",
                    clean(why)
                ));
            }
            thread::sleep(POLL_INTERVAL.min(self.deadline.remaining()));
        }
    }
}
