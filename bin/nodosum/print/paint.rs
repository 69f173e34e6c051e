//! Decides whether the output has colours, and adds them.

use std::{
    io::{self, IsTerminal as _},
    sync::OnceLock,
};

use clap::ColorChoice;

use super::{exit::Failure, output::is_terminal};

static COLOUR: OnceLock<ColorChoice> = OnceLock::new();

/// Sets the value of `--color` for all output of this process. Only the first call has an effect.
pub(crate) fn set_colour(colour: ColorChoice) {
    let _ = COLOUR.set(colour);
}

/// Adds colours to text. If colours are off, the text does not change. They are off in
/// `Paint::default()`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Paint {
    colour: bool,
}

impl Paint {
    pub(crate) fn stdout() -> Self {
        Self::of(is_terminal())
    }

    pub(crate) fn stderr() -> Self {
        Self::of(io::stderr().is_terminal())
    }

    /// Decides whether the output has colours. `--color` has the highest priority. Three
    /// environment variables follow, in this order: `NO_COLOR` turns colours off, `CLICOLOR_FORCE`
    /// turns colours on, and `TERM=dumb` turns colours off. Without these settings, the output has
    /// colours only on a terminal.
    fn of(terminal: bool) -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let colour = match COLOUR.get().copied().unwrap_or_default() {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => wants_colour(variable, terminal),
        };
        Self { colour }
    }

    pub(crate) fn bold(self, text: &str) -> String {
        self.wrap("1", text)
    }

    pub(crate) fn dim(self, text: &str) -> String {
        self.wrap("2", text)
    }

    pub(crate) fn yellow(self, text: &str) -> String {
        self.wrap("33", text)
    }

    /// Returns `word` in the colour for this state or log level. For example, `alive` is green and
    /// `dead` is red.
    pub(crate) fn state(self, word: &str) -> String {
        let code = match word.trim() {
            "alive" | "established" | "up" | "ok" | "ready" | "PASS" | "INFO" => "32",
            "suspect" | "stopping" | "handshaking" | "draining" | "warn" | "WARN" => "33",
            "dead" | "down" | "fail" | "ERROR" => "1;31",
            "left" => "2",
            "DEBUG" => "34",
            "TRACE" => "36",
            _ => return word.to_owned(),
        };
        self.wrap(code, word)
    }

    pub(crate) fn red(self, text: &str) -> String {
        self.wrap("1;31", text)
    }

    fn wrap(self, code: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}

fn wants_colour(
    variable: impl Fn(&'static str) -> Option<std::ffi::OsString>,
    terminal: bool,
) -> bool {
    let is_forced = variable("CLICOLOR_FORCE").is_some_and(|value| value != "0");
    let is_dumb = variable("TERM").is_some_and(|term| term == "dumb");
    variable("NO_COLOR").is_none() && (is_forced || (terminal && !is_dumb))
}

impl Failure {
    /// Returns the error message and the hint. The words `error:` and `hint:` have a colour.
    pub(crate) fn painted(&self, paint: Paint) -> String {
        self.to_string()
            .split_inclusive('\n')
            .map(|line| match line.split_once(':') {
                Some(("error", rest)) => format!("{}{rest}", paint.red("error:")),
                Some(("hint", rest)) => format!("{}{rest}", paint.yellow("hint:")),
                _ => line.to_owned(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_follows_the_usual_variables_in_their_order() {
        let wants = |set: &[(&str, &str)], terminal| {
            wants_colour(
                |name| {
                    set.iter()
                        .find(|(key, _)| *key == name)
                        .map(|(_, value)| value.into())
                },
                terminal,
            )
        };
        assert!(wants(&[], true));
        assert!(!wants(&[], false));
        assert!(!wants(&[("NO_COLOR", "1"), ("CLICOLOR_FORCE", "1")], true));
        assert!(wants(&[("CLICOLOR_FORCE", "1")], false));
        assert!(!wants(&[("TERM", "dumb")], true));
    }
}
