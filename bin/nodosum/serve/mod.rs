//! The modules of the command `nodosum run`, which runs a node in the foreground.

pub(crate) mod access;
pub(crate) mod concerns;
pub(crate) mod config_file;
pub(crate) mod configure;
pub(crate) mod credentials;
pub(crate) mod decision;
pub(crate) mod deny_list;
pub(crate) mod hints;
pub(crate) mod lists;
pub(crate) mod log_writer;
pub(crate) mod logging;
pub(crate) mod notify;
mod owner;
mod prepare;
pub(crate) mod process;
pub(crate) mod reloads;
mod review;
pub(crate) mod run;
pub(crate) mod settings;
pub(crate) mod signals;
mod status_line;
pub(crate) mod upkeep;
pub(crate) mod variables;
pub(crate) mod watch;
