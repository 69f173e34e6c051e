//! Gives the admin server the log and the settings of this process.

use std::time::Duration;

use nodosum::NodeId;

use crate::{
    admin::process::{InUse, LogFilter, Process, Reloaded},
    print::Failure,
    serve::{logging, reloads, settings},
};

pub(crate) struct ThisProcess;

impl Process for ThisProcess {
    fn log_filter(&self, node: &NodeId) -> Option<LogFilter> {
        logging::filter_of(node)
    }

    fn set_log_filter(&self, filter: Option<String>, duration: Option<Duration>) {
        logging::set_override(filter, duration);
    }

    fn settings(&self) -> InUse {
        settings::in_use()
    }

    fn deny_list(&self) -> Vec<String> {
        settings::deny_list()
    }

    fn reload(&self, timeout: Duration) -> Result<Reloaded, Failure> {
        reloads::request(timeout)
    }
}
