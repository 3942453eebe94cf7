//! Saves the files that a jailed job leaves in its own `/tmp`, `/var/tmp` and `/dev/shm`.
//!
//! Each gets the name that the job chose if a guest could have created that name. Otherwise it stays in a new
//! directory beside it, which no node can see. Processes that outlive the job may still change the source, so
//! it is read through descriptors, and no link is followed.
//!
//! The supervisor saves the files when the first process exits. If others remain, or the supervisor is killed, its standby
//! process saves what has changed when the last one exits.
//!
//! An unreadable file is readable by its owner while it is being copied.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, OsStr};
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use afield_linux::Pid;
use afield_view::{Guard, View};
use blake3::Hasher;
use rustix::fs::{self, CWD, Dir, FileType, MemfdFlags, Mode, OFlags, RenameFlags, SeekFrom};
use rustix::io::Errno;

/// The deepest nesting of directories that is copied.
const DEPTH_MAX: usize = 128;

/// The temporary directories of a jail.
#[derive(Debug)]
pub struct Leftovers {
    view: View,
    directories: Vec<Temporary>,
}

impl Leftovers {
    /// Opens the directories of process `first`, which has entered the jail but not yet executed the job's command.
    pub fn watch(view: &View, first: Pid) -> io::Result<Self> {
        let paths = BTreeSet::from_iter(
            view.restrictions
                .iter()
                .take(1)
                .flat_map(|grant| &grant.temporary),
        );
        let open = |path: &PathBuf| match Temporary::open(first, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => opened.map_err(super::context(path.display())).transpose(),
        };
        Ok(Self {
            view: view.clone(),
            directories: paths.into_iter().filter_map(open).collect::<io::Result<_>>()?,
        })
    }

    pub fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.directories
            .iter()
            .flat_map(|one| [one.directory.as_raw_fd(), one.digests.as_raw_fd()])
    }

    /// Copies the new files to home's directories, and reports those that did not get their names. Returns false if any is lost.
    pub fn save(&self, report: impl Fn(&str)) -> bool {
        let guard = Guard::new(self.view.clone(), |_, _| {});
        let mut is_complete = true;
        for one in &self.directories {
            if let Err(error) = one.save(&guard, &report) {
                report(&format!(
                    "files that the job left in {:?} are lost: {error}; write results to a granted directory",
                    one.path
                ));
                is_complete = false;
            }
        }
        is_complete
    }
}

#[derive(Debug)]
struct Temporary {
    path: PathBuf,
    directory: File,
    /// The mount points and links that the jail started with.
    initial: BTreeSet<CString>,
    /// The digest of each entry that has been saved, also by a process that shares this memfd.
    digests: File,
}

impl Temporary {
    /// Opens `path` in the jail of process `first`. Returns `None` if it is home's own directory.
    fn open(first: Pid, path: &Path) -> io::Result<Option<Self>> {
        let inside = Path::new(&format!("/proc/{first}/root")).join(path.strip_prefix("/").unwrap_or(path));
        let status = inside.metadata()?;
        if !status.is_dir() || status.dev() == path.metadata()?.dev() {
            return Ok(None);
        }

        let directory = File::open(inside)?;
        Ok(Some(Self {
            path: path.to_owned(),
            initial: names(&directory)?,
            directory,
            digests: fs::memfd_create("digests", MemfdFlags::CLOEXEC)?.into(),
        }))
    }

    fn save(&self, guard: &Guard, report: impl Fn(&str)) -> io::Result<()> {
        let new = &names(&self.directory)? - &self.initial;
        if new.is_empty() {
            return Ok(());
        }

        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let store = self
            .path
            .join(format!("afield-saved-{}-{:x}", Pid::current(), time.as_nanos()));
        DirBuilder::new().mode(0o700).create(&store)?;
        let mut digests = Vec::new();
        let copied = self.copy_changed(guard, &new, &store, &mut digests);

        let mut kept = None;
        for name in names(&File::open(&store)?)? {
            let (saved, wanted) = (join(&store, &name), join(&self.path, &name));
            // An empty directory is not worth a message.
            if publish(guard, &saved, &wanted).is_err() && std::fs::remove_dir(&saved).is_err() {
                kept.get_or_insert(wanted);
            }
        }
        match kept {
            Some(path) => report(&format!(
                "a job with a restricted node may not create or replace {path:?}, so its version is in {store:?}"
            )),
            None => std::fs::remove_dir(&store)?,
        }

        // If this process is killed any earlier, the next one starts again.
        (&self.digests).write_all(&digests)?;
        copied
    }

