//! The flags of `nodosum demo`.

use std::time::Duration;

use clap::{Args, value_parser};

use super::common::TextOrJson;
use crate::values::timeout;

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Number of nodes to run
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(2..=50))]
    pub(crate) nodes: u8,
    /// Total run time; after the last step, the nodes send requests until the time is up
    #[arg(long = "for", value_name = "DURATION", value_parser = timeout)]
    pub(crate) budget: Option<Duration>,
    /// Text for people, or one JSON object for each step
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    /// Keep the certificates and print where they are
    #[arg(long)]
    pub(crate) keep: bool,
}
