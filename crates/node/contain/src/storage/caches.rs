//! The `TMPDIR`s that outlast the containers of projects, and their eviction.
//!
//! Each is `tmp` in a *slot*, on which its container's init holds an `flock`. Two containers have different pids, so they never have the
//! same slot at once. Eviction renames `tmp` under that lock, so that no job finds a part of it. The empty slot stays, and tells the next
//! container of the loss without needing space on a full disk.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_content_cache::space::{Amount, Reserve};
use afield_content_cache::tree::{self, entries};
use afield_link::origin::OURS;

use super::copies::NEGLIGIBLE;
use super::{Storage, existing, is_older, lock_within, name_of};

pub(super) const PROJECTS: &str = "projects";
const CONTENTS: &str = "tmp";
const EVICTED: &str = "evicted";

/// How long a `TMPDIR` stays without a container, and how long its slot does.
const IDLE_TIME_MAX: Duration = Duration::from_hours(30 * 24);
const SLOT_TIME_MAX: Duration = Duration::from_hours(365 * 24);

/// How long a container waits for its predecessor to end.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(2);
/// The most containers with the same digest, which belong to different sessions.
const SLOTS_MAX: usize = 64;

const WAS_EVICTED: &str = "the project's TMPDIR on this node has been evicted since its last job, and is \
    now empty; the node treats it as a cache that it may delete, so write results to home's files or a volume";
const IS_IN_USE: &str = "another container of the project is using its TMPDIR on this node, so this one has a different TMPDIR (see `afield ps`)";

/// A container's `TMPDIR`, which is not evicted before this is dropped.
pub(crate) struct Cache {
    slot: File,
}

impl Cache {
    /// Locks or creates the `TMPDIR` for `digest` in the storage at `root`. Also returns why it may lack the last job's files.
    pub fn open(root: File, digest: u128) -> io::Result<(Self, Option<&'static str>)> {
        let projects = path_of(&root).join(PROJECTS);
        fs::create_dir_all(&projects)?;

        for index in 0..SLOTS_MAX {
            let path = projects.join(format!("{}.{digest:032x}.{index}", OURS.machine));
            let is_new_slot = create(&path)?;
            let patience = if index == 0 {
                HANDOVER_TIME_MAX
            } else {
                Duration::ZERO
            };
            let Some(slot) = lock_within(&path, patience)? else {
                continue;
            };

            let cache = Self { slot };
            let is_new = create(&cache.path())?;
            if is_new {
                fs::set_permissions(cache.path(), Permissions::from_mode(0o1777))?;
            }
            cache.touch()?;

            let notice = (is_new && !is_new_slot).then_some(WAS_EVICTED);
            return Ok((cache, notice.or((index > 0).then_some(IS_IN_USE))));
        }
        Err(io::Error::other("too many containers of the project are running"))
    }

    pub fn path(&self) -> PathBuf {
        path_of(&self.slot).join(CONTENTS)
    }

    fn touch(&self) -> io::Result<()> {
        self.slot.set_modified(SystemTime::now())
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        if let Err(error) = self.touch() {
            tracing::debug!("a TMPDIR counts as idle since its container started: {error}");
        }
    }
}

fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

/// Returns whether the directory is new.
fn create(path: &Path) -> io::Result<bool> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

/// Returns the lock of a slot that no container has.
fn claim(slot: &Path) -> io::Result<Option<File>> {
    Ok(existing(lock_within(slot, Duration::ZERO))?.flatten())
}

/// Removes the files in a slot, if that has no container and `is_due` then. Returns their size.
fn evict(slot: &Path, is_due: impl Fn() -> bool) -> io::Result<Amount> {
    let (contents, evicted) = (slot.join(CONTENTS), slot.join(EVICTED));
    // An earlier eviction may have been interrupted.
    tree::remove(&evicted)?;

    if is_due()
        && let Some(_lock) = claim(slot)?
        && is_due()
        && !entries(&contents).is_ok_and(|names| names.is_empty())
    {
        fs::rename(contents, &evicted)?;
    }
    tree::remove(&evicted)
}

impl Storage {
    /// Lists this machine's slots. On a network file system, another's locks do not show.
    fn slots(&self) -> io::Result<Vec<PathBuf>> {
        let mut slots = entries(&self.0.join(PROJECTS))?;
        slots.retain(|slot| name_of(slot).split('.').next() == Some(&*OURS.machine));
        Ok(slots)
    }

    pub fn measure_caches(&self) -> io::Result<Amount> {
        let mut sum = Amount::ZERO;
        for slot in self.slots()? {
            let contents = slot.join(CONTENTS);
            if !entries(&contents).is_ok_and(|names| names.is_empty()) {
                sum = sum.plus(tree::measure(&contents)?);
            }
        }
        Ok(sum)
    }

    /// Evicts all that have no container, and returns their size.
    pub fn clear_caches(&self) -> io::Result<Amount> {
        let mut slots = self.slots()?.into_iter();
        slots.try_fold(Amount::ZERO, |sum, slot| Ok(sum.plus(evict(&slot, || true)?)))
    }

    /// Evicts those that have had no container for too long.
    pub(super) fn trim_caches(&self) -> io::Result<()> {
        let mut result = Ok(());
        for slot in self.slots()? {
            result = result.and(evict(&slot, || is_older(&slot, IDLE_TIME_MAX)).map(drop));
        }
        result.and(self.remove_slots(|slot| is_older(slot, SLOT_TIME_MAX)))
    }

    /// Removes the slots that have no container and are `is_due`, so that no later job learns of them.
    pub(super) fn remove_slots(&self, is_due: impl Fn(&Path) -> bool) -> io::Result<()> {
        for slot in self.slots()?.iter().filter(|slot| is_due(slot)) {
            if let Some(_lock) = claim(slot)? {
                tree::remove(slot)?;
            }
        }
        Ok(())
    }
}

/// Evicts the idle `TMPDIR`s of `homes`, which share a file system, oldest first, until its reserve is free. Returns whether it has
/// evicted any.
pub(super) fn restore_reserve(homes: &[Storage]) -> io::Result<bool> {
    let mut slots = Vec::new();
    for home in homes {
        slots.extend(home.slots()?.into_iter().map(|slot| (home, slot)));
    }
    slots.sort_by_cached_key(|(_, slot)| fs::metadata(slot).and_then(|it| it.modified()).ok());

    let mut has_evicted = false;
    for (home, slot) in slots {
        if home.space()?.shortage(Reserve::Copies, Amount::ZERO) == Amount::ZERO {
            break;
        }
        let is_idle = claim(&slot)?.is_some();
        if is_idle && tree::measure(&slot)?.exceeds(NEGLIGIBLE) {
            has_evicted |= evict(&slot, || true)? != Amount::ZERO;
        }
    }
    Ok(has_evicted)
}
