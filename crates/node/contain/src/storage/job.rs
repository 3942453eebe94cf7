//! A job's part of the storage, as its init uses it.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use afield_content_cache::space::Amount;
use afield_content_cache::tree;
use afield_link::contain::Containment;

use super::copies::{CONFINED, KEPT};
use super::{JOBS, PATH, Storage, lock};

/// Asks the content cache to leave room for this much more.
pub(crate) type ShrinkCache<'a> = &'a dyn Fn(Amount) -> io::Result<()>;

/// A job's directory. It is removed some time after this is dropped.
pub(crate) struct JobDirectory {
    storage: Storage,
    path: PathBuf,
    copies: PathBuf,
    _lock: File,
    /// The paths start here, since the job's mounts will hide the storage.
    _root: File,
}

fn copies_of(containment: &Containment) -> PathBuf {
    match containment.confinement {
        Some(digest) => format!("{KEPT}/{CONFINED}{digest:032x}").into(),
        None => KEPT.into(),
    }
}

/// Creates the directory of the copies that a job may read, and returns its path.
pub(crate) fn visible_copies(containment: &Containment) -> io::Result<PathBuf> {
    let path = Path::new(PATH).join(copies_of(containment));
    fs::create_dir_all(&path)?;
    // An empty one expires.
    File::open(&path)?.set_modified(SystemTime::now())?;
    Ok(path)
}

impl JobDirectory {
    pub fn create(containment: &Containment) -> io::Result<Self> {
        if containment.has_secrets {
            return Err(io::Error::other("the job uses --encrypt"));
        }

        let root = File::open(PATH)?;
        let storage = Storage(format!("/proc/self/fd/{}", root.as_raw_fd()).into());
        let (jobs, path) = (storage.0.join(JOBS), storage.new_job_path()?);
        fs::create_dir_all(&jobs)?;

        let _creating = lock(&jobs)?;
        fs::create_dir(&path)?;
        let job = Self {
            _lock: lock(&path)?,
            _root: root,
            copies: storage.0.join(copies_of(containment)),
            storage,
            path,
        };

        fs::create_dir(job.temporary())?;
        fs::set_permissions(job.temporary(), Permissions::from_mode(0o1777))?;
        Ok(job)
    }

    /// The job may lock the directory that it sees, so that is another than ours.
    pub fn temporary(&self) -> PathBuf {
        self.path.join("tmp")
    }

    /// Makes the copy `name` of `entries` in the directory `source`. The rest of `TMPDIR` may be removed.
    pub fn keep(
        &self,
        source: &Path,
        entries: &[OsString],
        name: &str,
        shrink: ShrinkCache,
    ) -> io::Result<()> {
        let draft = self.path.join(name);
        let kept = self.collect(source, entries, &draft, shrink).and_then(|()| {
            let size = tree::measure(&draft)?;
            self.admit(size, Amount::ZERO, shrink)?;
            fs::create_dir_all(&self.copies)?;
            self.storage.publish(&draft, &self.copies.join(name), size)
        });

        // The next job should find the space free.
        kept.and(tree::remove(&draft).map(drop))
    }

    fn collect(
        &self,
        source: &Path,
        entries: &[OsString],
        draft: &Path,
        shrink: ShrinkCache,
    ) -> io::Result<()> {
        fs::create_dir(draft)?;
        if fs::metadata(source)?.dev() == fs::metadata(draft)?.dev() {
            // Only this mount shows both directories.
            return entries
                .iter()
                .try_for_each(|entry| fs::rename(self.temporary().join(entry), draft.join(entry)));
        }

        let mut size = Amount::ZERO;
        for entry in entries {
            size = size.plus(tree::measure(&source.join(entry))?);
        }
        self.admit(size, size, shrink)?;
        copy_entries(source, entries, draft)
    }

    fn admit(&self, size: Amount, unwritten: Amount, shrink: ShrinkCache) -> io::Result<()> {
        self.storage.admit(size, unwritten, || {
            tree::remove(&self.temporary())?;
            shrink(unwritten)
        })
    }
}

/// Sockets and FIFOs hold no data, and are omitted.
pub(crate) fn copy_entries(source: &Path, entries: &[OsString], target: &Path) -> io::Result<()> {
    let mut paths = Vec::from_iter(entries.iter().map(PathBuf::from));
    let mut copies = Vec::new();
    while let Some(path) = paths.pop() {
        let (from, to) = (source.join(&path), target.join(&path));
        let status = fs::symlink_metadata(&from)?;
        if status.is_dir() {
            fs::create_dir(&to)?;
            fs::set_permissions(&to, status.permissions())?;
            for entry in fs::read_dir(from)? {
                paths.push(path.join(entry?.file_name()));
            }
        } else if status.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(from)?, &to)?;
        } else if status.is_file() {
            fs::copy(from, &to)?;
        } else {
            continue;
        }
        copies.push((to, status.modified()?));
    }

    // Filling a directory changes its time.
    let set_time = |(path, time)| fs::set_times_nofollow(path, fs::FileTimes::new().set_modified(time));
    copies.into_iter().try_for_each(set_time)
}
