//! Remembers the messages that jobs have shown about their directories, so that a repeated job does not show them again.
//!
//! Each line of the file has a subject, a tab and a value. If the file is lost or cannot be written, messages are repeated.

use std::path::{Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};
use afield_text::printable;

/// The oldest lines are dropped beyond this size.
const BYTES_MAX: usize = 128 << 10;

#[derive(Debug, Clone)]
pub struct NoticeHistory(PathBuf);

impl NoticeHistory {
    /// `state` is the directory for state that outlasts a restart.
    pub fn new(state: &Path) -> Self {
        Self(state.join("notices"))
    }

    /// Returns the [printable] values that were last remembered for `subject`.
    pub fn recall(&self, subject: &str) -> Vec<String> {
        let text = files::read(&self.0, OthersAccess::Read).unwrap_or_default();
        let start = start_of(subject);
        let values = text.lines().filter_map(|line| line.strip_prefix(&start));
        values.map(str::to_owned).collect()
    }

    /// Replaces the values of `subject`, and returns the former ones.
    pub fn replace(&self, subject: &str, values: &[String]) -> Result<Vec<String>, FileError> {
        // A repeated job takes no lock and writes nothing.
        let former = self.recall(subject);
        if former
            .iter()
            .cloned()
            .eq(values.iter().map(|value| printable(value)))
        {
            return Ok(former);
        }

        files::change(&self.0, |text| Ok((replaced(text, subject, values), former)))
    }

    /// Returns those of `messages` that the previous job with this `subject` did not have, or all if that is unknown.
    pub fn news(&self, subject: &str, mut messages: Vec<String>) -> Vec<String> {
        let former = self.replace(subject, &messages).unwrap_or_default();
        messages.retain(|message| !former.contains(&printable(message)));
        messages
    }
}

fn start_of(subject: &str) -> String {
    printable(subject) + "\t"
}

fn replaced(text: &str, subject: &str, values: &[String]) -> String {
    let start = start_of(subject);
    let others = text.lines().filter(|line| !line.starts_with(&start));
    let own = values.iter().map(|value| start.clone() + &printable(value));
    let lines: Vec<String> = others.map(str::to_owned).chain(own).collect();

    let mut remaining = lines.iter().map(|line| line.len() + 1).sum::<usize>();
    let kept = lines.into_iter().skip_while(|line| {
        let is_too_long = remaining > BYTES_MAX;
        remaining -= line.len() + 1;
        is_too_long
    });
    kept.map(|line| line + "\n").collect()
}
