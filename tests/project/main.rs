//! Tests the project itself: the structure of its source, its dependencies, `./run`, and the kit.

mod architecture;
mod dependencies;
mod import_graph;
mod interposition;
mod line_endings;
mod links;
mod report;
mod run_script;
mod skips;
#[cfg(unix)]
mod topics_copy;
