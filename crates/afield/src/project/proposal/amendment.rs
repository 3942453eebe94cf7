//! Adds today's proposals to an existing file. All of its lines and comments stay.

use std::path::Path;

use toml::Spanned;
use toml::de::DeValue;

use super::{CONTAIN, List, Proposal, gpus, objection_to_root};
use crate::config::spelling;
use crate::project::{Project, ProjectFile};

/// The proposals that a file lacks.
pub struct Amendment {
    /// The new keys and entries, as they would stand in a file of their own.
    pub additions: String,
    /// The file with them.
    pub file: ProjectFile,
}

impl Amendment {
    /// Returns `None` if there is nothing to add, or if the result would exceed one of the file's limits.
    pub fn of(file: &ProjectFile, project: &Project) -> Option<Self> {
        if objection_to_root(&file.root).is_some() {
            return None;
        }

        let (additions, text) = amended(&file.root, file.text(), project)?;
        let file = ProjectFile {
            root: file.root.clone(),
            bytes: afield_text::file::encode(&text, &file.bytes),
        };
        (!additions.is_empty() && file.parse().is_ok()).then_some(Self { additions, file })
    }
}

/// Returns the additions, and the whole new text.
fn amended(root: &Path, mut text: String, project: &Project) -> Option<(String, String)> {
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }

    // `contain = false` or `gpus = 0` is the user's choice.
    let mut additions = String::new();
    if !spelling::table(&text).ok()?.contains_key("contain") {
        additions += CONTAIN;
        text += CONTAIN;
    }
    if !spelling::table(&text).ok()?.contains_key("gpus") {
        let key = gpus::propose(root);
        additions += key;
        text += key;
    }

    let proposal = Proposal::new(root, project);
    for list in [proposal.volumes, proposal.copy, proposal.own, proposal.download] {
        additions += &list.text();
        text = match spelling::table(&text).ok()?.get(list.key) {
            _ if list.lines.is_empty() => continue,
            Some(array) => extended(&text, array, &list)?,
            None => text.clone() + &list.text(),
        };
    }
    Some((additions, text))
}

/// Inserts the lines of `list` before the closing bracket of `array`. A single value becomes a list.
fn extended(text: &str, array: &Spanned<DeValue<'_>>, list: &List) -> Option<String> {
    let Some(entries) = array.get_ref().as_array() else {
        let (before, after) = (text.get(..array.span().start)?, text.get(array.span().end..)?);
        let single = text.get(array.span())?;
        return Some(format!("{before}[{single},\n{}]{after}", list.lines));
    };

    let last = entries.last();
    let closing = array.span().end.checked_sub(1)?;
    let gap = last.map_or(array.span().start + 1, |last| last.span().end)..closing;
    let (before, between, after) = (text.get(..gap.start)?, text.get(gap)?, text.get(closing..)?);

    let has_comma = between.lines().any(|line| line.trim_start().starts_with(','));
    let comma = if last.is_some() && !has_comma { "," } else { "" };
    let between = between.trim_end_matches([' ', '\t']);
    let line_end = if between.ends_with('\n') { "" } else { "\n" };
    Some(format!("{before}{comma}{between}{line_end}{}{after}", list.lines))
}
