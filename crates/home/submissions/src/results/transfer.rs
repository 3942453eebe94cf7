//! Downloads a batch of changed files under their temporary names.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::Ordering;

use afield_snapshot::calls::{self, Piece};
use afield_snapshot::{Entry, Kind};
use afield_sync::Mutex;
use rustix::fs::OFlags;

use super::Fetch;
use super::files::{Member, Place};
use crate::{About, Result, STREAMS, in_parallel};

/// Maximum size of the data in one reply.
const REQUEST_BYTES: u64 = 4 << 20;

/// How much a running job's file may have grown since it was listed, and still arrive whole.
const GROWTH_BYTES: u64 = 4 << 10;

/// From this number of files, syncing their whole file system is quicker.
const SINGLE_SYNCS_MAX: usize = 32;

pub fn download(fetch: &Fetch, batch: &mut [Vec<Member>]) -> Result<()> {
    let members = Vec::from_iter(batch.iter().flatten());
    let mut pieces = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let Some(new) = &member.change.new else { continue };
        let part = Place::of(&member.part)?;
        part.unlink()?;
        match &new.kind {
            Kind::Link(target) => rustix::fs::symlinkat(target, &part.parent, &part.name).at(&member.place)?,
            _ => {
                part.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
                let size = new.stamp.size;
                let length = |offset: u64| {
                    if size < REQUEST_BYTES {
                        size + GROWTH_BYTES
                    } else {
                        REQUEST_BYTES.min(size - offset)
                    }
                };
                pieces.extend(
                    (0..size.max(1))
                        .step_by(REQUEST_BYTES as usize)
                        .map(|offset| (index, offset, length(offset))),
                );
            }
        }
    }

    let mut total = 0;
    let requests = Vec::from_iter(pieces.split_inclusive(|(.., length)| {
        total += length;
        (total >= REQUEST_BYTES).then(|| total = 0).is_some()
    }));
    let versions = <Mutex<_>>::new(Vec::from_iter(members.iter().map(|it| it.change.new.clone())));
    in_parallel(STREAMS, requests.into_iter(), |request| {
        receive(fetch, &members, request, &versions)
    })?;

    let mut versions = versions.into_inner().into_iter();
    for unit in batch.iter_mut() {
        let is_database = unit.len() > 1;
        for (member, version) in unit
            .iter_mut()
            .zip(versions.by_ref())
            .filter(|(it, _)| it.change.new.is_some())
        {
            // A database and its journal must be from one moment.
            member.is_unsteady = version.is_none() || is_database && version != member.change.new;
            if let Some(version) = version.filter(|_| !member.is_unsteady) {
                member.change.new = Some(finish(fetch, member, version)?);
            }
        }
    }

    let is_file = |it: &&Member| {
        !it.is_unsteady
            && it
                .change
                .new
                .as_ref()
                .is_some_and(|it| matches!(it.kind, Kind::File(_)))
    };
    sync(batch.iter().flatten().filter(is_file).map(|it| &*it.part))
}

/// `versions` has what has arrived of each member, or `None` if that is no version that the job has had.
fn receive(
    fetch: &Fetch,
    members: &[&Member],
    request: &[(usize, u64, u64)],
    versions: &Mutex<Vec<Option<Entry>>>,
) -> Result<()> {
    let pieces = request.iter().map(|&(index, offset, length_max)| Piece {
        path: members[index].change.path.clone(),
        offset,
        length_max,
    });
    let (states, data) = fetch.client.call(calls::Fetch {
        snapshot: fetch.snapshot,
        pieces: pieces.collect(),
    })?;
    let data = data.unpack().about("the node's reply")?;
    if (states.len(), data.len()) != (request.len(), request.len()) {
        return Err(fetch.client.failure("its reply is incomplete"));
    }

    for ((&(index, offset, length_max), state), data) in request.iter().zip(states).zip(data) {
        let (member, Some(listed)) = (members[index], &members[index].change.new) else {
            continue;
        };
        let expected = length_max.min(listed.stamp.size - offset);
        let is_whole = |now: &Entry| listed.stamp.size < REQUEST_BYTES && now.stamp.size == data.len() as u64;
        let is_continued = |now: &Entry| {
            let has_grown = now.stamp.inode == listed.stamp.inode && now.stamp.size > listed.stamp.size;
            (now.stamp == listed.stamp || has_grown) && data.len() as u64 >= expected
        };
        match state.filter(|now| now.kind == Kind::File(None)) {
            Some(now) if is_whole(&now) => versions.lock()[index] = Some(now),
            Some(now) if is_continued(&now) => {}
            _ => versions.lock()[index] = None,
        }

        // A sparse file stays so.
        if data.iter().any(|byte| *byte != 0) {
            Place::of(&member.part)?
                .open(OFlags::WRONLY)?
                .write_all_at(&data, offset)
                .at(&member.place)?;
        }
        fetch.remaining.fetch_sub(expected, Ordering::Relaxed);
    }
    Ok(())
}

/// Gives a file that has arrived its attributes, and returns its entry with its hash.
fn finish(fetch: &Fetch, member: &Member, mut version: Entry) -> Result<Entry> {
    let part = Place::of(&member.part)?;
    if version.kind == Kind::File(None) {
        let file = part.open(OFlags::WRONLY)?;
        file.set_len(version.stamp.size).at(&member.place)?;
        version.kind = Kind::File(Some(part.contents()?));
        // A file system without modes refuses that.
        if let Err(error) = file.set_permissions(Permissions::from_mode(version.mode & 0o777 | 0o400)) {
            tracing::debug!("{}: {error}", member.place.display());
        }
    }
    part.set_time(fetch.time_of(&member.change.path, &version))
        .map(|()| version)
}

/// Makes files or directories durable.
pub fn sync<'a>(paths: impl Iterator<Item = &'a Path>) -> Result<()> {
    let (paths, mut devices) = (BTreeSet::from_iter(paths), BTreeSet::new());
    for path in &paths {
        let synced = File::open(path).and_then(|file| match paths.len() <= SINGLE_SYNCS_MAX {
            true => file.sync_all(),
            false if devices.insert(file.metadata()?.dev()) => Ok(rustix::fs::syncfs(file)?),
            false => Ok(()),
        });
        match synced {
            // The fetch has removed the directory, or its file system cannot sync one.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENOENT | libc::ENOTDIR | libc::EINVAL)
                ) => {}
            synced => synced.at(path)?,
        }
    }
    Ok(())
}
