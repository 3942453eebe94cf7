//! Modifies a file at home in place, where replacing it would break hard links or change its owner, or where
//! only its attributes change. The former data is first copied into the store.
//!
//! Other processes wait meanwhile, because of a lease. `--keep` needs `--force` if it cannot get one: for a file that
//! stays open for ten seconds, for another user's file, and on most network file systems.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_linux::lease;
use rustix::fs::{Mode, OFlags};
use rustix::io::{self, Errno};
use serde::{Deserialize, Serialize};

use super::FormerVersion;
use super::plan::Plan;
use crate::files::{self, Item, Metadata, as_owner};
use crate::journal::{Snapshot, StoredPath, Time, stored_path, time};
use crate::writers::Writers;
use crate::{At, Error, ScratchStore};

/// The agent keeps a file open for some seconds after a guest has read it.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(10);
const LEASE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Update {
    pub number: usize,
    /// The file's path before the swaps.
    #[serde(with = "stored_path")]
    pub original: PathBuf,
    /// The file's path after the swaps, which may be in a work directory.
    #[serde(with = "stored_path")]
    pub path: PathBuf,
    pub old: Snapshot,
    pub old_metadata: Metadata,
    pub metadata: Metadata,
    pub atime: Time,
    pub mtime: Time,
    /// The file in the store's `layer` with the new data, if the data changes.
    pub data: Option<StoredPath>,
}

impl Update {
    /// Returns the name of the backup, which records whether the rewrite has begun.
    fn backup_name(&self, has_begun: bool) -> OsString {
        format!("keep.{}.{}", self.number, if has_begun { "undo" } else { "copy" }).into()
    }

    fn mark(&self, store: &ScratchStore, has_begun: bool) -> io::Result<()> {
        let layer = &store.layer.fd;
        rustix::fs::renameat(
            layer,
            self.backup_name(!has_begun),
            layer,
            self.backup_name(has_begun),
        )?;
        store.layer.sync()
    }

    pub fn back_up(&self, store: &ScratchStore) -> io::Result<()> {
        if self.data.is_none() {
            return Ok(());
        }
        let home = store.home.get(&self.original)?;
        let backup = home.create_like(&store.layer, &self.backup_name(false))?;
        as_owner(&home.fd, || home.copy_data(&backup))?;
        backup.sync()
    }

    pub fn remove_backup(&self, store: &ScratchStore) -> io::Result<()> {
        store.layer.remove(&self.backup_name(false))?;
        store.layer.remove(&self.backup_name(true))
    }

