//! Controls the terminal for `nodosum top`, which draws whole screens and reads single keys.
//!
//! A [`Screen`] switches the terminal to raw mode, in which single keys arrive immediately. It also
//! switches to the alternate screen, which covers the earlier output. Dropping the [`Screen`]
//! restores the old state.
//!
//! After a panic, the program first restores the terminal and then prints the panic message.
//! Otherwise, the message would disappear together with the alternate screen. The signals SIGTERM,
//! SIGINT and SIGHUP have the same effect as the key Ctrl-C.

use std::{
    io, panic,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr},
};
use signal_hook::consts::signal::{SIGHUP, SIGINT, SIGTERM};

use crate::print::{Failure, cannot, write};

/// Switches to the alternate screen, hides the cursor and turns off line wrapping.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The original settings of the terminal, saved so that they can be restored. `None` while no
/// [`Screen`] exists.
static BEFORE: Mutex<Option<Termios>> = Mutex::new(None);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Character(char),
    Enter,
    Escape,
    Backspace,
    /// Ctrl-C, or one of the signals SIGTERM, SIGINT and SIGHUP.
    Interrupt,
}

/// The terminal in raw mode, with the alternate screen.
pub(crate) struct Screen {
    ended: Arc<AtomicBool>,
}

impl Screen {
    /// Switches the terminal to raw mode and to the alternate screen.
    pub(crate) fn enter() -> io::Result<Self> {
        let ended = Arc::new(AtomicBool::new(false));
        for signal in [SIGTERM, SIGINT, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&ended))?;
        }

        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        *BEFORE.lock() = Some(before);

        let hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            restore();
            hook(panic);
        }));

        let screen = Self { ended };
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        write(ENTER)?;
        Ok(screen)
    }

    /// Returns the number of rows in the terminal. If the size is unknown, this function
    /// returns 24.
    pub(crate) fn rows() -> usize {
        match tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_row > 0 => size.ws_row.into(),
            Ok(_) | Err(_) => 24,
        }
    }

    /// Returns the width of the terminal. An unknown width is no limit, because a guess could hide
    /// what fits.
    fn columns() -> usize {
        match tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_col > 0 => size.ws_col.into(),
            Ok(_) | Err(_) => usize::MAX,
        }
    }

    /// Replaces the content of the screen with `lines`. Writes the new lines over the old lines,
    /// because the screen would flicker if this function cleared it first.
    pub(crate) fn draw(&self, lines: &[String]) -> Result<(), Failure> {
        // The cursor cannot pass the last column, so erasing the rest of the line would erase a
        // character there.
        let width = Self::columns() - 1;
        let lines: Vec<_> = lines
            .iter()
            .take(Self::rows())
            .map(|line| format!("{}\x1b[0m\x1b[K", fit(line, width)))
            .collect();
        write(&format!("\x1b[H{}\x1b[J", lines.join("\r\n"))).map_err(Failure::output)
    }

    /// Waits up to `timeout` for input, and returns the pressed keys. Fast typing or pasting can
    /// give several at once.
    pub(crate) fn keys(&self, timeout: Duration) -> Result<Vec<Key>, Failure> {
        let limit = Timespec::try_from(timeout).ok();
        let stdin = io::stdin();
        let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
        match poll(&mut fds, limit.as_ref()) {
            // `poll` returns `INTR` if a signal has arrived. If the signal was SIGTERM, SIGINT or
            // SIGHUP, its handler has set `ended`.
            Ok(0) | Err(Errno::INTR) if self.ended.load(Relaxed) => Ok(vec![Key::Interrupt]),
            Ok(0) | Err(Errno::INTR) => Ok(Vec::new()),
            Ok(_) => Ok(read_keys()),
            Err(error) => Err(cannot("read keys")(error)),
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

/// Marks a line that is too long for the terminal.
const MORE: &str = " >";

/// A longer word is no number but a name or a payload, whose beginning is worth showing.
const MAX_NUMBER_BYTES: usize = 24;

/// Shortens `line` to `width` characters. A number goes or stays with its unit, because a part of
/// it would read as another number. Tables align numbers to the right, so they lose whole columns.
fn fit(line: &str, width: usize) -> String {
    let visible = visible_characters(line);
    if visible.len() <= width {
        return line.to_owned();
    }

    let mut end = 0;
    let mut word = String::new();
    for &(at, character) in &visible[..=width.saturating_sub(MORE.len())] {
        if word.len() > MAX_NUMBER_BYTES {
            end = at;
        }
        if character != ' ' {
            word.push(character);
            continue;
        }

        // One space separates a number from its unit, and two separate columns.
        let is_number = word.starts_with(|first: char| first.is_ascii_digit());
        if !is_number || line[at..].starts_with("  ") {
            end = at;
        }
        word.clear();
    }
    format!("{}{MORE}", line[..end].trim_end())
}

/// Returns the characters of `line` with their offsets, without the sequences that set colours.
fn visible_characters(line: &str) -> Vec<(usize, char)> {
    let mut visible = Vec::new();
    let mut is_in_sequence = false;
    for (at, character) in line.char_indices() {
        if is_in_sequence || character == '\x1b' {
            is_in_sequence = character != 'm';
        } else {
            visible.push((at, character));
        }
    }
    visible
}

fn restore() {
    let before = BEFORE.lock().take();
    if let Some(before) = before {
        // Ignores errors. If one of the two calls fails, the user has closed the terminal.
        let _ = write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &before);
    }
}

fn read_keys() -> Vec<Key> {
    let mut bytes = [0; 64];
    match rustix::io::read(io::stdin(), &mut bytes) {
        Ok(length @ 1..) => keys(&bytes[..length]),
        Err(Errno::INTR | Errno::AGAIN) => Vec::new(),
        // The user has closed the terminal.
        Ok(_) | Err(_) => vec![Key::Interrupt],
    }
}

/// Decodes the key presses in `bytes`, which come from a single read. A lone byte 27 is the Escape
/// key. If more bytes follow it, they are an escape sequence, such as that of an arrow or function
/// key, and the read is ignored.
fn keys(bytes: &[u8]) -> Vec<Key> {
    match bytes {
        [27] => vec![Key::Escape],
        [27, ..] => Vec::new(),
        bytes => String::from_utf8_lossy(bytes)
            .chars()
            .filter_map(key)
            .collect(),
    }
}

fn key(character: char) -> Option<Key> {
    match character {
        '\u{3}' => Some(Key::Interrupt),
        '\r' | '\n' => Some(Key::Enter),
        '\u{8}' | '\u{7f}' => Some(Key::Backspace),
        '\u{fffd}' => None,
        character if character.is_control() => None,
        character => Some(Key::Character(character)),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        env,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn a_panic_gives_the_terminal_back_before_it_is_told() {
        const ROLE: &str = "ND_PANICS_ON_A_SCREEN";
        if env::var_os(ROLE).is_some() {
            let _screen = Screen::enter().unwrap();
            panic!("on purpose");
        }
        // Runs this test again in a new terminal. `stty -g` prints the settings of the terminal,
        // first before the test and then after the test.
        let name = concat!(
            module_path!(),
            "::a_panic_gives_the_terminal_back_before_it_is_told"
        );
        let (_, name) = name.split_once("::").unwrap();
        let script = "stty -g; \"$TESTS\" --exact \"$NAME\" --nocapture; stty -g";
        let output = Command::new("script")
            .args(["-qec", script, "/dev/null"])
            .env("TESTS", env::current_exe().unwrap())
            .env("NAME", name)
            .env(ROLE, "1")
            .stdin(Stdio::null())
            .output();
        let Ok(output) = output else {
            kit::skip("there is no script(1) to make a terminal");
            return;
        };
        let told = String::from_utf8_lossy(&output.stdout);
        let (before, rest) = told.split_once("\r\n").unwrap();
        let (_, rest) = rest.split_once(ENTER).expect("the screen was taken");
        let (_, rest) = rest.split_once(LEAVE).expect("the screen was given back");
        assert!(rest.contains("on purpose"), "{told:?}");
        assert!(rest.ends_with(&format!("\r\n{before}\r\n")), "{told:?}");
    }

    #[test]
    fn a_line_loses_whole_numbers_and_only_those_that_do_not_fit() {
        let start = "n2  \x1b[32malive\x1b[0m";
        let line = format!("{start}  1m 30s  13.2 KiB");
        assert_eq!(fit(&line, 27), line);
        for width in 19..27 {
            assert_eq!(fit(&line, width), format!("{start}  1m 30s >"));
        }
        for width in 11..19 {
            assert_eq!(fit(&line, width), format!("{start} >"));
        }
        assert_eq!(fit(&line, 0), MORE);
        assert_eq!(fit(&"ä".repeat(50), 40), "ä".repeat(38) + MORE);
    }

    #[test]
    fn keys_are_told_apart_and_sequences_are_no_keys() {
        assert_eq!(keys("ä".as_bytes()), [Key::Character('ä')]);
        assert_eq!(keys(b"\r"), [Key::Enter]);
        assert_eq!(keys(b"\x7f"), [Key::Backspace]);
        assert_eq!(keys(b"\x03"), [Key::Interrupt]);
        assert_eq!(keys(b"\x1b"), [Key::Escape]);
        for none in [&b"\x1b[A"[..], b"\xff", b"\x01"] {
            assert_eq!(keys(none), []);
        }
        // If the user types fast, one read contains several keys.
        let word = [Key::Character('/'), Key::Character('n'), Key::Enter];
        assert_eq!(keys(b"/n\r"), word);
    }
}
