//! Sends the files that git tracks in a job's checkout.
//!
//! * The first job in a new worktree gets the files and listings that jobs have used in the repository's other checkouts, as the
//!   [traces](super::traces) record them.
//! * A small checkout counts as a [package](super::packages), with the same restrictions: opening a file sends the tracked ones
//!   with its extension, nearest first.
//!
//! Untracked files are never sent, since that is where projects keep their secrets. Nothing is sent on shared file systems, with
//! layers, or to restricted nodes.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::fmt::Debug;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_link::shortcuts::Shortcut;

use super::packages::{BYTES_MAX, Candidate, FILES_MAX, LISTING_BYTES_MAX};
use super::round::{Reading, Round};
use super::traces::TracedOperation;
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, Program, READING, TRACES};

/// Maximum number of checkouts that a session remembers.
const CHECKOUTS_MAX: usize = 64;

/// Maximum number of a checkout's extensions for which its index is read.
const EXTENSIONS_MAX: usize = 64;

/// Maximum number of tracked files with one extension for which a checkout counts as small. Of a larger one, most jobs need little.
const SOURCES_MAX: usize = 4 * FILES_MAX;

/// A working tree of a repository.
pub trait Checkout: Debug + Send + Sync {
    /// Returns the top directory, without symbolic links.
    fn root(&self) -> &Path;

    /// Returns the top directories of the repository's other checkouts, without accessing them.
    fn other_roots(&self) -> Vec<PathBuf>;

    /// Returns the paths of the tracked files for which `is_wanted` holds. They are relative to the root.
    fn tracked(&self, is_wanted: &mut dyn FnMut(&Path) -> bool) -> Vec<PathBuf>;
}

/// The checkouts in which a session's jobs have started, oldest first.
pub(super) type Checkouts = VecDeque<Known>;

#[derive(Debug)]
pub(super) struct Known {
    checkout: Arc<dyn Checkout>,
    /// The extensions of which nothing is left to send.
    finished: HashSet<Box<OsStr>>,
}

