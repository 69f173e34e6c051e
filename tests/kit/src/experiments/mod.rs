//! The experiments of docs/MEMBERSHIP.md.

pub mod experiments;
pub mod many;
pub mod promises;
pub mod report;

use crate::{report::plot, worlds::arena};
