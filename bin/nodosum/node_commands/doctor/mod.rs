//! `nodosum doctor` finds problems that would prevent a node from working well on this machine.
//!
//! The doctor checks the configuration, the certificate, the limits of the machine and each seed.
//! If a node is running, the doctor also checks this node and compares the clocks of all nodes.
//!
//! The result of each check has the level `ok`, `warn` or `fail`. For the levels `warn` and `fail`,
//! the doctor also explains how to fix the problem.

mod clocks;
mod finding;
mod machine;
mod node;
mod seeds;

use std::path::Path;

use nodosum::{
    CertificateSource, Identity, IdentityError,
    unversioned::{
        credentials::{Plan, Step},
        json, wrong_address,
    },
};

use self::finding::{
    CERTIFICATE, Finding, Level, Report, concern, expiry, fail, failed, from_secret, ok, warn,
};
use crate::{
    admin::client,
    args::{Admin, Doctor, Run, TextOrJson},
    print::{Exit, Failure, Paint, print, until, wall_clock},
    serve::{
        access, concerns,
        configure::check_settings,
        credentials, decision,
        deny_list::Denials,
        hints::{identity_hint, new_certificate, refused_identity},
        lists::read_seeds,
        settings,
    },
};

pub(crate) fn run(args: &Doctor) -> Result<Exit, Failure> {
    let report = Report::new(examine(args));
    print(&match args.output {
        TextOrJson::Json => json::line(&report),
        TextOrJson::Text => report.page(Paint::stdout()),
    })
    .or_else(Failure::unless_output_closed)?;
    Ok(if report.has_failures() {
        Exit::Failed
    } else {
        Exit::Done
    })
}

/// Checks this machine and the running node, and returns the results as text.
/// `nodosum debug bundle` uses this text.
pub(crate) fn report(admin: &Admin) -> String {
    let status = client::status(admin);
    let mut findings = machine::check(status.is_ok().then_some(admin));
    findings.extend(node::check(admin, status));
    Report::new(findings).page(Paint::default())
}

fn examine(args: &Doctor) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut seeds = args.seeds.clone();

    let settings = settings::load_file(args.config.as_deref());
    let admin = match &settings {
        Ok(settings) if args.admin.path.is_none() => settings.run.admin.clone(),
        _ => args.admin.clone(),
    };

    let status = client::status(&admin);
    let own_ip = match (&status, &settings) {
        (Ok(status), _) if args.config.is_none() => Some(status.quic_addr.ip()),
        (_, Ok(settings)) => Some(settings.run.bind.ip()),
        (_, Err(_)) => None,
    };
    // The environment alone does not say what a running node is, because that may have had flags.
    let checks_files = status.is_err() || args.config.is_some() || args.tls_dir.is_some();

    let identity = match settings {
        Ok(settings) => {
            let mut run = settings.run;
            run.tls_dir = args.tls_dir.clone().or(run.tls_dir);
            findings.extend(configuration(&run, args.config.as_deref()));
            // A running node reports its own denials.
            if status.is_err()
                && let Ok(denials) = Denials::at_start(&run)
            {
                findings.extend(denials.concerns().into_iter().map(concern));
            }
            if seeds.is_empty() {
                seeds = configured_seeds(&run, &mut findings);
            }
            if args.config.is_some() {
                findings.extend(configured_address(&run, &seeds));
            }
            findings.extend(
                access::unreadable(&run, args.config.as_deref())
                    .into_iter()
                    .map(concern),
            );
            (checks_files && credentials::is_configured(&run)).then(|| configured_identity(&run))
        }
        Err(failure) => {
            findings.push(failed("configuration", &failure));
            args.tls_dir
                .as_ref()
                .map(|dir| vec![certificate(Identity::from_dir(dir))])
        }
    };
    let is_identity_checked = identity.is_some();
    findings.extend(identity.into_iter().flatten());

    findings.extend(machine::check(status.is_ok().then_some(&admin)));
    for name in seeds.iter().take(seeds::MAX_SEEDS) {
        findings.extend(seeds::check(name, own_ip, args.timeout));
    }

    let is_covered = status.as_ref().is_ok_and(|status| {
        let name = format!("{}.{}.", status.node, status.cluster);
        findings.iter().any(|found| {
            found.subject == CERTIFICATE
                && (found.level == Level::Fail || found.message.starts_with(&name))
        })
    });

    let mut of_node = node::check(&admin, status);
    if is_covered {
        // The running node may still use an older certificate. That is worth a second line only if
        // it has a problem.
        of_node.retain(|found| found.subject != CERTIFICATE || found.level != Level::Ok);
    } else if !is_identity_checked && !of_node.iter().any(|found| found.subject == CERTIFICATE) {
        findings.push(warn(
            CERTIFICATE,
            "not checked",
            "name it with --tls-dir DIR",
        ));
    }
    // The running node has the same concerns as its settings.
    of_node.retain(|found| !findings.contains(found));
    findings.extend(of_node);
    findings
}

