//! The commands that act on what happens in the cluster.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Act {}
