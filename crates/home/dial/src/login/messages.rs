//! The most recent diagnostic output of the command, such as ssh, that logs in to a node.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::process::ChildStderr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_home_sys::thread::spawn;
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Maximum number of output lines kept from the command, such as ssh, that logs in to a node.
const LINES_MAX: usize = 64;

/// Maximum length of an output line. Longer lines are split.
const LINE_BYTES_MAX: u64 = 4096;

/// Maximum time to wait for the rest of a login command's standard error after the command, such as ssh, has
/// closed its standard output.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

/// A bounded log of a login command's output, shared with the thread that reads standard error.
#[derive(Clone, Default)]
pub struct Messages(Arc<Mutex<Log>>);

#[derive(Default)]
struct Log {
    lines: VecDeque<String>,
    /// Total number of output lines recorded from a login command such as ssh, including discarded lines.
    count: u64,
}

/// Ends a line at which the command has paused, so that the user sees it.
struct Pausing {
    stderr: ChildStderr,
    is_in_line: bool,
}

impl Read for Pausing {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        const PAUSE: Timespec = Timespec {
            tv_sec: 2,
            tv_nsec: 0,
        };
        let count = match self.is_in_line
            && poll(&mut [PollFd::new(&self.stderr, PollFlags::IN)], Some(&PAUSE))? == 0
        {
            true => b"\n".as_slice().read(buffer)?,
            false => self.stderr.read(buffer)?,
        };
        self.is_in_line = buffer[..count].last().is_some_and(|byte| *byte != b'\n');
        Ok(count)
    }
}

/// Returns whether a line is part of OpenSSH's advice about an older server. That asks for no visit, and explains no failure.
pub(super) fn is_advice(line: &str) -> bool {
    const PHRASES: [&str; 4] = ["post-quantum", "decrypt later", "openssh.com/", "openssh.org/"];
    line.starts_with("** ") && PHRASES.iter().any(|phrase| line.contains(phrase))
}

impl Messages {
    /// Returns whether the command has printed a link, which the user may have to visit.
    pub fn has_link(&self) -> bool {
        self.0
            .lock()
            .lines
            .iter()
            .any(|line| !is_advice(line) && (line.contains("https://") || line.contains("http://")))
    }

    /// Starts a thread that records the standard error of a login command such as ssh. Each line is also
    /// logged, prefixed with the name `command`.
    pub fn collect(&self, stderr: ChildStderr, command: &str) -> io::Result<()> {
        let (messages, command) = (self.clone(), command.to_owned());
        spawn("login", move || {
            let (mut reader, mut line) = (
                BufReader::new(Pausing {
                    stderr,
                    is_in_line: false,
                }),
                Vec::new(),
            );
            while let Ok(1..) = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                let text = String::from_utf8_lossy(&line);
                tracing::info!("{command}: {}", text.trim_end());
                messages.add(&text);
                line.clear();
            }
        })
    }

    /// Records a line of output from a login command such as ssh, without its control characters. Ignores
    /// blank lines.
    pub fn add(&self, line: &str) {
        // A link for single sign-on can be very long.
        let line: String = line.chars().take(LINE_BYTES_MAX as usize).collect();
        let line = line.replace(char::is_control, " ").trim().to_owned();
        if line.is_empty() {
            return;
        }
        let mut log = self.0.lock();
        if log.lines.len() == LINES_MAX {
            log.lines.pop_front();
        }
        log.lines.push_back(line);
        log.count += 1;
    }

    /// Returns a login command's output lines, except the first `seen` and any that were already discarded.
    /// Also returns the total line count, to pass as `seen` next time.
    pub fn since(&self, seen: u64) -> (Vec<String>, u64) {
        let log = self.0.lock();
        let unseen = log.count.saturating_sub(seen) as usize;
        let lines = log.lines.iter().skip(log.lines.len().saturating_sub(unseen));
        (lines.cloned().collect(), log.count)
    }

    /// Returns the last lines of diagnostic output from a login command that has ended, waiting briefly for
    /// any that are still unread.
    pub fn final_text(&self) -> String {
        let deadline = Instant::now() + DRAIN_TIME_MAX;
        // The reading thread holds a reference until the end of the stream.
        while afield_sync::reference_count(&self.0) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
        self.since(0).0.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_to_visit_counts() {
        let messages = Messages::default();
        messages.add("** The server may need to be upgraded. See https://openssh.com/pq.html\r\n");
        assert!(!messages.has_link());
        messages.add("** To authenticate, visit https://sso.invalid/1");
        assert!(messages.has_link());
    }

    #[test]
    fn the_newest_lines_are_retained() {
        let messages = Messages::default();
        messages.add(" \r\n");
        assert_eq!(messages.since(0), (vec![], 0));
        (1..=100).for_each(|number| messages.add(&format!("\x1b{number}\n")));
        assert_eq!(messages.since(98), (vec!["99".into(), "100".into()], 100));
        assert_eq!(messages.since(0).0.len(), LINES_MAX);
        assert_eq!(messages.since(100), (vec![], 100));
    }
}
