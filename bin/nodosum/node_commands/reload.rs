//! `nodosum reload` makes a node read its settings and files again, and reports the node's own
//! result.

use std::time::Duration;

use crate::{
    admin::{Client, Command, Reply, unexpected},
    args::Admin,
    print::{Exit, Failure, clean, join, note},
};

/// A reload makes a few calls to the reactor, each of which can take seconds on a busy host.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run(admin: &Admin) -> Result<Exit, Failure> {
    let mut client = Client::ask(admin, Command::Reload, &[], Some(RELOAD_TIMEOUT))?;
    let Reply::Reloaded(result) = client.reply()? else {
        return Err(unexpected());
    };

    if !result.need_restart.is_empty() {
        let keys = clean(&result.need_restart.join(", "));
        note(&format!(
            "warning: these changed settings need a restart: {keys}"
        ));
    }
    if result.refused.is_empty() {
        return Ok(Exit::Done);
    }

    let errors = join(result.refused.iter().map(|why| clean(why)), "\nerror: ");
    Err(Failure::configuration(errors).hint("the node runs on; correct the file, and reload again"))
}
