//! Gives a job its own `/tmp`: `--private-tmp`.
//!
//! This layer redirects `/tmp` to a new directory at home, which is emptied when the job ends, and removed with its last
//! session. Names, attributes, locks and sockets are stored at home, so they work across nodes as usual.
//! File data may stay on the node, because the files are marked as private to the job.
//!
//! If the agent is killed, the directory remains until the user's next job with this layer.

use std::borrow::Cow;
use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::chain::{
    Attribute, Chain, Entry, EntryIntent, File, Handle, Intent, Layer, Level, Listed, Next, Object, Result,
    host_file,
};
use afield_linux::own_files;
use afield_sync::Mutex;
use afield_view::{PrivateTmp, View};
use rustix::fs::{self, FileType, FlockOperation, Mode, OFlags, RenameFlags, Statx};
use rustix::io::Errno;

/// The jobs' private `/tmp` directories that the agent has yet to remove. Each entry holds the path of the
/// parent directory, and the private directory itself.
static STORES: Mutex<Vec<(PathBuf, File)>> = Mutex::new(Vec::new());

const ROOT_MODE: u32 = 0o1777;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Removes the private `/tmp` directories of all jobs. The agent must call this before exiting, because the
/// destructors that normally remove them may not run.
pub fn remove_private_files() {
    remove_stores(|_| true);
}

/// Removes the files of a job that has ended. Fails unless its `/tmp` is then as good as new.
pub fn empty_private_tmp(settings: &PrivateTmp) -> io::Result<()> {
    let stores = STORES.lock();
    let (store, root) = stores
        .iter()
        .find(|(store, _)| *store == settings.store)
        .ok_or(Errno::NOENT)?;
    let path = store.join("tmp");

    let remove_entries = || {
        std::fs::read_dir(&path)?.try_for_each(|entry| {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => std::fs::remove_dir_all(entry.path()),
                false => std::fs::remove_file(entry.path()),
            }
        })
    };
    // The job cannot reach the store itself, which thus shows what a new directory has.
    let traits = |path: &Path| {
        let names = fs::llistxattr(path, &mut [0u8; 0][..]);
        fs::lstat(path).map(|status| (status.st_uid, status.st_gid, names))
    };
    if traits(&path)? != traits(store)?
        || fs::lstat(&path)?.st_mode != FileType::Directory.as_raw_mode() | ROOT_MODE
    {
        return Err(io::Error::other("the job has changed the attributes of /tmp"));
    }

    remove_entries().or_else(|_| {
        make_removable(root);
        fs::chmod(&path, Mode::from_raw_mode(ROOT_MODE))?;
        remove_entries()
    })
}

pub(crate) fn register(chain: &mut Chain, view: &View) -> io::Result<()> {
    if let Some(settings) = &view.private_tmp {
        let named = |errno| {
            io::Error::other(format!(
                "--private-tmp: cannot create {}: {errno}",
                settings.store.display()
            ))
        };
        chain.register(Level::Redirect, Arc::new(Redirect::new(settings).map_err(named)?));
    }
    Ok(())
}

/// A file in the job's private `/tmp`, or that directory itself.
#[derive(Debug)]
struct Private {
    stored: File,
    /// Home's real `/tmp`, which the job's private `/tmp` hides. Set only for the private `/tmp` directory
    /// itself, not for the files in it.
    covered: Option<File>,
}

impl AsFd for Private {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stored.as_fd()
    }
}

impl Object for Private {
    fn is_private(&self) -> bool {
        true
    }
}

/// Marks `stored` as belonging to the job's private `/tmp` if its parent `directory` does. Otherwise returns
/// `stored` unchanged.
fn inherit(directory: &File, stored: File) -> File {
    match directory.is_private() {
        true => Arc::new(Private {
            stored,
            covered: None,
        }),
        false => stored,
    }
}

/// Refuses to link or rename a file between the job's private `/tmp` and other directories, because a private
/// file's data may exist only on the node.
fn same_side(one: &File, other: &File) -> Result<()> {
    match one.is_private() == other.is_private() {
        true => Ok(()),
        false => Err(Errno::XDEV),
    }
}

