//! Runs the experiments of docs/internals/GOSSIP-BENCHMARKS.md: `./run bench membership`.
//!
//! Time is simulated, so a busy machine changes no figure, and the same seeds give the same
//! figures. Only E15 runs a real node against the real clock. `./run bench serf` compares real
//! nodes with Serf.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]

mod arguments;
mod cycles;

use std::{env, fs, io, path::Path, process::ExitCode};

use kit::{
    experiments::{Experiment, Findings, promises},
    report::plot::Plot,
};

use crate::arguments::{Arguments, Format, Request, USAGE};

fn main() -> ExitCode {
    match arguments::parse(env::args().skip(1)) {
        Ok(Request::Run(arguments)) => run(&arguments),
        Ok(Request::Help) => {
            print!("{USAGE}");
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> ExitCode {
    let mut exit_code = ExitCode::SUCCESS;
    let mut plots = Vec::new();
    for experiment in arguments.experiments() {
        let mut findings = (experiment.run)(&arguments.context);
        print_findings(&experiment, &findings, arguments.format);

        if !arguments.context.quick {
            let broken = promises::missed(experiment.name, &findings.rows);
            findings.missed.extend(broken);
        }
        for sentence in &findings.missed {
            eprintln!("{} missed: {sentence}", experiment.name);
            exit_code = ExitCode::FAILURE;
        }
        plots.extend(findings.plots);
    }

    if let Some(path) = &arguments.svg
        && let Err(why) = write_plots(path, &plots)
    {
        eprintln!("{}: {why}", path.display());
        return ExitCode::FAILURE;
    }
    exit_code
}

fn print_findings(experiment: &Experiment, findings: &Findings, format: Format) {
    match format {
        Format::Json => {
            for row in &findings.rows {
                println!("{}", row.json(experiment.name));
            }
        }
        Format::Table => {
            println!("{}  {}\n", experiment.name, experiment.title);
            println!("{}", findings.table().text());
            for note in &findings.notes {
                println!("{note}");
            }
            println!();
        }
    }
}

fn write_plots(path: &Path, plots: &[Plot]) -> io::Result<()> {
    if let [only] = plots
        && path.extension().is_some_and(|extension| extension == "svg")
    {
        return fs::write(path, only.svg());
    }

    fs::create_dir_all(path)?;
    for plot in plots {
        fs::write(path.join(format!("{}.svg", plot.file)), plot.svg())?;
    }
    Ok(())
}
