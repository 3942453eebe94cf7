//! Gives a new volume the results that `copy` in `afield.toml` has brought home, so that work resumes on a fresh machine.
//!
//! A *seed* is an untouched copy that the patterns still select, and that no job has removed from its volume. It gets the time and
//! mode that it had there, since programs resume from the newest checkpoint. The user's own files never go.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use afield_link::copies::{CopyReply, Delivered, Purpose, Selection};
use afield_patterns::{IGNORE_FILE, database_of};
use afield_text::{counted, printable, shell_word};

use super::kinds::is_for_editor;
use super::listing::{patterns_of, selects};
use super::obstacles::Obstacles;
use super::record::{Copies, Locked, Record};
use super::sending::{describe, send};
use super::{Cause, CopyError, Destination, Source, at};

/// Returns whether home has results for a new volume. `state` is afield's state directory.
pub fn has_seeds(selection: &Selection, state: &Path) -> bool {
    !seeds(
        selection,
        &Record::peek(selection.target.as_ref(), state).copies(),
    )
    .is_empty()
}

/// Keeps home's present results out of the next volume for `directory` on `node`, where the user has removed the last.
pub fn withhold_results(directory: &Path, node: &str, state: &Path) -> Result<(), Cause> {
    if Record::peek(directory, state).files.is_empty() {
        return Ok(());
    }

    let mut locked = Locked::open(directory, state)?;
    for copy in &mut locked.record.files {
        if !copy.removed_on.iter().any(|it| it == node) {
            copy.removed_on.push(node.into());
        }
    }
    locked.save()
}

/// Sends home's results to a volume, unless another job has begun to use it. Calls `say` with the messages for the user.
pub fn seed(
    home: Destination,
    source: Source,
    selection: &Selection,
    say: &dyn Fn(String),
) -> Result<(), CopyError> {
    let volume = Path::new(&selection.target);
    let say = |text: &str| {
        say(printable(&format!(
            "volume {} on {} {text}",
            shell_word(volume),
            home.node
        )))
    };
    let mut locked = Locked::open(volume, home.state).map_err(at(volume))?;
    let mut copies = locked.record.copies();

    // The user starts afresh, so no later volume may mix these with the new results.
    let former = seeds(selection, &copies);
    for copy in copies.values_mut() {
        if copy.removed_on.iter().any(|it| it == home.node) {
            (copy.node, copy.has_vanished) = (Some(home.node.into()), true);
        }
    }
    let members = seeds(selection, &copies);
    if members.len() < former.len() {
        say("starts without home's copies from before you removed it; they stay at home");
    }

    let sendable = |member: &PathBuf| {
        let copy = copies.get(member)?;
        let status = home
            .sendable(&volume.join(member))
            .filter(|it| copy.describes(it))?;
        let at_home = describe(member, &status);
        let delivered = Delivered {
            mode: copy
                .source_mode
                .map_or(at_home.mode, |bits| at_home.mode & libc::S_IFMT | bits & 0o777),
            modified: copy.written(volume),
            ..at_home
        };
        Some((delivered, status))
    };
    let files = Vec::from_iter(members.iter().filter_map(sendable));
    if !files.is_empty() {
        let count = counted(files.len() as u64, "file", "files");
        say(&format!("starts with the {count} that `copy` has brought home"));
        match send(source, volume, Purpose::Seed, &files)? {
            CopyReply::Seeded(identity) => {
                for (delivered, _) in &files {
                    if let Some(copy) = copies.get_mut(Path::new(&delivered.path)) {
                        (copy.node, copy.volume) = (Some(home.node.into()), Some(identity));
                        copy.has_vanished = false;
                    }
                }
            }
            CopyReply::NotNew => return Ok(()),
            _ => return Err(at(volume)(Cause::Protocol)),
        }
    }

    locked.record.files = copies.into_values().collect();
    locked.save().map_err(at(volume))
}

fn seeds(selection: &Selection, copies: &Copies) -> BTreeSet<PathBuf> {
    let (patterns, obstacles) = (patterns_of(selection), Obstacles::new(selection.target.as_ref()));
    let is_present = |member: &Path| copies.get(member).is_some_and(|copy| !copy.is_withdrawn());

    // A database goes with all of its journals, or not at all.
    let mut seeds = BTreeSet::new();
    for member in copies
        .keys()
        .filter(|it| is_present(it) && !is_for_editor(it) && selects(&patterns, it))
    {
        let journals = obstacles.journals(member);
        let is_journal = database_of(member, 0).is_some() && obstacles.is_journal(member) == Some(true);
        if !is_journal && journals.iter().all(|journal| is_present(journal)) {
            seeds.extend(journals.into_iter().chain([member.clone()]));
        }
    }

    // Without it, git in a job would show the results.
    let above = seeds.iter().flat_map(|member| member.ancestors().skip(1));
    let ignore_files = BTreeSet::from_iter(above.map(|directory| directory.join(IGNORE_FILE)));
    seeds.extend(ignore_files.into_iter().filter(|member| is_present(member)));
    seeds
}