fn configuration(run: &Run, file: Option<&Path>) -> Option<Finding> {
    match check_settings(run) {
        Ok(()) => file.map(|file| ok("configuration", file.display().to_string())),
        Err(failure) => Some(failed("configuration", &failure)),
    }
}

/// Returns the seeds of the settings and of the seeds file. Adds a finding if that file is
/// unreadable.
fn configured_seeds(run: &Run, findings: &mut Vec<Finding>) -> Vec<String> {
    let mut seeds = run.seeds.clone();
    if let Some(path) = &run.seeds_file {
        match read_seeds(path) {
            Ok(listed) => seeds.extend(listed),
            Err(why) => findings.push(fail(
                "seeds file",
                why,
                "make it readable, or remove the setting",
            )),
        }
    }
    seeds
}

fn configured_address(run: &Run, seeds: &[String]) -> Option<Finding> {
    let advertised = run
        .advertise
        .as_ref()
        .and_then(|addr| addr.parse().ok())
        .unwrap_or(run.bind);
    let seeds = seeds.iter().filter_map(|seed| seed.parse().ok());
    let wrong = wrong_address(run.bind, &[advertised], seeds)?;
    Some(fail("address", wrong.problem, wrong.hint))
}

/// Checks what a node with these settings would start with.
fn configured_identity(run: &Run) -> Vec<Finding> {
    let decision = match credentials::read(run, None).and_then(|it| decision::decide(run, &it)) {
        Ok(decision) => decision,
        Err(failure) => return vec![failed(CERTIFICATE, &failure)],
    };

    let own = match &decision.plan {
        Plan::Start(own, Step::SignOwn) => {
            let name = own.identity().certificate_name();
            ok(
                CERTIFICATE,
                format!("{name}, which the issuer renews at its start"),
            )
        }
        Plan::Start(own, Step::AwaitRenewal) => {
            let name = own.identity().certificate_name();
            warn(
                CERTIFICATE,
                format!("{name}, is not valid now"),
                format!(
                    "{}, or start an issuer; that renews an expired one only within its renewal_grace",
                    new_certificate(own.identity())
                ),
            )
        }
        Plan::Start(own, _) => certificate(Ok(own.identity().clone())),
        plan @ Plan::Rejoin(..) => ok(CERTIFICATE, decision::describe(plan)),
        first => ok(
            CERTIFICATE,
            format!("none yet; {}", decision::describe(first)),
        ),
    };
    let concerns = concerns::of_decision(run, &decision)
        .into_iter()
        .map(concern);
    [own].into_iter().chain(concerns).collect()
}

fn certificate(loaded: Result<Identity, IdentityError>) -> Finding {
    let identity = match loaded {
        Ok(identity) => identity,
        Err(error) => return fail(CERTIFICATE, error.to_string(), identity_hint(&error)),
    };
    if let Err(error) = identity.check(wall_clock()) {
        return failed(CERTIFICATE, &refused_identity(error, Some(&identity)));
    }

    let name = identity.certificate_name();
    if identity.source() == CertificateSource::Secret {
        return from_secret(&name);
    }
    let is_due = until(identity.renewal_due()).is_zero();
    expiry(
        &name,
        until(identity.not_after()),
        is_due,
        new_certificate(&identity),
    )
}
