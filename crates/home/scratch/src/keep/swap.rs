//! Adds, replaces and removes names at home by renames, which can be undone and need no space.
//!
//! Each swap has a *slot* in a private work directory. The new file or tree is prepared there, and then changes
//! places with home's file. A directory that goes away is first emptied by the swaps of its entries, so the
//! kernel has permitted every removal before anything is deleted.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, RenameFlags};
use rustix::io::{self, Errno};
use serde::{Deserialize, Serialize};

use super::FormerVersion;
use super::check::Checked;
use super::plan::Plan;
use crate::files::{self, Item, as_owner, optional};
use crate::journal::{Initial, Snapshot, split, stored_path};
use crate::survey::Source;
use crate::writers::Writers;
use crate::{At, Error, ScratchStore};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Swap {
    /// The name of the slot.
    pub number: usize,
    #[serde(with = "stored_path")]
    pub path: PathBuf,
    /// The nearest directory above `path` that exists both before and after. It holds the work directory.
    #[serde(with = "stored_path")]
    pub anchor: PathBuf,
    /// Home's file, as it was checked for conflicts.
    pub old: Option<Snapshot>,
}

/// Identifies a prepared file or tree.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Staged {
    inode: u64,
    fingerprint: String,
}

/// A directory entry, which need not exist.
struct Place {
    directory: Item,
    name: OsString,
}

impl Place {
    /// Fails with `ENOENT` unless the parent of `path` is a directory.
    fn new(store: &ScratchStore, path: &Path) -> io::Result<Self> {
        let (parent, name) = split(path);
        Ok(Self {
            directory: store
                .home
                .find(parent)?
                .filter(Item::is_directory)
                .ok_or(Errno::NOENT)?,
            name: name.to_owned(),
        })
    }

    fn file(&self) -> io::Result<Option<Item>> {
        self.directory.child(&self.name)
    }

    /// Renames the entry, even if a directory that is involved is read-only.
    fn rename(&self, to: &Self, flags: RenameFlags) -> io::Result<()> {
        fn unlocked(directories: &[&Item], work: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
            match directories {
                [] => work(),
                [first, rest @ ..] => as_owner(&first.fd, || unlocked(rest, work)),
            }
        }

        let moved = [self.file()?, to.file()?];
        let mut directories = vec![&self.directory, &to.directory];
        directories.extend(moved.iter().flatten().filter(|file| file.is_directory()));
        let (source, target) = (&self.directory.fd, &to.directory.fd);
        unlocked(&directories, &|| match flags.is_empty() {
            true => rustix::fs::renameat(source, &self.name, target, &to.name),
            false => rustix::fs::renameat_with(source, &self.name, target, &to.name, flags),
        })
    }

    /// Renames the entry, or fails with `EEXIST`.
    fn move_to(&self, to: &Self) -> io::Result<()> {
        match self.rename(to, RenameFlags::NOREPLACE) {
            // NFS supports no flags.
            Err(Errno::INVAL) if to.file()?.is_some() => Err(Errno::EXIST),
            Err(Errno::INVAL) => self.rename(to, RenameFlags::empty()),
            result => result,
        }
    }

    /// Moves a file or an empty directory out of the way.
    fn move_aside(&self, file: &Item, to: &Self) -> io::Result<()> {
        match self.move_to(to) {
            // A lower directory of overlayfs or another user's directory can be removed, but not moved.
            Err(Errno::XDEV | Errno::ACCESS) if file.is_directory() => {
                file.create_like(&to.directory, &to.name)?
                    .set_metadata(&file.metadata()?)?;
                self.directory.remove(&self.name)
            }
            result => result,
        }
    }

    fn link(&self, file: &Item) -> io::Result<()> {
        files::link(&file.fd, &self.directory.fd, &self.name)
    }
}

