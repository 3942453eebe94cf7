//! Sends a package's small files together, when a guest first touches the package.
//!
//! A *collection* is a directory in several of whose subdirectories guests have read files, such as
//! `node_modules` or `site-packages`. Its subdirectories are *packages*. A miss in a package sends the listings
//! and files below the directory of the miss, nearest first. Once guests have touched a large enough share of a
//! collection, its other packages of the same kind follow. Outside packages, a directory's files are sent once guests have opened
//! such a share of them.
//!
//! Among the system's libraries, which are no secret, two subdirectories make a collection, and it is enough to search them.
//!
//! These are weaker guesses than those of the other predictors, so they are restricted:
//!
//! * Each miss buys at most [`BYTES_MAX`], which bounds the loss if nothing is used.
//! * Only files with an extension that guests have opened are sent, each at most once.
//! * Files and directories that are hidden, or that only their owner may read, are left out.
//! * No atime changes.
//! * The modules that Python imports are left to [`imports`].
//!
//! Packages are not recognized on shared file systems, with layers, or for restricted nodes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::CStr;
use std::sync::Arc;

use afield_abi::fuse::Opcode;
use afield_link::contents::INLINE_BYTES_MAX;
use afield_link::shortcuts::Shortcut;

use super::round::{Reading, Round};
use super::scans::Visit;
use super::secrets::is_hidden;
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher, Program, RECENT_MAX, imports, is_due};
use crate::files::READING;
use crate::files::disclosure::{Advance, is_private};
use crate::files::inodes::Inode;
use crate::files::open::Tenure;

/// Maximum size of the replies and files sent for one miss. Compressed, source code of this size occupies a link
/// of 100 Mbit/s for about 5 ms.
pub(super) const BYTES_MAX: usize = 256 << 10;

/// The part of [`BYTES_MAX`] after which no further directory is listed.
pub(super) const LISTING_BYTES_MAX: usize = 64 << 10;

/// Limits on home's work for one miss: files sent, files examined, and directories visited.
pub(super) const FILES_MAX: usize = 128;
const EXAMINED_MAX: usize = 1024;
const DIRECTORIES_MAX: usize = 64;

/// Number of subdirectories with opened files from which a directory is a collection.
const PACKAGES_MIN: usize = 4;
const SYSTEM_PACKAGES_MIN: usize = 2;

/// The beginnings of the paths of the system's libraries. Other parts of `/usr`, such as `/usr/src`, may hold a user's projects.
const SYSTEM_LIBRARIES: [&[u8]; 2] = [b"/usr/lib", b"/usr/local/lib"];

/// Maximum number of levels between a collection and a file or directory that belongs to one of its packages.
const LEVELS_MAX: usize = 3;

/// A directory's other entries are sent once guests have used one in this many, and at least the minimum.
const SHARE: usize = 16;
const USED_FILES_MIN: usize = 2;
const USED_PACKAGES_MIN: usize = 8;

const EXTENSIONS_MAX: usize = 256;

/// What guests have opened, and what has been sent in response.
#[derive(Debug, Default)]
pub(super) struct Packages {
    directories: HashMap<u64, Usage>,
    extensions: HashSet<Box<[u8]>>,
    /// The files and directories that are not to be sent again.
    sent: HashSet<u64>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The subdirectories that guests have used, as far as they matter for [`SHARE`].
    packages: Vec<u64>,
}

/// What to send for a miss.
struct Extent {
    directory: Arc<Inode>,
    /// Whether the subdirectories are included.
    descends: bool,
    /// The collection whose other packages follow.
    collection: Option<u64>,
}

/// A file that may be sent.
pub(super) struct Candidate {
    inode: u64,
    pub(super) bytes: usize,
    reading: Reading,
}

impl Packages {
    /// Records the open of the file `name`. `ancestors` starts with its directory.
    fn opened(&mut self, name: &CStr, ancestors: &[u64]) {
        if self.extensions.len() >= EXTENSIONS_MAX {
            self.extensions.clear();
        }

        self.extensions.insert(extension(name).into());
        self.used(ancestors);
    }