#[derive(Debug)]
struct Redirect {
    settings: PrivateTmp,
    /// The directory that the job sees as `/tmp`. Like `/tmp`, it is world-writable, but other users cannot
    /// access its parent directory.
    root: File,
    root_path: PathBuf,
    /// An `flock` on the directory that contains the job's private `/tmp`. It keeps other afield daemons from
    /// removing that directory as abandoned.
    _lock: OwnedFd,
}

impl Redirect {
    fn new(settings: &PrivateTmp) -> Result<Self> {
        let root_path = settings.store.join("tmp");
        remove_abandoned(&settings.directory);
        fs::mkdir(&settings.store, Mode::RWXU)?;
        let lock = fs::open(&settings.store, DIRECTORY, Mode::empty())?;
        fs::flock(&lock, FlockOperation::LockExclusive)?;
        fs::mkdir(&root_path, Mode::RWXU)?;
        fs::chmod(&root_path, Mode::from_raw_mode(ROOT_MODE))?;
        let root = host_file(fs::open(
            &root_path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        STORES.lock().push((settings.store.clone(), root.clone()));
        Ok(Self {
            settings: settings.clone(),
            root,
            root_path,
            _lock: lock,
        })
    }

    fn is_mount_point(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<bool> {
        let directory = &self.settings.directory;
        Ok(
            directory.file_name() == Some(OsStr::from_bytes(entry.name.to_bytes()))
                && !entry.directory.is_private()
                && next.entry_path(entry)? == *directory,
        )
    }

    /// Redirects an entry of the job's private `/tmp` to home's real `/tmp`. Returns `None` unless the job's
    /// settings list the entry's name as shared.
    fn shared<'a>(&self, entry: &'a Entry<'_>) -> Option<Entry<'a>> {
        let covered = entry.directory.downcast::<Private>()?.covered.as_ref()?;
        let is_shared = self
            .settings
            .shared
            .contains(OsStr::from_bytes(entry.name.to_bytes()));
        is_shared.then(|| Entry::new(covered, &entry.name))
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        remove_stores(|store| store == self.settings.store);
    }
}

fn remove_stores(select: impl Fn(&Path) -> bool) {
    // Holding the lock keeps the process from exiting while another thread is still removing files.
    let mut stores = STORES.lock();
    for (store, root) in stores.extract_if(.., |(store, _)| select(store)) {
        remove_store(&store, &root);
    }
}

/// Removes the private `/tmp` directories that this user's afield daemons left in `directory` when they were
/// killed.
fn remove_abandoned(directory: &Path) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        // A store is locked before it gets its entry `tmp`.
        if own_files::has_hex_name(&entry.path(), PrivateTmp::STORE_PREFIX, 16)
            && let Ok(store) = fs::open(entry.path(), DIRECTORY, Mode::empty())
            && fs::fstat(&store).is_ok_and(|status| status.st_uid == rustix::process::geteuid().as_raw())
            && let Ok(root) = fs::openat(&store, "tmp", DIRECTORY | OFlags::PATH, Mode::empty())
            && fs::flock(&store, FlockOperation::NonBlockingLockExclusive).is_ok()
        {
            remove_store(&entry.path(), &host_file(root));
        }
    }
}

fn remove_store(store: &Path, root: &File) {
    let removed = std::fs::remove_dir_all(store).or_else(|_| {
        make_removable(root);
        std::fs::remove_dir_all(store)
    });
    if let Err(error) = removed {
        tracing::warn!("cannot remove {}: {error}", store.display());
    }
}

/// Gives the owner full access to all directories of a tree, as far as possible.
fn make_removable(root: &File) {
    let (host, mut pending) = (Next::HOST, vec![root.clone()]);
    while let Some(directory) = pending.pop() {
        let _ = host.set_attribute(&directory, Attribute::Mode(Mode::RWXU));
        for entry in host.entries(&directory).unwrap_or_default() {
            if entry.kind == FileType::Directory && !matches!(entry.name.to_bytes(), b"." | b"..") {
                pending.extend(host.lookup(&Entry::new(&directory, &entry.name)));
            }
        }
    }
}

impl Layer for Redirect {
    fn lower<'a>(&self, _: Next<'_>, file: &'a File, _: Intent) -> Result<Cow<'a, File>> {
        Ok(Cow::Borrowed(
            file.downcast::<Private>().map_or(file, |private| &private.stored),
        ))
    }