/// Creates the work directories, and durably writes the new files into their slots.
pub(super) fn stage(store: &ScratchStore, checked: &mut Checked<'_>) -> Result<(), Error> {
    let plan = &mut checked.plan;
    for path in plan.anchors() {
        let anchor = store.home.get(path).at(path)?;
        as_owner(&anchor.fd, || {
            rustix::fs::mkdirat(&anchor.fd, plan.work_name(), Mode::RWXU)
        })
        .at(path)?;
    }

    let mut created = Vec::new();
    for new in &checked.new_files {
        let existing = checked.placed.get(&new.source.stat.stx_ino);
        if create(store, new.source, &new.staged, existing).at(new.path)? {
            checked.placed.insert(new.source.stat.stx_ino, new.staged.clone());
            created.push(new);
        }
    }

    // A directory gets its mode and times after its entries exist.
    for new in created.iter().rev() {
        let file = store.home.get(&new.staged).at(new.path)?;
        file.set_metadata(&new.source.metadata).at(new.path)?;
        files::set_times(&file.fd, &new.source.stat).at(new.path)?;
    }

    for swap in &plan.swaps {
        if let Some(top) = store.home.find(&swap.slot(plan)).at(&swap.path)? {
            let staged = Staged {
                inode: top.stat.stx_ino,
                fingerprint: fingerprint(&top, plan, None).at(&swap.path)?,
            };
            plan.staged.insert(swap.number, staged);
        }
    }

    let work: Vec<_> = plan
        .anchors()
        .iter()
        .map(|path| path.join(plan.work_name()))
        .collect();
    store.sync_home(checked.new_files.iter().map(|new| &new.staged).chain(&work))
}

/// Creates `path` as a hard link to `existing` or else as a copy of `source`. Returns true for a copy.
fn create(
    store: &ScratchStore,
    source: &Source,
    path: &Path,
    existing: Option<&PathBuf>,
) -> io::Result<bool> {
    let place = Place::new(store, path)?;
    if let Some(existing) = existing {
        match place.link(&store.home.get(existing)?) {
            // The file system has no hard links, or the file belongs to another user.
            Err(Errno::PERM | Errno::XDEV | Errno::OPNOTSUPP) => {}
            result => return result.map(|()| false),
        }
    }

    let upper = store.layer.get(&source.stored)?;
    let new = upper.create_like(&place.directory, &place.name)?;
    as_owner(&upper.fd, || upper.copy_data(&new))?;
    Ok(true)
}

/// Hashes the attributes of a prepared tree. While the hash is the same, removing the tree loses nothing.
fn fingerprint(top: &Item, plan: &Plan, writers: Option<&Writers>) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(path) = pending.pop() {
        let file = top.get(&path)?;
        let (now, mut metadata) = (Snapshot::of(&file.stat), file.metadata()?);
        let state = if file.is_directory() {
            metadata.mode |= 0o700;
            serde_json::json!(Initial::of(&metadata))
        } else if plan.linked.contains(&now.id.inode) {
            // Its former name has the same changes, as long as that exists.
            serde_json::json!(now.links)
        } else {
            let is_open = writers.is_some_and(|writers| writers.conflict(&file).is_some());
            serde_json::json!((Initial::of(&metadata), now.size, now.mtime, is_open))
        };
        hasher.update(path.as_os_str().as_bytes());
        hasher.update(format!("\0{} {state}\0", now.id.inode).as_bytes());

        let mut names = file.names()?;
        names.sort();
        pending.extend(names.into_iter().map(|name| path.join(name)));
    }
    Ok(hasher.finalize().to_string())
}

impl Swap {
    pub fn slot(&self, plan: &Plan) -> PathBuf {
        self.anchor.join(plan.work_name()).join(self.number.to_string())
    }

    /// Returns where home's file goes if it cannot be exchanged with the new one.
    fn spare(&self, plan: &Plan) -> PathBuf {
        self.slot(plan).with_extension("old")
    }

    /// Returns whether `file` is what the plan expects to displace.
    fn expects(&self, file: Option<&Item>) -> io::Result<bool> {
        Ok(match (&self.old, file) {
            (Some(old), Some(file)) if old.is_directory() => file.is_directory() && file.names()?.is_empty(),
            (Some(old), Some(file)) => old.is_intact(&Snapshot::of(&file.stat)),
            (old, file) => old.is_none() && file.is_none(),
        })
    }

    pub fn apply(&self, store: &ScratchStore, plan: &Plan) -> Result<(), Error> {
        match self.exchange(store, plan) {
            Err(Errno::EXIST | Errno::NOENT | Errno::NOTEMPTY) => Err(Error::Raced(self.path.clone())),
            result => result.at(&self.path),
        }
    }