    /// Records that guests use the first of `ancestors`.
    fn used(&mut self, ancestors: &[u64]) {
        if self.directories.len() >= RECENT_MAX {
            self.directories.clear();
        }

        for pair in ancestors.windows(2).take(LEVELS_MAX - 1) {
            let packages = &mut self.directories.entry(pair[1]).or_default().packages;
            if packages.len() < EXAMINED_MAX / SHARE && !packages.contains(&pair[0]) {
                packages.push(pair[0]);
            }
        }
    }

    /// Records a miss in the first of `ancestors`, and returns whether that is a package, or part of one.
    fn enters_package(&mut self, ancestors: &[u64], is_system: bool) -> bool {
        if is_system {
            self.used(ancestors);
        }

        let least = if is_system {
            SYSTEM_PACKAGES_MIN
        } else {
            PACKAGES_MIN
        };
        ancestors
            .iter()
            .skip(1)
            .any(|above| self.count(Some(above)) >= least)
    }

    /// Returns how many subdirectories of `directory` guests have used.
    fn count(&self, directory: Option<&u64>) -> usize {
        let usage = directory.and_then(|directory| self.directories.get(directory));
        usage.map_or(0, |usage| usage.packages.len())
    }

    /// Returns true the first time that it is called for `inode`.
    fn claim(&mut self, inode: u64) -> bool {
        if self.sent.len() >= 4 * RECENT_MAX {
            self.sent.clear();
        }
        self.sent.insert(inode)
    }
}

/// Returns the part of `name` from its last dot on, or nothing.
fn extension(name: &CStr) -> &[u8] {
    let name = name.to_bytes();
    let dot = name.iter().rposition(|byte| *byte == b'.');
    &name[dot.unwrap_or(name.len())..]
}

/// Returns the extension of a package's name. Python keeps the metadata of each in a `.dist-info`, and reads all of those in a row.
fn kind_of(package: &Inode) -> Option<Box<[u8]>> {
    package.name().map(|name| extension(&name).into())
}

impl Prefetcher {
    /// Prefetches around a miss on `inode`: a directory that a guest searches or lists, or a file that it opens
    /// for reading.
    pub(super) fn prefetch_package<E>(
        &self,
        program: Option<&Program>,
        inode: u64,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let is_module = program
            .zip(self.path_of(inode))
            .is_some_and(|(program, path)| imports::covers(program, &path));
        let Some(extent) = (!is_module).then(|| self.extent(inode)).flatten() else {
            return Ok(());
        };
        // A guest's `inotify` watch would see the opens.
        let Some(mut round) =
            Round::new(self, Shortcut::Packages).filter(|_| !self.files.cache.guest_watches.has(READING))
        else {
            return Ok(());
        };

        // If the atime tells which files were read during the last day, those are the ones in use. The next
        // miss sends the others.
        let is_recent = |file: &Candidate| file.reading == Reading::Plain;
        let kind = kind_of(&extent.directory);
        let mut candidates = self.explore(&mut round, program, extent.directory, extent.descends, send)?;
        if candidates.iter().any(is_recent) {
            candidates.retain(is_recent);
        }

        if let Some(collection) = extent
            .collection
            .and_then(|id| self.files.tree.inodes.get(id).ok())
        {
            let mut others = self.visible_children(&collection);
            others.retain(|other| other.is_directory() && kind_of(other) == kind);
            others.retain(|other| !self.packages.lock().sent.contains(&other.id));
            // One at a time, since a package that is listed but incomplete would not be visited again.
            for other in others.into_iter().take(DIRECTORIES_MAX) {
                let bytes: usize = candidates.iter().map(|file| file.bytes).sum();
                if round.bytes >= LISTING_BYTES_MAX || bytes >= BYTES_MAX / 2 || candidates.len() >= FILES_MAX
                {
                    break;
                }
                if self.is_shared(&other) {
                    candidates.extend(
                        self.explore(&mut round, program, other, true, send)?
                            .into_iter()
                            .filter(is_recent),
                    );
                }
            }
        }

        self.send_candidates(round, program, candidates, send)
    }

