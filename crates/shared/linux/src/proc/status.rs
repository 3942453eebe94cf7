//! `/proc/PID/status`.

use std::fmt::Display;
use std::io;
use std::str::FromStr;

/// The contents of `/proc/PID/status`. Keys are given without their colon.
#[derive(Debug, Clone)]
pub struct Status(String);

impl Status {
    /// Reads the file of a pid, a thread id or `self`.
    pub fn of(process: impl Display) -> io::Result<Self> {
        super::read(&format!("{process}/status")).map(Self)
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        // The kernel escapes newlines in the command name, so the name cannot imitate a key.
        self.0
            .lines()
            .find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(':')?.trim()))
    }

    /// Returns the decimal numbers at the start of a value, or none if the key is missing.
    pub fn numbers<T: FromStr>(&self, key: &str) -> Vec<T> {
        let words = self.text(key).unwrap_or_default().split_ascii_whitespace();
        words.map_while(|word| word.parse().ok()).collect()
    }

    /// Returns the first decimal number of a value.
    pub fn number<T: FromStr>(&self, key: &str) -> Option<T> {
        self.numbers(key).into_iter().next()
    }

    /// Returns a set of signals or capabilities.
    pub fn mask(&self, key: &str) -> Option<u64> {
        u64::from_str_radix(self.text(key)?, 16).ok()
    }

    pub fn umask(&self) -> Option<u32> {
        u32::from_str_radix(self.text("Umask")?, 8).ok()
    }

    /// Returns the thread's id in its own pid namespace.
    pub fn inner_id(&self) -> Option<u32> {
        self.numbers("NSpid").pop()
    }
}
