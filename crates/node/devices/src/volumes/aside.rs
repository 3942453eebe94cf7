//! Sets a volume's files aside after a clean at home, and deletes them later.
//!
//! The entries are moved one by one, since sandboxes have mounted `data` itself. Jobs that are running then see what a clean
//! would have shown them at home.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_link::resources::{Project, SET_ASIDE, Volume};

use super::{DATA, VolumeError, Volumes, at, describe_folder, is_locked, open_below, projects, walk};
use crate::loan::RETRY_INTERVAL;

/// Is locked while the files are moved or deleted, and names the clean that they belong to.
const LOCK: &str = "aside.lock";

/// Another session may be deleting a large build.
const LOCK_TIME_MAX: Duration = Duration::from_mins(5);

impl Volumes {
    pub(super) fn set_aside(
        &self,
        target: &Path,
        former: Project,
        project: Project,
    ) -> Result<(), VolumeError> {
        let (folder, _locks) = self.lock_aside(target)?;
        // Another job has got here first, and may be building already.
        if projects::read(&folder)? != Some(former) {
            return Ok(());
        }

        // After an interruption, what has been moved so far belongs with the rest.
        let (lock, clean) = (folder.join(LOCK), projects::text_of(project));
        if fs::read(&lock).map_err(at(&lock))? != clean.as_bytes() {
            delete(&folder)?;
            fs::write(&lock, clean).map_err(at(&lock))?;
        }

        let (data, aside) = (folder.join(DATA), folder.join(SET_ASIDE));
        fs::create_dir_all(&aside).map_err(at(&aside))?;
        let names: io::Result<Vec<_>> =
            fs::read_dir(&data).and_then(|entries| entries.map(|it| Ok(it?.file_name())).collect());
        for name in names.map_err(at(&data))? {
            move_entry(&folder, name.as_ref()).map_err(at(&data.join(name)))?;
        }
        projects::write(&folder, project).map_err(at(&folder))
    }

    pub(super) fn delete_aside(&self, target: &Path) -> Result<(), VolumeError> {
        let (folder, _locks) = self.lock_aside(target)?;
        delete(&folder)
    }

    /// Returns a volume's folder, and the locks that keep it from being removed or set aside.
    fn lock_aside(&self, target: &Path) -> Result<(PathBuf, [File; 2]), VolumeError> {
        let (folder, (_, record)) = (self.folder(target), self.hold(target)?);
        let path = folder.join(LOCK);
        let lock = File::options().append(true).create(true).open(&path);
        let (lock, deadline) = (lock.map_err(at(&path))?, Instant::now() + LOCK_TIME_MAX);
        while !is_locked(lock.try_lock()).map_err(at(&path))? {
            if Instant::now() >= deadline {
                return Err(VolumeError::Cleaning);
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok((folder, [record, lock]))
    }
}

fn move_entry(folder: &Path, name: &Path) -> io::Result<()> {
    let entry = Path::new(DATA).join(name);
    let rename = || fs::rename(folder.join(&entry), folder.join(SET_ASIDE).join(name));
    match rename() {
        // A job has removed it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        // Only a writable directory can get another parent.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let directory = open_below(folder, &entry).map_err(|_| error)?;
            let link = format!("/proc/thread-self/fd/{}", directory.as_raw_fd());
            fs::set_permissions(link, fs::Permissions::from_mode(0o700))?;
            rename()
        }
        moved => moved,
    }
}

/// Adds the size of what has been set aside to a volume's description.
pub(super) fn measure(folder: &Path, volume: &mut Volume) {
    if folder.join(SET_ASIDE).exists() {
        let size = walk_aside(folder, false);
        volume.aside_bytes = Some(size.bytes);
        volume.problem = volume.problem.take().or(size.problem);
    }
}

fn walk_aside(folder: &Path, unlocks: bool) -> Volume {
    let mut size = describe_folder(folder, Default::default());
    walk(folder, SET_ASIDE, &mut size, unlocks);
    size
}

fn delete(folder: &Path) -> Result<(), VolumeError> {
    let aside = folder.join(SET_ASIDE);
    if !aside.exists() {
        return Ok(());
    }
    // The removal itself reports what is still in its way.
    walk_aside(folder, true);
    fs::remove_dir_all(&aside).map_err(at(&aside))
}

/// Leaves nothing of this module's in the folder of a volume that is being removed.
pub(super) fn remove(folder: &Path) -> Result<(), VolumeError> {
    delete(folder)?;
    match fs::remove_file(folder.join(LOCK)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(at(folder)(error)),
        _ => Ok(()),
    }
}

/// Gives what the volume in `old` has set aside to the one that has taken its place.
pub(super) fn hand_over(old: &Path, new: &Path) -> Result<(), VolumeError> {
    if old.join(SET_ASIDE).exists() {
        remove(new)?;
        fs::rename(old.join(SET_ASIDE), new.join(SET_ASIDE)).map_err(at(old))?;
    }
    remove(old)
}
