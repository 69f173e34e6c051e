//! `nodosum config` creates and checks configuration files. It also shows the settings that `nodosum run` would use.

use std::path::Path;

use jiff::Timestamp;
use nodosum::program::json;
use serde::Serialize;

use crate::{
    args::{Config, ConfigFormat, ConfigShow},
    local::tls,
    print::{Exit, Failure, join, print},
    serve::{
        config_file, configure, lists,
        settings::{self, Setting},
    },
};

pub(crate) fn run(args: &Config) -> Result<Exit, Failure> {
    match args {
        Config::Init { out } => init(out.as_deref()),
        Config::Check { file } => check(file),
        Config::Show(args) => show(args),
    }
}

fn init(out: Option<&Path>) -> Result<Exit, Failure> {
    let text = config_file::template();
    let Some(path) = out else {
        return print(&text);
    };
    tls::write(path, 0o666, &text)?;
    Ok(Exit::Done)
}

fn check(file: &Path) -> Result<Exit, Failure> {
    let run = settings::load_file(Some(file))
        .map_err(|failure| Failure {
            exit: Exit::Configuration,
            ..failure
        })?
        .run;

    let invalid = lists::seeds_of(&run)
        .map_err(Failure::configuration)?
        .invalid;
    if !invalid.is_empty() {
        let mistakes = invalid
            .iter()
            .map(|seed| format!("{seed:?} is not HOST:PORT"));
        return Err(Failure::configuration(join(mistakes, ", ")));
    }
    configure::check_settings(&run)?;

    let whose = match run.tls_dir.as_deref() {
        // The file does not name a certificate. This is no error, because the user can pass `--tls-dir` to
        // `nodosum run`.
        None => "a node also needs a certificate (tls_dir)".to_owned(),
        dir => {
            let identity = configure::load_identity(dir)?;
            identity
                .check(Timestamp::now().into())
                .map_err(|error| configure::start_failure(error.into()))?;
            format!("node {} of cluster {}", identity.node(), identity.cluster())
        }
    };
    print(&format!("{} is good: {whose}\n", file.display()))
}

#[derive(Serialize)]
struct Shown<'a> {
    schema: u32,
    settings: &'a [Setting],
}

fn show(args: &ConfigShow) -> Result<Exit, Failure> {
    let settings = settings::load()?;

    print(&match args.output {
        ConfigFormat::Toml => config_file::to_toml(&settings.rows, args.origin),
        ConfigFormat::Json => json::line(&Shown {
            schema: json::SCHEMA,
            settings: &settings.rows,
        }),
    })
}