    fn lower_entry<'a>(
        &self,
        next: Next<'_>,
        entry: &'a Entry<'_>,
        intent: EntryIntent,
    ) -> Result<Entry<'a>> {
        match (self.shared(entry), intent) {
            (Some(shared), EntryIntent::Find) => Ok(shared),
            (None, _) if !self.is_mount_point(next, entry)? => Ok(Entry {
                directory: self.lower(next, &entry.directory, Intent::Inspect)?,
                name: Cow::Borrowed(&entry.name),
                spare: None,
            }),
            (_, EntryIntent::Add) => Err(Errno::EXIST),
            _ => Err(Errno::BUSY),
        }
    }

    fn path(&self, next: Next<'_>, file: &File) -> Result<PathBuf> {
        let Some(private) = file.downcast::<Private>() else {
            return next.path(file);
        };
        let stored = next.path(&private.stored)?;
        let below = stored.strip_prefix(&self.root_path).map_err(|_| Errno::STALE)?;
        Ok(self.settings.directory.iter().chain(below).collect())
    }

    fn lookup(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<File> {
        if self.is_mount_point(next, entry)? {
            return Ok(Arc::new(Private {
                stored: self.root.clone(),
                covered: Some(next.lookup(entry)?),
            }));
        }
        if let Some(shared) = self.shared(entry) {
            return next.lookup(&shared);
        }
        let stored = next.lookup(&self.lower_entry(next, entry, EntryIntent::Find)?)?;
        Ok(inherit(&entry.directory, stored))
    }

    fn stat(&self, next: Next<'_>, file: &File) -> Result<Statx> {
        match file.downcast::<Private>() {
            Some(private) => next.stat(&private.stored).map(without_holes),
            None => next.stat(file),
        }
    }

    fn stat_entry(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        match entry.directory.is_private() || self.is_mount_point(next, entry)? {
            true => self.stat(next, &self.lookup(next, entry)?),
            false => next.stat_entry(entry),
        }
    }

    fn list(&self, next: Next<'_>, directory: &File) -> Result<Option<Vec<Listed>>> {
        let Some(Private {
            stored,
            covered: Some(covered),
        }) = directory.downcast()
        else {
            return next.list(&*self.lower(next, directory, Intent::Read)?);
        };
        let mut entries = next.entries(stored)?;
        entries.extend(self.settings.shared.iter().filter_map(|name| {
            let name = CString::new(name.as_bytes()).ok()?;
            let stat = next.stat_entry(&Entry::new(covered, &name)).ok()?;
            Some(Listed {
                name,
                inode: stat.stx_ino,
                kind: FileType::from_raw_mode(stat.stx_mode.into()),
            })
        }));
        Ok(Some(entries))
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (stored, handle) = next.create(&self.lower_entry(next, entry, EntryIntent::Add)?, flags, mode)?;
        Ok((inherit(&entry.directory, stored), handle))
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (stored, handle) =
            next.create_unnamed(&*self.lower(next, directory, Intent::Change)?, flags, mode)?;
        Ok((inherit(directory, stored), handle))
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        same_side(file, &entry.directory)?;
        next.link(
            &*self.lower(next, file, Intent::Change)?,
            &self.lower_entry(next, entry, EntryIntent::Add)?,
        )
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        same_side(&from.directory, &to.directory)?;
        let from = self.lower_entry(next, from, EntryIntent::Remove)?;
        next.rename(&from, &self.lower_entry(next, to, EntryIntent::Replace)?, flags)
    }
}

/// Raises the block count in `stat` so that the file does not look sparse. A file whose data is stored only
/// on the node has no blocks at home, so `tar --sparse` would treat it as all zeros.
fn without_holes(mut stat: Statx) -> Statx {
    stat.stx_blocks = stat.stx_blocks.max(stat.stx_size.div_ceil(512));
    stat
}