    /// Ends the round for one miss with as many of `candidates` as its limits allow.
    pub(super) fn send_candidates<E>(
        &self,
        mut round: Round<'_>,
        program: Option<&Program>,
        candidates: Vec<Candidate>,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut bytes_left = BYTES_MAX.saturating_sub(round.bytes);
        // A withheld file is not claimed, since it may yet turn out to be part of a data set.
        let allowed = candidates
            .into_iter()
            .filter(|file| self.advance(file.inode) != Advance::Nothing);
        for file in allowed.take(FILES_MAX) {
            if file.bytes <= bytes_left && self.has_room(&round) && self.packages.lock().claim(file.inode) {
                bytes_left -= file.bytes;
                self.send_file(&mut round, program, file.inode, file.reading);
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// Returns the files that may be sent from `top`. If it `descends`, lists the directories below on the way.
    fn explore<E>(
        &self,
        round: &mut Round<'_>,
        program: Option<&Program>,
        top: Arc<Inode>,
        descends: bool,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<Vec<Candidate>, E> {
        let mut candidates = Vec::new();
        let mut queue = VecDeque::from([top]);
        for _ in 0..DIRECTORIES_MAX {
            let Some(directory) = queue.pop_front().filter(|_| candidates.len() < EXAMINED_MAX) else {
                break;
            };
            if descends && round.bytes < LISTING_BYTES_MAX && self.has_room(round) {
                self.enter(round, program, directory.id);
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }

            let children = self.visible_children(&directory);
            candidates.extend(children.iter().filter_map(|child| self.candidate(child)));
            let below = children
                .into_iter()
                .filter(|child| descends && child.is_directory());
            queue.extend(
                below
                    .take(DIRECTORIES_MAX.saturating_sub(queue.len()))
                    .filter(|child| self.is_shared(child)),
            );
        }
        Ok(candidates)
    }

    /// Returns the entries of `directory` that the node knows, except for hidden ones and mount points.
    fn visible_children(&self, directory: &Inode) -> Vec<Arc<Inode>> {
        let mut children = self.files.tree.inodes.children(directory.id, EXAMINED_MAX);
        children.retain(|child| child.identity.mount == directory.identity.mount && !is_hidden(child));
        children.sort_unstable_by_key(|child| child.id);
        children
    }

    pub(super) fn is_shared(&self, directory: &Arc<Inode>) -> bool {
        self.files
            .tree
            .stat(directory)
            .is_ok_and(|stat| !is_private(&stat))
    }

    /// Records a miss on `inode`, and decides what to send.
    fn extent(&self, inode: u64) -> Option<Extent> {
        let inodes = &self.files.tree.inodes;
        let parent = |inode: &Arc<Inode>| inodes.get(inode.parent()?).ok();
        let missed = inodes.get(inode).ok().filter(|inode| !inode.is_unwatchable())?;
        let directory = match missed.is_directory() {
            true => Arc::clone(&missed),
            false => parent(&missed)?,
        };

        // A hidden directory is not a package, and one like `/usr` or `/home` is not a collection.
        let above = |inode: &Arc<Inode>| {
            parent(inode)
                .filter(|above| !is_hidden(inode) && parent(above).is_some_and(|up| up.parent().is_some()))
        };
        let ancestors = std::iter::successors(Some(Arc::clone(&directory)), above);
        let ancestors: Vec<u64> = ancestors.take(1 + LEVELS_MAX).map(|inode| inode.id).collect();
        let file_name = missed.name().filter(|_| !missed.is_directory());
        let is_system = self
            .path_of(directory.id)
            .is_some_and(|path| SYSTEM_LIBRARIES.iter().any(|top| path.starts_with(top)));

        let mut packages = self.packages.lock();
        if let Some(name) = &file_name {
            packages.opened(name, &ancestors);
        }
        // Layers read directories in their own ways, which may change the atime. Each shared file would be polled.
        let descends = packages.enters_package(&ancestors, is_system)
            && inodes.chain.is_transparent()
            && !directory.is_shared();
        if descends {
            // The opens in a package do not reach home.
            packages.used(&ancestors);
        }
        let neighbors = packages.count(ancestors.get(1));
        let is_new = file_name.is_some() || !packages.sent.contains(&directory.id);
        drop(packages);

        let files = self.misses(directory.id, Visit::Read);
        let is_dense = |directory: u64, used: usize| {
            let entries_max = (used * SHARE).min(EXAMINED_MAX);
            inodes.children(directory, entries_max + 1).len() <= entries_max
        };
        let is_due = match descends {
            true => is_new,
            false => file_name.is_some() && files >= USED_FILES_MIN && is_dense(directory.id, files),
        };
        let is_followed =
            |collection: &u64| descends && neighbors >= USED_PACKAGES_MIN && is_dense(*collection, neighbors);
        is_due.then(|| Extent {
            directory,
            descends,
            collection: ancestors.get(1).copied().filter(is_followed),
        })
    }

    /// Returns whether the configured budget and home's descriptors allow another reply.
    pub(super) fn has_room(&self, round: &Round<'_>) -> bool {
        !round.is_exhausted() && self.files.open_files.has_capacity(Tenure::Prefetch)
    }

    /// Sends what a guest needs to search or list `directory`.
    pub(super) fn enter(&self, round: &mut Round<'_>, program: Option<&Program>, directory: u64) {
        if !self.packages.lock().claim(directory) {
            return;
        }
        if !self.is_listed(directory) {
            round.list(directory);
        }
        self.open_directory(round, program, directory);
    }

    /// Like [`enter`](Self::enter), also if that has been sent before and has expired.
    pub(super) fn enter_again(&self, round: &mut Round<'_>, program: Option<&Program>, directory: u64) {
        self.packages.lock().claim(directory);
        if is_due(&self.listed, directory) {
            round.list(directory);
        }
        self.open_directory(round, program, directory);
    }

    fn open_directory(&self, round: &mut Round<'_>, program: Option<&Program>, directory: u64) {
        if let Some(handle) = round.open(directory, Opcode::OpenDirectory, false) {
            if let Some(path) = self.path_of(directory) {
                self.expect_open(program, directory, path, None, Vec::new());
            }
            round.suspend(handle, directory);
        }
    }

    pub(super) fn candidate(&self, file: &Arc<Inode>) -> Option<Candidate> {
        let (name, packages) = (file.name()?, self.packages.lock());
        let is_wanted = packages.extensions.contains(extension(&name)) && !packages.sent.contains(&file.id);
        drop(packages);
        if !is_wanted || file.identity.kind != libc::S_IFREG || file.is_open() {
            return None;
        }

        let stat = self.files.tree.stat(file).ok()?;
        let (reading, bytes_max) = match self.files.cache.is_atime_stable(&stat) {
            _ if stat.stx_size == 0 => (Reading::Empty, 0),
            true => (Reading::Plain, BYTES_MAX / 2),
            false => (Reading::Quiet, INLINE_BYTES_MAX),
        };
        (!is_private(&stat) && stat.stx_size <= bytes_max as u64).then_some(Candidate {
            inode: file.id,
            bytes: stat.stx_size as usize,
            reading,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_has_several_subdirectories_with_opened_files() {
        let mut packages = Packages::default();
        for package in [10, 10, 10, 11, 12] {
            packages.opened(c"index.d.ts", &[package, 2]);
        }
        // This file is too far below the collection.
        packages.opened(c"LICENSE", &[31, 30, 13, 2]);
        assert!(!packages.enters_package(&[14, 2], false));

        packages.opened(c"LICENSE", &[30, 13, 2]);
        assert!(packages.enters_package(&[14, 2], false) && packages.enters_package(&[40, 14, 2], false));
        assert!(!packages.enters_package(&[2], false));
        assert_eq!(packages.extensions, [b".ts"[..].into(), b""[..].into()].into());
    }

    #[test]
    fn searching_two_packages_is_enough_only_for_the_systems() {
        for is_system in [false, true] {
            let mut packages = Packages::default();
            let found = [10, 10, 11].map(|package| packages.enters_package(&[package, 2], is_system));
            assert_eq!(found, [false, false, is_system]);
        }
    }
}
