//! Shows progress on a terminal that belongs to a job.
//!
//! The text is drawn on the cursor's line if that is known to be empty, and otherwise in the window's title. It appears only while
//! the job prints nothing, and is gone before the job's next output.
//!
//! A program that has turned line editing off may have its cursor anywhere. A contained job's modes are on its node, and home's
//! terminal is always raw, so such a program is recognized by its output instead.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use afield_deputy::terminal::path_of_terminal;
use afield_linux::Pid;
use afield_linux::proc::{self, Stat};
use rustix::fs::{Mode, OFlags};
use rustix::termios::{LocalModes, tcgetattr, tcgetwinsize};

/// How long the job must have printed nothing.
const QUIET_TIME: Duration = Duration::from_secs(1);

const ESCAPE: u8 = 0x1b;
const ERASE: &str = "\x1b[K";
const SAVE_TITLE: &str = "\x1b[22;2t";
const RESTORE_TITLE: &str = "\x1b[23;2t";

/// A terminal on which a job is in the foreground.
#[derive(Debug)]
pub(super) struct Terminal {
    file: OwnedFd,
    /// Whether the job leads the foreground group.
    leads: bool,
    /// Whether line editing is left to the kernel.
    is_canonical: bool,
}

impl Terminal {
    fn write(&self, text: &str) {
        if let Err(errno) = rustix::io::write(&self.file, text.as_bytes()) {
            tracing::debug!("cannot show progress: {errno}");
        }
    }
}

/// Opens the terminal of `job`, unless the job is in the background or the terminal lacks control sequences.
pub(super) fn foreground_terminal(job: Pid, is_member: impl Fn(Pid) -> bool) -> Option<Terminal> {
    let stat = Stat::of(job).ok()?;
    let (group, device, foreground): (u32, _, u32) = (stat.field(5)?, stat.field(7)?, stat.field(8)?);
    let leads = is_member(Pid::new(foreground));
    if !leads && group != foreground || proc::variable(job, "TERM").is_some_and(|name| name == b"dumb") {
        return None;
    }

    let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = rustix::fs::open(path_of_terminal(device)?, flags, Mode::empty()).ok()?;
    let is_canonical = tcgetattr(&file).ok()?.local_modes.contains(LocalModes::ICANON);
    Some(Terminal {
        file,
        leads,
        is_canonical,
    })
}

/// The part of a control sequence in which output has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Sequence {
    #[default]
    None,
    Escape,
    Parameters,
    String,
}

#[derive(Debug, Default)]
pub(super) struct Screen {
    sequence: Sequence,
    /// Whether the cursor's line may show output.
    has_text: bool,
    /// Whether the job's terminal is relayed, and its output has never moved the cursor by a control sequence.
    only_scrolls: bool,
    /// Whether the job has written to a pipe or socket, whose reader may print at any time.
    is_shared: bool,
    last_output: Option<Instant>,
    /// The terminal that shows progress, and what removes that.
    shown: Option<(Terminal, &'static str)>,
}

impl Screen {
    pub fn new(is_relayed: bool) -> Self {
        let mut screen = Self::default();
        screen.only_scrolls = is_relayed;
        screen
    }

    /// Prepares for `data` to be written to the terminal.
    pub fn handle_output(&mut self, data: &[u8], now: Instant) {
        self.hide();
        self.last_output = Some(now);

        // The node echoes control keys, such as `^C`. Progress may follow them, as it follows the echo of home's own terminal.
        let is_echo = || data.chunks(2).all(|key| matches!(key, [b'^', b'@'..=b'_']));
        if self.only_scrolls && self.sequence == Sequence::None && is_echo() {
            return;
        }

        let start = match self.only_scrolls {
            true => 0,
            false => data.iter().rposition(|byte| *byte == b'\n').unwrap_or(0),
        };
        for byte in &data[start..] {
            (self.sequence, self.has_text) = match (self.sequence, *byte) {
                (_, b'\n') => (Sequence::None, false),
                (_, ESCAPE) => (Sequence::Escape, self.has_text),
                (Sequence::Escape, b'[') | (Sequence::Parameters, ..b'@') => {
                    (Sequence::Parameters, self.has_text)
                }
                // Colours, modes and erasures leave the cursor where it is.
                (Sequence::Parameters, b'm' | b'h' | b'l' | b'K')
                | (Sequence::Escape, b'\\')
                | (_, b'\r' | 7) => (Sequence::None, self.has_text),
                (Sequence::Escape, b']' | b'P' | b'_') | (Sequence::String, _) => {
                    (Sequence::String, self.has_text)
                }
                // `tput sgr0` selects a character set in this way.
                (Sequence::Escape, b'(') | (Sequence::None, _) => (Sequence::None, true),
                (Sequence::Escape | Sequence::Parameters, _) => {
                    self.only_scrolls = false;
                    (Sequence::None, true)
                }
            };
        }
    }