    fn exchange(&self, store: &ScratchStore, plan: &Plan) -> io::Result<()> {
        let (home, slot) = (
            Place::new(store, &self.path)?,
            Place::new(store, &self.slot(plan))?,
        );
        let old = home.file()?;
        if !self.expects(old.as_ref())? {
            return Err(Errno::EXIST);
        }

        let Some(old) = old else {
            return slot.move_to(&home);
        };
        if !plan.staged.contains_key(&self.number) {
            return home.move_aside(&old, &slot);
        }

        match slot.rename(&home, RenameFlags::EXCHANGE) {
            Err(Errno::INVAL | Errno::XDEV | Errno::ACCESS) => {}
            result => return result,
        }

        // With a second link to the old file, the name is never missing.
        let spare = Place::new(store, &self.spare(plan))?;
        let is_file = slot.file()?.is_some_and(|new| !new.is_directory());
        if is_file && !plan.linked.contains(&old.stat.stx_ino) && spare.link(&old).is_ok() {
            return slot.rename(&home, RenameFlags::empty());
        }
        home.move_aside(&old, &spare)?;
        slot.move_to(&home)
    }

    /// Returns home's former file, if it is in the work directory.
    fn displaced(&self, store: &ScratchStore, plan: &Plan) -> io::Result<Option<(Place, Item)>> {
        let new = plan.staged.get(&self.number).map(|staged| staged.inode);
        for path in [self.slot(plan), self.spare(plan)] {
            if let Some(place) = optional(Place::new(store, &path))?
                && let Some(file) = place.file()?.filter(|file| Some(file.stat.stx_ino) != new)
            {
                return Ok(Some((place, file)));
            }
        }
        Ok(None)
    }

    /// Checks the displaced file again, now that no process can open it by its name.
    pub fn verify(&self, store: &ScratchStore, plan: &Plan, writers: Option<&Writers>) -> Result<(), Error> {
        let old = self.displaced(store, plan).at(&self.path)?.map(|(_, file)| file);
        let is_open = old.as_ref().and_then(|old| writers?.conflict(old)).is_some();
        match !is_open && self.expects(old.as_ref()).at(&self.path)? {
            true => Ok(()),
            false => Err(Error::Raced(self.path.clone())),
        }
    }

    /// Reverses as much of the swap as was done. If another process has changed the path since, its version
    /// stays, and the former one is added to `saved`. Can be repeated.
    pub fn undo(
        &self,
        store: &ScratchStore,
        plan: &Plan,
        writers: &Writers,
        saved: &mut Vec<FormerVersion>,
    ) -> io::Result<()> {
        let Some(slot) = optional(Place::new(store, &self.slot(plan)))? else {
            return Ok(());
        };

        // Entries follow their directory if that was saved under another name.
        let moved =
            |above: &FormerVersion| Some(above.saved_as.join(self.path.strip_prefix(&above.path).ok()?));
        let path = saved
            .iter()
            .filter(|above| above.path != self.path)
            .find_map(moved);
        let home = optional(Place::new(store, path.as_ref().unwrap_or(&self.path)))?;
        let old = self.displaced(store, plan)?;

        if let (Some(home), Some(staged)) = (&home, plan.staged.get(&self.number))
            && old.is_some() == self.old.is_some()
            && let Some(new) = home.file()?.filter(|file| file.stat.stx_ino == staged.inode)
            && fingerprint(&new, plan, Some(writers))? == staged.fingerprint
        {
            if slot.file()?.is_some() {
                return slot.rename(home, RenameFlags::EXCHANGE);
            }
            home.move_to(&slot)?;
        }

        let saved_as = self.anchor.join(plan.saved_name(self.number));
        if let Some((place, old)) = old {
            match home
                .as_ref()
                .map(|home| home.file().map(|file| (home, file)))
                .transpose()?
            {
                Some((home, None)) => place.move_to(home)?,
                // The file was linked or the directory copied, but it has not left its place.
                Some((_, Some(file))) if self.is_still_there(&file, &old) => {}
                _ => place.move_to(&Place::new(store, &saved_as)?)?,
            }
        }

        if store.home.find(&saved_as)?.is_some() {
            let path = self.path.clone();
            saved.push(FormerVersion { path, saved_as });
        }
        Ok(())
    }

    fn is_still_there(&self, at_home: &Item, displaced: &Item) -> bool {
        let inode = at_home.stat.stx_ino;
        inode == displaced.stat.stx_ino
            || self
                .old
                .is_some_and(|old| old.is_directory() && old.id.inode == inode)
    }
}
