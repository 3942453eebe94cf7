//! The key `copy` of a project's file. Each entry is a volume, followed by a pattern. A leading `!` makes it an exclusion.

use std::path::{Component, Path, PathBuf};

use afield_link::copies::{Pattern, Selection};
use toml::Spanned;

use crate::config::file::Invalid;

/// Limits far below what a node accepts.
const ENTRIES_MAX: usize = 256;
const ENTRY_BYTES_MAX: usize = 1024;

pub(super) fn validate(copy: &[Spanned<String>], volumes: &[Spanned<PathBuf>]) -> Result<(), Invalid> {
    for (index, entry) in copy.iter().enumerate() {
        let text = entry.get_ref();
        if index >= ENTRIES_MAX || text.len() > ENTRY_BYTES_MAX {
            let why = format!("at most {ENTRIES_MAX} patterns of {ENTRY_BYTES_MAX} bytes");
            return Err((entry.span(), why));
        }

        let mut volumes = volumes.iter();
        if !volumes.any(|volume| pattern_in(text, volume.get_ref()).is_some()) {
            let why = format!("`{text}` must begin with one of `volumes`, and stay in it");
            return Err((entry.span(), why));
        }
    }
    Ok(())
}

/// Returns what is copied from a volume, given as it is written in the file and as jobs see it.
pub fn selection(copy: &[Spanned<String>], volume: &Path, target: &Path) -> Option<Selection> {
    let patterns = Vec::from_iter(
        copy.iter()
            .filter_map(|entry| pattern_in(entry.get_ref(), volume)),
    );
    (!patterns.is_empty()).then(|| Selection {
        target: target.into(),
        patterns,
        is_automatic: true,
        keeps_links: false,
    })
}

pub(super) fn pattern_in(entry: &str, volume: &Path) -> Option<Pattern> {
    let path = Path::new(entry.strip_prefix('!').unwrap_or(entry));
    let [path, volume] = [path, volume].map(|path| path.strip_prefix(".").unwrap_or(path));

    let parts = path.strip_prefix(volume).ok()?.components();
    let descends = parts.clone().all(|part| matches!(part, Component::Normal(_)));
    descends.then(|| Pattern {
        text: parts.collect::<PathBuf>().into(),
        excludes: entry.starts_with('!'),
    })
}