    /// Finds the file in its place, or where a swap has put it.
    fn find(&self, store: &ScratchStore) -> io::Result<Option<Item>> {
        for path in [&self.original, &self.path, &self.path.with_extension("old")] {
            if let Some(file) = store
                .home
                .find(path)?
                .filter(|file| file.stat.stx_ino == self.old.id.inode)
            {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// With `writers`, fails if another process has changed the file or could do so meanwhile.
    pub fn apply(&self, store: &ScratchStore, writers: Option<&Writers>) -> Result<(), Error> {
        let path = &self.original;
        let raced = || Error::Raced(path.clone());
        let home = self.find(store).at(path)?.ok_or_else(raced)?;
        if writers.is_some_and(|writers| writers.conflict(&home).is_some()) {
            return Err(raced());
        }

        let open = |_| as_owner(&home.fd, || files::reopen(&home.fd, OFlags::WRONLY));
        let file = self.data.as_ref().map(open).transpose().at(path)?.map(File::from);
        // The wait for the lease may end because a reader has replaced one of the file's names.
        let changed = || {
            files::stat(&home.fd)
                .map(|stat| (time(stat.stx_ctime), stat.stx_nlink))
                .at(path)
        };
        let before = changed()?;
        let wait = writers.map_or(Duration::ZERO, |_| LEASE_WAIT_MAX);
        if let (Some(Err(why)), Some(_)) = (file.as_ref().map(|file| exclude_users(file, wait)), writers) {
            return Err(Error::Unguarded(path.clone(), why));
        }
        if changed()? != before
            || !self
                .old
                .is_intact(&Snapshot::of(&files::stat(&home.fd).at(path)?))
        {
            return Err(raced());
        }

        self.write(store, &home, file.as_ref()).at(path)?;
        match writers.and(file).map(|file| lease::release(file.as_fd())) {
            Some(Err(_)) => Err(Error::Overtaken(path.clone())),
            _ => Ok(()),
        }
    }

    fn write(&self, store: &ScratchStore, home: &Item, file: Option<&File>) -> io::Result<()> {
        if let (Some(StoredPath(data)), Some(file)) = (&self.data, file) {
            let upper = store.layer.get(data)?;
            self.mark(store, true)?;
            as_owner(&upper.fd, || upper.copy_into(file))?;
        }
        home.set_metadata(&self.metadata)?;
        self.set_mtime(home, self.mtime)
    }

    fn set_mtime(&self, home: &Item, mtime: Time) -> io::Result<()> {
        if home.is_directory() {
            return Ok(());
        }
        let mut stat = home.stat;
        (stat.stx_atime.tv_sec, stat.stx_atime.tv_nsec) = self.atime;
        (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec) = mtime;
        match files::set_times(&home.fd, &stat) {
            // Write permission on another user's file does not allow setting its times.
            Err(Errno::PERM) => Ok(()),
            result => result,
        }
    }

    /// Restores what the update has changed, except what another process has changed since. Can be repeated.
    pub fn undo(&self, store: &ScratchStore, plan: &Plan) -> io::Result<Option<FormerVersion>> {
        let home = self.find(store)?;
        let backup = store.layer.child(&self.backup_name(true))?;
        if let (Some(backup), Some(StoredPath(data))) = (&backup, &self.data) {
            let upper = store.layer.get(data)?;
            match &home {
                Some(home) if backup.has_same_data(home) => {}
                // A rewrite empties the file and then writes it from the start.
                Some(home) if upper.starts_with(home) || backup.starts_with(home) => {
                    backup.copy_data(home)?
                }
                _ => return self.save(store, plan).map(Some),
            }
        }
        let Some(home) = home else { return Ok(None) };

        if self.explains(&home.metadata()?) {
            home.set_metadata(&self.old_metadata)?;
        }
        if backup.is_some() || self.data.is_none() && time(home.stat.stx_mtime) == self.mtime {
            self.set_mtime(&home, self.old.mtime)?;
        }

        if backup.is_some() {
            home.sync()?;
            store.accept(&self.old, Snapshot::of(&files::stat(&home.fd)?))?;
            self.mark(store, false)?;
        }
        Ok(None)
    }

    /// Returns whether a partial or complete update can have produced the attributes `now`.
    fn explains(&self, now: &Metadata) -> bool {
        let either = |test: &dyn Fn(&Metadata) -> bool| test(&self.old_metadata) || test(&self.metadata);
        // A write clears the set-ID bits, and `as_owner` adds permissions.
        let bits = |mode: u16| Mode::from_raw_mode(mode.into()) - Mode::SUID - Mode::SGID;
        either(&|known| [bits(known.mode), bits(known.mode) | Mode::RWXU].contains(&bits(now.mode)))
            && either(&|known| known.uid == now.uid)
            && either(&|known| known.gid == now.gid)
            && now
                .xattrs
                .iter()
                .all(|(name, value)| either(&|known| known.xattrs.get(name) == Some(value)))
    }

    /// Moves the backup to where emptying the store does not delete it.
    fn save(&self, store: &ScratchStore, plan: &Plan) -> io::Result<FormerVersion> {
        let saved_as = store.path.join(plan.saved_name(self.number));
        rustix::fs::renameat(
            &store.layer.fd,
            self.backup_name(true),
            rustix::fs::CWD,
            &saved_as,
        )?;
        let path = self.original.clone();
        Ok(FormerVersion { path, saved_as })
    }

    /// Records that the completed update is no conflict for the changes that remain in the store.
    pub fn accept(&self, store: &ScratchStore) -> io::Result<()> {
        match self.find(store)?.map(|home| Snapshot::of(&home.stat)) {
            Some(now) if now.mtime == self.mtime && !now.is_directory() => store.accept(&self.old, now),
            _ => Ok(()),
        }
    }
}

/// Takes a lease within `time`, which makes other processes wait for the rewrite. Otherwise returns the reason.
fn exclude_users(file: &File, time: Duration) -> Result<(), &'static str> {
    let deadline = Instant::now() + time;
    loop {
        match lease::exclude_users(file.as_fd()).map_err(|error| Errno::from_io_error(&error)) {
            Ok(()) => return Ok(()),
            Err(Some(Errno::AGAIN)) if Instant::now() < deadline => std::thread::sleep(LEASE_INTERVAL),
            Err(Some(Errno::AGAIN)) => return Err("it is open, or on a network file system"),
            Err(Some(Errno::ACCESS)) => return Err("it belongs to another user"),
            Err(_) => return Err("Linux grants no lease on it"),
        }
    }
}
