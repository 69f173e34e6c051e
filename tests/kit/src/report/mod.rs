//! How tests and benchmarks show their results.
//!
//! - [`Table`] aligns cells for a terminal or a document, and [`plot`] draws SVG.
//! - [`Spread`] summarizes repeated runs, and [`Machine`] says where they ran.
//! - [`Runs`] has the results of one candidate, and [`Comparison`] sets several candidates side by
//!   side.

mod comparison;
mod machine;
pub mod plot;
mod runs;
mod spread;
mod table;

use std::str::FromStr;

pub use self::{
    comparison::{Comparison, Unit, ratio_chart},
    machine::Machine,
    runs::{Figures, Runs, VALUE},
    spread::{Spread, digits, median},
    table::Table,
};

/// The version of the JSON lines that benchmarks print.
pub const SCHEMA: u32 = 1;

/// The value of a benchmark's option `-o`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Table,
    /// One object on each line.
    Json,
    Markdown,
}

impl FromStr for Format {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "table" => Ok(Self::Table),
            "json" => Ok(Self::Json),
            "markdown" => Ok(Self::Markdown),
            other => Err(format!("there is no output {other:?}")),
        }
    }
}
