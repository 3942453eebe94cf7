//! Lets git find the files that it tracks in a volume's directory, whether it runs at home or in a job.
//!
//! A file that only one side has, or has changed, goes to the other. A copy keeps its modification time, by which the two are
//! compared. If both may have changed, the newer one wins. As natively, a checkout replaces an untracked file, but
//! home's is [kept](super::kept).

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use afield_link::copies::{CopyReply, EntryKind, Pattern, Purpose, Selection};

use super::automatic::remove;
use super::kept::keep;
use super::listing::{Checked, Entries, is_plain};
use super::obstacles::Obstacles;
use super::record::{Copies, Locked, Version};
use super::sending::{describe, send};
use super::stage::Stage;
use super::{Cause, CopyError, Destination, Source, at};

/// Paths in a volume.
pub type Members = BTreeSet<PathBuf>;

/// Sends those of `members` that home has. The volume keeps a newer file.
pub fn send_tracked<'a>(
    home: Destination,
    source: Source,
    volume: &Path,
    members: impl IntoIterator<Item = &'a PathBuf>,
) -> Result<(), CopyError> {
    let sendable = |member: &PathBuf| {
        let status = home.sendable(&volume.join(member))?;
        Some((describe(member, &status), status))
    };
    let files = Vec::from_iter(
        members
            .into_iter()
            .filter(|it| is_member(it))
            .filter_map(sendable),
    );
    if files.is_empty() {
        return Ok(());
    }

    match send(
        source,
        volume,
        Purpose::Update(RandomState::new().hash_one(())),
        &files,
    )? {
        CopyReply::Written => Ok(()),
        _ => Err(at(volume)(Cause::Protocol)),
    }
}

/// Follows a change of the tracked files from `former` to `tracked`. Both sides last agreed at the time `since`.
/// Returns the files that have come home.
pub fn exchange_tracked(
    home: Destination,
    source: Source,
    volume: &Path,
    [former, tracked]: [&Members; 2],
    since: SystemTime,
    notices: &mut Vec<String>,
) -> Result<Members, CopyError> {
    let pattern = |member: &PathBuf| Pattern {
        text: member.into(),
        excludes: false,
    };
    let selection = Selection {
        target: volume.into(),
        patterns: former
            .union(tracked)
            .filter(|it| is_member(it))
            .map(pattern)
            .collect(),
        is_automatic: false,
        keeps_links: true,
    };
    if selection.patterns.is_empty() {
        return Ok(Members::new());
    }

    let mut locked = Locked::open(volume, home.state).map_err(at(volume))?;
    let listing = Checked::fetch(source, &selection).map_err(at(volume))?;
    if let Some((member, cause)) = listing.skipped().pop_first() {
        return Err(at(&volume.join(member))(cause));
    }
    let copies = locked.record.copies();
    let is_from_volume = |member: &Path| copies.get(member).is_some_and(|it| it.is_from(listing.volume));
    let status_of = |member: &Path| volume.join(member).symlink_metadata().ok();

    // A job's checkout has removed these from the volume. At home they would be in the way of the next one.
    for member in former.difference(tracked).filter(|it| is_member(it)) {
        let is_copy = is_from_volume(member) && copies.get(member).is_some_and(|it| it.digest.is_none());
        let is_needless = status_of(member).is_some_and(|it| is_copy || it.is_file() && it.len() == 0);
        if is_needless && !listing.entries.contains_key(member) {
            home.check_grant(&volume.join(member), false)?;
            remove(&volume.join(member))?;
        }
    }

    let (mut inward, mut outward) = (Entries::new(), Vec::new());
    for member in tracked.iter().filter(|it| is_member(it)) {
        let is_homes = !is_from_volume(member);
        match (listing.entries.get(member), status_of(member)) {
            // A directory stands for a submodule, and only has to exist.
            (Some(entry), Some(old))
                if entry.kind == EntryKind::Directory || entry.stamp.modified == time_of(&old) => {}
            (Some(entry), Some(old))
                if is_homes && has_changed(&old, since) && entry.stamp.modified < time_of(&old) =>
            {
                outward.push(member)
            }
            (Some(entry), _) => drop(inward.insert(member.clone(), entry.clone())),
            // A job may have removed a file that was tracked before.
            (None, Some(_)) if is_homes && !former.contains(member) => outward.push(member),
            (None, _) => {}
        }
    }

    if !inward.is_empty() {
        receive(home, source, &mut locked, (&listing, &inward), &copies, notices)?;
    }
    send_tracked(home, source, volume, outward)?;
    Ok(inward.into_keys().collect())
}

/// Returns whether a path from an index, which a job can write, names something below the top of the volume.
fn is_member(path: &Path) -> bool {
    is_plain(path) && path.parent().is_some()
}

fn time_of(status: &Metadata) -> (i64, i64) {
    (status.mtime(), status.mtime_nsec())
}

/// Returns whether a file at home may have changed since a time. Its own times may be whole seconds.
pub fn has_changed(status: &Metadata, since: SystemTime) -> bool {
    let seconds = since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    status.ctime() >= seconds as i64 - 1
}

fn receive(
    home: Destination,
    source: Source,
    locked: &mut Locked,
    (listing, files): (&Checked, &Entries),
    copies: &Copies,
    notices: &mut Vec<String>,
) -> Result<(), CopyError> {
    let volume = &locked.record.directory().to_owned();
    let mut entries = listing.with_directories(files);
    home.check_grants(volume, &entries)?;

    let obstacles = Obstacles::new(volume);
    for (member, entry) in files {
        let checked = match entry.kind {
            EntryKind::Device | EntryKind::Fifo => Err(Cause::Device),
            _ => obstacles.check_writers(member),
        };
        checked.map_err(at(&volume.join(member)))?;
    }

    let (mut stage, mut skipped) = (Stage::under_lock(home, volume, locked)?, Default::default());
    stage.fetch(source, &mut entries, &mut skipped)?;

    let is_replaceable = |member: &Path| {
        let copy = copies.get(member);
        copy.is_some_and(|it| it.is_from(listing.volume) && it.is_untouched(volume))
    };
    let to_keep = stage.endangered(&[], |member| !is_replaceable(member));
    let versions = stage.files.iter().filter_map(|(member, file)| {
        Some(Version::new(
            entries.get(member)?,
            home.node,
            listing.volume,
            &file.status,
        ))
    });
    locked.record.files = copies.values().cloned().chain(versions).collect();
    locked.save().map_err(at(volume))?;

    keep(home, volume, &to_keep, notices)?;
    stage.install(&entries, |_| true)?;
    locked.save().map_err(at(volume))?;
    skipped
        .pop_first()
        .map_or(Ok(()), |(member, cause)| Err(at(&volume.join(member))(cause)))
}