    /// Copies those of `names` that have not been saved as they are now, and adds their digests to `new`. Times would not reveal
    /// stores to a mapping.
    fn copy_changed(
        &self,
        guard: &Guard,
        names: &BTreeSet<CString>,
        store: &Path,
        new: &mut Vec<u8>,
    ) -> io::Result<()> {
        let (mut digests, mut earlier) = (&self.digests, Vec::new());
        digests.rewind()?;
        digests.read_to_end(&mut earlier)?;
        let earlier = BTreeSet::from_iter(earlier.chunks(blake3::OUT_LEN));

        for_each(names, |name| {
            let (to, mut hasher) = (join(store, name), Hasher::new());
            copy(guard, &self.directory, name, &to, DEPTH_MAX, &mut hasher)
                .map_err(super::context(format_args!("{name:?}")))?;

            let digest = *hasher.finalize().as_bytes();
            match to.symlink_metadata() {
                _ if !earlier.contains(&digest[..]) => new.write_all(&digest),
                Ok(copy) if copy.is_dir() => std::fs::remove_dir_all(to),
                Ok(_) => std::fs::remove_file(to),
                // A socket or FIFO has no copy.
                Err(_) => Ok(()),
            }
        })
    }
}

fn join(directory: &Path, name: &CStr) -> PathBuf {
    directory.join(OsStr::from_bytes(name.to_bytes()))
}

fn names(directory: &File) -> io::Result<BTreeSet<CString>> {
    let entries = Dir::read_from(directory)?.map(|entry| Ok(entry?.file_name().to_owned()));
    Ok(&entries.collect::<io::Result<BTreeSet<_>>>()? - &[c".".into(), c"..".into()].into())
}

/// Fails if creating `path` would complete a bare repository. Keep the result until `path` exists.
fn admit(guard: &Guard, path: &Path) -> io::Result<Option<File>> {
    let find =
        |name: &CStr| Ok(fs::lstat(path.with_file_name(OsStr::from_bytes(name.to_bytes()))).map(drop)?);
    Ok(guard.admit_name(path, find).map_err(Errno::from)?)
}

fn publish(guard: &Guard, saved: &Path, wanted: &Path) -> io::Result<()> {
    guard.check_rename(wanted).map_err(Errno::from)?;
    let _lock = admit(guard, wanted)?;
    Ok(fs::renameat_with(
        CWD,
        saved,
        CWD,
        wanted,
        RenameFlags::NOREPLACE,
    )?)
}

/// Processes as many entries as possible, and returns the first error.
fn for_each(names: &BTreeSet<CString>, mut process: impl FnMut(&CStr) -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    for name in names {
        result = result.and(process(name));
    }
    result
}

/// Copies an entry, and adds all that is copied to `hasher`.
fn copy(
    guard: &Guard,
    directory: &File,
    name: &CStr,
    to: &Path,
    depth: usize,
    hasher: &mut Hasher,
) -> io::Result<()> {
    let depth = depth.checked_sub(1).ok_or(Errno::NAMETOOLONG)?;
    // No one else adds names to the store.
    drop(admit(guard, to)?);

    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let entry = match fs::openat(directory, name, flags, Mode::empty()) {
        // A remaining process has removed it.
        Err(Errno::NOENT) => return Ok(()),
        entry => File::from(entry?),
    };
    let status = entry.metadata()?;
    writeln!(hasher, "{depth} {name:?} {} {}", status.mode(), status.len())?;
    match FileType::from_raw_mode(status.mode()) {
        FileType::RegularFile | FileType::Directory => {}
        FileType::Symlink => {
            let target = fs::readlinkat(&entry, "", [])?;
            hasher.update(target.as_bytes());
            return symlink(OsStr::from_bytes(target.as_bytes()), to);
        }
        // Sockets and FIFOs store nothing.
        _ => return Ok(()),
    }

    with_access(&entry, &status, |source| {
        if !status.is_dir() {
            return copy_file(source, &status, to, hasher);
        }
        DirBuilder::new().mode(status.mode() & 0o777 | 0o700).create(to)?;
        for_each(&names(&source)?, |name| {
            copy(guard, &source, name, &join(to, name), depth, hasher)
        })
    })
}

/// Opens `entry` for `read`. If its mode forbids that, as in tests of permissions, the mode is changed meanwhile.
fn with_access(entry: &File, status: &Metadata, read: impl FnOnce(File) -> io::Result<()>) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", entry.as_raw_fd());
    let needed = status.mode() | if status.is_dir() { 0o500 } else { 0o400 };
    // A remaining process may have chosen another mode.
    let change_mode = |from, to| match from != to && entry.metadata()?.mode() == from {
        true => std::fs::set_permissions(&path, Permissions::from_mode(to)),
        false => Ok(()),
    };

    change_mode(status.mode(), needed)?;
    let source = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(&path);
    source.and_then(read).and(change_mode(needed, status.mode()))
}

fn copy_file(source: File, status: &Metadata, to: &Path, hasher: &mut Hasher) -> io::Result<()> {
    // Shared memory objects can be mostly holes.
    let (mut target, mut end) = (File::create_new(to)?, 0);
    while end < status.len() {
        let start = match fs::seek(&source, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            start => start?,
        };
        end = fs::seek(&source, SeekFrom::Hole(start))?.max(start + 1);
        (&source).seek(io::SeekFrom::Start(start))?;
        target.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut (&source).take(end - start), &mut target)?;

        // The source may have changed again.
        target.seek(io::SeekFrom::Start(start))?;
        hasher.update(&start.to_le_bytes()).update_reader(&target)?;
    }
    target.set_len(status.len())?;
    target.set_modified(status.modified()?)?;
    target.set_permissions(Permissions::from_mode(status.mode() & 0o777))
}