/// Returns the paths that jobs have opened or listed below `others`, each with a program that has done so. Returns none if they have
/// opened a file below `root`, whose own records then apply.
fn used_elsewhere(root: &Path, others: &[PathBuf]) -> BTreeMap<PathBuf, Program> {
    // One checkout may lie in another.
    let mut roots = Vec::from_iter(others.iter().map(PathBuf::as_path).chain([root]));
    roots.sort_unstable_by(|a, b| b.cmp(a));

    let mut used = BTreeMap::new();
    for (program, entry) in TRACES.lock().entries() {
        let is_file = match entry.operation {
            TracedOperation::Open { .. } => true,
            TracedOperation::Listing | TracedOperation::Names => false,
            _ => continue,
        };
        // The comparison of bytes is much faster than that of components.
        let possible = roots.iter().filter(|top| entry.path.starts_with(bytes(top)));
        let path = Path::new(OsStr::from_bytes(&entry.path));
        match possible
            .copied()
            .find_map(|top| Some((top, path.strip_prefix(top).ok()?)))
        {
            Some((top, _)) if top == root && is_file => return BTreeMap::new(),
            Some((top, inner)) if top != root => _ = used.insert(inner.to_owned(), Arc::clone(program)),
            _ => {}
        }
    }
    used
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Returns the path of `inner` in the checkout at `root`, as a round resolves it.
fn joined(root: &Path, inner: &Path) -> PathBuf {
    root.iter().chain(inner).collect()
}

fn is_hidden(path: &Path) -> bool {
    path.iter().any(|name| name.as_bytes().starts_with(b"."))
}

impl Prefetcher {
    /// Records that a job starts in the checkout that `find` returns. If that is a new worktree, passes the files that jobs have
    /// used in its siblings to `send`.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_worktree<E>(
        &self,
        find: impl FnOnce() -> Option<Arc<dyn Checkout>>,
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let applies = !self.is_off() && self.files.tree.inodes.chain.is_transparent();
        let Some(checkout) = applies.then(find).flatten().filter(|found| self.remember(found)) else {
            return Ok(());
        };
        let (root, others) = (checkout.root(), checkout.other_roots());
        let round = (!others.is_empty()).then(|| self.begin_checkout(Shortcut::Worktrees, root));
        let Some(mut round) = round.flatten() else {
            return Ok(());
        };
        let used = used_elsewhere(root, &others);
        if used.is_empty() {
            return round.finish(send);
        }

        let mut directories = BTreeMap::<&PathBuf, &Program>::new();
        let files = checkout.tracked(&mut |file| {
            let above = file.ancestors().skip(1);
            directories.extend(above.filter_map(|directory| used.get_key_value(directory)));
            used.contains_key(file)
        });

        // The listings come first, because they answer the lookups of the files.
        let files = files.iter().filter_map(|file| used.get_key_value(file));
        for (inner, program) in directories.into_iter().chain(files) {
            if !self.has_room(&round) {
                break;
            }
            let found = round.resolve(bytes(&joined(root, inner)), DEPTH_MAX);
            match found.and_then(|id| self.files.tree.inodes.get(id).ok()) {
                Some(inode) if inode.is_directory() => {
                    self.enter(&mut round, Some(program), inode.id);
                    // This answers a contained job's `chdir`.
                    round.access(inode.id, libc::X_OK as u32);
                }
                Some(inode) if inode.identity.kind == libc::S_IFREG => {
                    let is_empty = self.files.tree.stat(&inode).is_ok_and(|stat| stat.stx_size == 0);
                    let reading = if is_empty { Reading::Empty } else { Reading::Plain };
                    self.send_file(&mut round, Some(program), inode.id, reading);
                }
                _ => {}
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// Returns whether `checkout` is new to the session.
    fn remember(&self, checkout: &Arc<dyn Checkout>) -> bool {
        let mut all = self.checkouts.lock();
        if all.iter().any(|known| known.checkout.root() == checkout.root()) {
            return false;
        }

        if all.len() >= CHECKOUTS_MAX {
            all.pop_front();
        }
        all.push_back(Known {
            checkout: Arc::clone(checkout),
            finished: HashSet::new(),
        });
        true
    }

    /// Starts a round, unless the checkout at `root` gets none.
    fn begin_checkout(&self, source: Shortcut, root: &Path) -> Option<Round<'_>> {
        // A guest's `inotify` watch would see the opens.
        Round::new(self, source).filter(|_| {
            let mut names = root.iter().map(OsStr::as_bytes);
            !self.files.cache.guest_watches.has(READING) && !names.any(|name| self.files.tree.may_hang(name))
        })
    }

    /// Prefetches the sources that are like `inode`, a file that a guest opens for reading.
    pub(super) fn prefetch_tracked<E>(
        &self,
        program: Option<&Program>,
        inode: u64,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(path) = self.path_of(inode) else {
            return Ok(());
        };
        let path = Path::new(OsStr::from_bytes(&path));
        let Some((checkout, extension)) = self.claim_extension(path) else {
            return Ok(());
        };
        let root = checkout.root();
        let Some(mut round) = self.begin_checkout(Shortcut::Packages, root) else {
            self.resume_extension(root, extension);
            return Ok(());
        };

        let (mut candidates, mut bytes) = (Vec::new(), 0);
        for source in sources(&*checkout, path) {
            let is_full = bytes >= BYTES_MAX || candidates.len() >= FILES_MAX;
            if is_full || round.bytes >= LISTING_BYTES_MAX || !self.has_room(&round) {
                self.resume_extension(root, extension);
                break;
            }
            let candidate = self.approach(&mut round, program, root, &source);
            bytes += candidate.as_ref().map_or(0, |file| file.bytes);
            candidates.extend(candidate);
        }
        self.send_candidates(round, program, candidates, send)
    }

    /// Returns the innermost checkout that has `path`, and the path's extension, unless that is finished. It then counts as finished.
    fn claim_extension<'a>(&self, path: &'a Path) -> Option<(Arc<dyn Checkout>, &'a OsStr)> {
        let (extension, mut all) = (path.extension()?, self.checkouts.lock());
        let around = all
            .iter_mut()
            .filter(|known| path.starts_with(known.checkout.root()));
        let known = around.max_by_key(|known| known.checkout.root().as_os_str().len())?;

        // Reading `.git` or `.venv` says nothing about the sources.
        let is_due = !is_hidden(path.strip_prefix(known.checkout.root()).ok()?)
            && known.finished.len() < EXTENSIONS_MAX
            && known.finished.insert(extension.into());
        is_due.then(|| (Arc::clone(&known.checkout), extension))
    }

    /// Lets the next miss send further files with `extension`.
    fn resume_extension(&self, root: &Path, extension: &OsStr) {
        let mut all = self.checkouts.lock();
        if let Some(known) = all.iter_mut().find(|known| known.checkout.root() == root) {
            known.finished.remove(extension);
        }
    }

    /// Sends the listings on the way to the tracked file `inner`, and returns that file if it may be sent.
    fn approach(
        &self,
        round: &mut Round<'_>,
        program: Option<&Program>,
        root: &Path,
        inner: &Path,
    ) -> Option<Candidate> {
        let resolve = |round: &mut Round<'_>, path: &Path| {
            let id = round.resolve(bytes(path), DEPTH_MAX)?;
            self.files.tree.inodes.get(id).ok()
        };

        let mut path = root.to_owned();
        let mut inode = resolve(round, &path)?;
        let mount = inode.identity.mount;
        for name in inner {
            self.enter(round, program, inode.id);
            path.push(name);
            inode = resolve(round, &path).filter(|next| {
                next.identity.mount == mount && (!next.is_directory() || self.is_shared(next))
            })?;
        }
        self.candidate(&inode)
    }
}

/// Returns the tracked files that have the extension of `opened`, nearest first. Returns none if there are too many.
fn sources(checkout: &dyn Checkout, opened: &Path) -> Vec<PathBuf> {
    let mut count = 0;
    let mut sources = checkout.tracked(&mut |file| {
        let is_alike = file.extension() == opened.extension() && !is_hidden(file);
        count += usize::from(is_alike);
        is_alike && count <= SOURCES_MAX
    });
    if count > SOURCES_MAX {
        return Vec::new();
    }

    let opened = opened.strip_prefix(checkout.root()).unwrap_or(opened);
    sources.sort_by_cached_key(|file| {
        let common = file.iter().zip(opened).take_while(|(a, b)| a == b).count();
        (std::cmp::Reverse(common), file.iter().count())
    });
    sources
}