    pub fn handle_piped_output(&mut self) {
        if !std::mem::replace(&mut self.is_shared, true) {
            self.hide();
        }
    }

    pub fn show(&mut self, terminal: Terminal, text: &str, now: Instant) {
        if self.sequence != Sequence::None || self.last_output.is_some_and(|time| now < time + QUIET_TIME) {
            return;
        }

        let is_plain = terminal.leads && (terminal.is_canonical || self.only_scrolls);
        let uses_line = is_plain && !self.has_text && !self.is_shared;
        let before = self.shown.take().map_or("", |(_, removal)| removal);
        if uses_line {
            let columns = tcgetwinsize(&terminal.file).map_or(0, |size| usize::from(size.ws_col));
            let text: String = text.chars().take(columns.wrapping_sub(1)).collect();
            // The cursor returns to its place, and the line does not wrap.
            terminal.write(&format!("{before}\x1b7\x1b[?7l{text}\x1b[?7h\x1b8"));
        } else {
            terminal.write(&format!("{before}{SAVE_TITLE}\x1b]2;{text}\x07"));
        }
        self.shown = Some((terminal, if uses_line { ERASE } else { RESTORE_TITLE }));
    }

    pub fn hide(&mut self) {
        if let Some((terminal, removal)) = self.shown.take() {
            terminal.write(removal);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.hide();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what showing and removing progress writes, a `pause` after the job's `output`.
    fn written(output: &str, is_canonical: bool, pause: Duration) -> String {
        written_on(Screen::default(), output, is_canonical, pause)
    }

    fn written_on(mut screen: Screen, output: &str, is_canonical: bool, pause: Duration) -> String {
        let ((reader, writer), now) = (std::io::pipe().unwrap(), Instant::now());
        output
            .as_bytes()
            .chunks(3)
            .for_each(|data| screen.handle_output(data, now));
        screen.show(
            Terminal {
                file: writer.into(),
                leads: true,
                is_canonical,
            },
            "progress",
            now + pause,
        );
        screen.handle_output(b"more", now + pause);
        std::io::read_to_string(reader).unwrap()
    }

    #[test]
    fn only_an_empty_line_is_used() {
        for output in ["", "done\n", "$ make\r\n\x1b[?2004l\r", "\x1b]0;title\x07"] {
            assert!(written(output, true, QUIET_TIME).ends_with(ERASE), "{output:?}");
            assert!(
                written(output, false, QUIET_TIME).ends_with(RESTORE_TITLE),
                "{output:?}"
            );
        }
        for output in ["Loading", "50 %\r", "bar\n\x1b[1A"] {
            assert!(
                written(output, true, QUIET_TIME).ends_with(RESTORE_TITLE),
                "{output:?}"
            );
        }
    }

    #[test]
    fn a_relayed_terminal_is_used_until_a_program_moves_the_cursor() {
        let relayed = |output| written_on(Screen::new(true), output, false, QUIET_TIME);
        for output in [
            "",
            "^@",
            "\x1b[1mCompiling\x1b(B\x1b[m\r\n",
            "50 %\r\x1b[Kdone\r\n",
        ] {
            assert!(relayed(output).ends_with(ERASE), "{output:?}");
        }
        for output in ["$ ", "one\r\ntwo\x1b[H\n", "one\r\ntwo\x1bM\n"] {
            assert!(relayed(output).ends_with(RESTORE_TITLE), "{output:?}");
        }
    }

    #[test]
    fn output_is_not_interrupted() {
        assert_eq!(written("done\n", true, QUIET_TIME / 2), "");
        assert_eq!(written("\x1b[3", true, QUIET_TIME), "");
        assert_eq!(written("\x1b]0;tit", true, QUIET_TIME), "");
    }
}
