//! Saves the files that a job has changed after a request that the node had answered has failed, or has collided with another process.
//!
//! The node has reported those changes as successful, but home executes none of them, since they may depend on the failed request.
//! They are applied to copies in the [store](BackupStore) instead, which so get the contents and names that the job has left.
//!
//! A copy starts from home's file. If another process has changed that, the job's version is gone, and the copy has only the job's
//! later writes: it is named `N-NAME.from-0` unless they cover the file. So is one whose original is too large, but the node then keeps
//! its writes too. A directory or such a file that is only renamed is listed in the index with the path that it still has.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use afield_abi::fuse::{
    CreateRequest, LinkRequest, MakeDirectoryRequest, Opcode, Rename2Request, RenameRequest, RequestHeader,
    SetAttributesRequest, WriteRequest, set_flag, write_flag,
};
use afield_file_service::files::{FileService, Tree};
use afield_link::deferred::{Subjects, assigned_id, is_deferred};
use afield_link::write_ranges;
use zerocopy::FromBytes;

use crate::files::{BackupStore, moved};

/// Maximum number of written bytes that are saved. It covers a full spool and what was in flight.
const BYTES_MAX: u64 = afield_link::outage::SPOOL_BYTES_MAX as u64 + (64 << 20);

/// Maximum number of bytes that are copied from home's files. The session's other jobs wait meanwhile.
const ORIGINAL_BYTES_MAX: u64 = 512 << 20;

/// Maximum number of files, directories, links and waiting writes that are followed.
const RECORDS_MAX: usize = 1 << 14;

/// The index is rewritten at once up to this many files. A longer one may list copies that have been renamed or removed.
const EXACT_INDEX_MAX: usize = 256;

/// The copy of one file.
#[derive(Debug)]
struct SavedFile {
    place: PathBuf,
    /// The paths that the job has left it with. The first one names the copy.
    paths: Vec<PathBuf>,
    /// The bytes that may lack the original's contents. An unknown size counts as the largest.
    missing: std::ops::Range<u64>,
    /// Whether the node keeps the writes too.
    is_kept: bool,
}

impl SavedFile {
    fn open(&self) -> io::Result<File> {
        File::options().write(true).open(&self.place)
    }
}

/// The saved files of one job.
#[derive(Debug)]
pub struct Salvage {
    store: BackupStore,
    /// By inode ID.
    files: BTreeMap<u64, SavedFile>,
    /// The inodes that have lost their last name. The job may still have them open.
    removed: HashSet<u64>,
    /// The paths of the directories that home has not made, by inode ID.
    directories: HashMap<u64, PathBuf>,
    /// The renames of what is not copied, in order.
    moves: Vec<(PathBuf, PathBuf)>,
    /// The [sizes](crate::fence::Fence::own_sizes) of the job's open files at the failure.
    sizes: HashMap<u64, u64>,
    /// The inode of the request that has failed.
    contested: Option<u64>,
    /// The IDs of the saved writes that have waited for home. One that the node answers after all arrives a second time.
    waited: HashSet<u64>,
    /// The number of changes to names since the index was rewritten.
    stale_count: usize,
    link_count: usize,
    written_bytes: u64,
    copied_bytes: u64,
}

/// Returns the names that follow the record `T` in the body of a request.
fn names<T>(body: &[u8]) -> impl Iterator<Item = &OsStr> {
    let rest = body.get(size_of::<T>()..).unwrap_or_default();
    rest.split(|byte| *byte == 0).map(OsStr::from_bytes)
}

fn record<T: FromBytes>(body: &[u8]) -> io::Result<T> {
    let (record, _) = T::read_from_prefix(body).map_err(|_| ErrorKind::InvalidData)?;
    Ok(record)
}

/// Opens home's version of a regular file.
fn open_original(tree: &Tree, inode: u64) -> io::Result<File> {
    let file = File::from(tree.path_descriptor(inode)?);
    match file.metadata()?.is_file() {
        true => File::open(format!("/proc/thread-self/fd/{}", file.as_raw_fd())),
        false => Err(ErrorKind::InvalidInput.into()),
    }
}

impl Salvage {
    /// Makes a directory in the store at `root`. `sizes` are the [job's own](crate::fence::Fence::own_sizes).
    ///
    /// # Errors
    /// Fails if that cannot be created. If the `node_keeps` what is not saved here, also fails if the disk may fill up,
    /// which would leave each side with a part of a file.
    pub fn new(root: PathBuf, sizes: HashMap<u64, u64>, node_keeps: bool) -> io::Result<Self> {
        let space = root.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
        let free_bytes = space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize));
        if node_keeps && free_bytes < BYTES_MAX + ORIGINAL_BYTES_MAX {
            return Err(ErrorKind::StorageFull.into());
        }

        let mut store = BackupStore::new(root);
        store.open()?;
        Ok(Self {
            store,
            files: BTreeMap::new(),
            removed: HashSet::new(),
            directories: HashMap::new(),
            moves: Vec::new(),
            sizes,
            contested: None,
            waited: HashSet::new(),
            stale_count: 0,
            link_count: 0,
            written_bytes: 0,
            copied_bytes: 0,
        })
    }

    /// Returns that directory.
    pub fn directory(&self) -> Option<&Path> {
        self.store.directory()
    }

    /// Returns whether it has a copy of `inode`.
    pub fn has(&self, inode: u64) -> bool {
        self.files.contains_key(&inode)
    }

    /// Takes a FUSE request that home has not executed, and that `is_cause` of the job's end or follows that. Returns whether the
    /// node may forget it.
    ///
    /// # Errors
    /// Fails if its change cannot be saved.
    pub fn add(&mut self, files: &FileService, request: &[u8], is_cause: bool) -> io::Result<bool> {
        let Some((header, opcode, first)) = crate::fence::parse(request) else {
            return Ok(true);
        };
        let (body, inode) = (&request[size_of::<RequestHeader>()..], header.inode);
        self.contested = self.contested.or(is_cause.then_some(inode));
        self.check_room()?;

        let mut subject = inode;
        match opcode {
            Opcode::Write => self.write(files, &header, body)?,
            Opcode::SetAttributes => {
                let set: SetAttributesRequest = record(body)?;
                let is_answered = is_deferred(&header) || set.valid & set_flag::BEHIND != 0;
                if is_answered && set.valid & set_flag::SIZE != 0 {
                    self.resize(files, inode, set.size)?;
                }
            }
            Opcode::Rename | Opcode::Rename2 if is_deferred(&header) || is_cause => {
                subject = self.rename(files, &header, first, body)?;
            }

            // The job has not seen any other request succeed that has waited for home.
            _ if !is_deferred(&header) => {}
            Opcode::Open if first as i32 & libc::O_TRUNC != 0 => self.resize(files, inode, 0)?,
            Opcode::Create => {
                let path = self.entry(&files.tree, inode, names::<CreateRequest>(body).next());
                subject = assigned_id(&header);
                self.insert(subject, path, 0)?;
            }
            Opcode::MakeDirectory => {
                let path = self.entry(&files.tree, inode, names::<MakeDirectoryRequest>(body).next());
                self.directories.insert(assigned_id(&header), path);
            }
            Opcode::Link => {
                let path = self.entry(&files.tree, inode, names::<LinkRequest>(body).next());
                if let Some(file) = self.files.get_mut(&first) {
                    file.paths.push(path);
                    self.link_count += 1;
                    self.update_index()?;
                }
            }
            Opcode::Unlink => {
                let path = self.entry(&files.tree, inode, names::<()>(body).next());
                self.unlink(Subjects::of(&header, body).unwrap_or_default(), &path)?;
            }
            _ => {}
        }
        Ok(self.files.get(&subject).is_none_or(|file| !file.is_kept))
    }

    fn check_room(&self) -> io::Result<()> {
        let count = self.files.len() + self.removed.len() + self.directories.len() + self.moves.len();
        match self.written_bytes > BYTES_MAX || count + self.waited.len() + self.link_count > RECORDS_MAX {
            true => Err(ErrorKind::QuotaExceeded.into()),
            false => Ok(()),
        }
    }

    /// Returns the job's path for a file or directory.
    fn path(&self, tree: &Tree, inode: u64) -> PathBuf {
        if let Some(path) = self.directories.get(&inode) {
            return path.clone();
        }
        // Another process may have removed it.
        let shown = Some(tree.shown_path(inode, None)).filter(|path| path.is_absolute());
        let at_home = shown.unwrap_or_else(|| tree.last_path(inode, None));
        (self.moves.iter()).fold(at_home, |path, (from, to)| moved(&path, from, to).unwrap_or(path))
    }

    fn entry(&self, tree: &Tree, directory: u64, name: Option<&OsStr>) -> PathBuf {
        self.path(tree, directory).join(name.unwrap_or_default())
    }

    /// Begins a copy that lacks its first `missing_bytes`.
    fn insert(&mut self, inode: u64, path: PathBuf, missing_bytes: u64) -> io::Result<&mut SavedFile> {
        let place = self.store.reserve(&path, (missing_bytes > 0).then_some(0))?;
        let file = File::create_new(&place)?;
        if missing_bytes != u64::MAX {
            file.set_len(missing_bytes)?;
        }

        let saved = SavedFile {
            place,
            paths: vec![path],
            missing: 0..missing_bytes,
            is_kept: false,
        };
        self.files.remove(&inode);
        Ok(self.files.entry(inode).or_insert(saved))
    }

    /// Returns the job's version of a file at the failure and its size, unless home no longer has it.
    fn original(&self, files: &FileService, inode: u64) -> Option<(File, u64)> {
        if self.contested == Some(inode) || files.cache.has_unseen_change(inode) {
            return None;
        }
        let opened = open_original(&files.tree, inode).and_then(|file| Ok((file.metadata()?.len(), file)));
        let log = |error: &io::Error| tracing::debug!(inode, "its original is not saved: {error}");
        opened.inspect_err(log).ok().map(|(size, file)| (file, size))
    }

    fn may_copy(&self, bytes: u64) -> bool {
        self.copied_bytes.saturating_add(bytes) <= ORIGINAL_BYTES_MAX
    }

    /// Begins the copy of a file that home has, unless that has been done. Only the first `bytes_max` of the original matter.
    fn adopt(&mut self, files: &FileService, inode: u64, bytes_max: u64) -> io::Result<()> {
        if self.has(inode) || self.removed.contains(&inode) {
            return Ok(());
        }

        let path = self.path(&files.tree, inode);
        let original = (bytes_max > 0).then(|| self.original(files, inode)).flatten();
        match original.map(|(file, size)| (file, size.min(bytes_max))) {
            Some((original, size)) if self.may_copy(size) => {
                self.copied_bytes += size;
                io::copy(
                    &mut original.take(size),
                    &mut self.insert(inode, path, 0)?.open()?,
                )?;
            }
            Some((_, size)) => self.insert(inode, path, size)?.is_kept = true,
            None => {
                let size = self.sizes.get(&inode).copied().unwrap_or(u64::MAX);
                self.insert(inode, path, size.min(bytes_max))?;
            }
        }
        Ok(())
    }

    fn write(&mut self, files: &FileService, header: &RequestHeader, body: &[u8]) -> io::Result<()> {
        let (write, data) = WriteRequest::read_from_prefix(body).map_err(|_| ErrorKind::InvalidData)?;
        let is_repeated = match write.write_flags & (write_flag::BEHIND | write_flag::CACHE) {
            0 => !self.waited.insert(header.unique),
            _ => self.waited.remove(&header.unique),
        };
        if is_repeated || data.is_empty() {
            return Ok(());
        }

        self.written_bytes += data.len() as u64;
        let appends = write.flags & libc::O_APPEND as u32 != 0;
        self.change(files, header.inode, u64::MAX, |file, missing| {
            for (offset, data) in write_ranges::decode(&write, data).map_err(io::Error::other)? {
                file.write_all_at(data, if appends { file.metadata()?.len() } else { offset })?;
                if !appends && offset <= missing.start {
                    missing.start = missing.start.max(offset.saturating_add(data.len() as u64));
                }
            }
            Ok(())
        })
    }

    fn resize(&mut self, files: &FileService, inode: u64, size: u64) -> io::Result<()> {
        self.change(files, inode, size, |file, missing| {
            missing.end = missing.end.min(size);
            file.set_len(size)
        })
    }

    /// Applies a change to the copy of `inode`, after which at most `bytes_max` of the original remain.
    fn change(
        &mut self,
        files: &FileService,
        inode: u64,
        bytes_max: u64,
        apply: impl FnOnce(&File, &mut std::ops::Range<u64>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.adopt(files, inode, bytes_max)?;
        let Some(saved) = self.files.get_mut(&inode) else {
            return Ok(());
        };

        let was_whole = saved.missing.is_empty();
        apply(&saved.open()?, &mut saved.missing)?;
        match saved.missing.is_empty() == was_whole {
            true => Ok(()),
            false => self.rename_copy(inode),
        }
    }

    /// Returns the inode that is renamed into `directory`.
    fn rename(
        &mut self,
        files: &FileService,
        header: &RequestHeader,
        directory: u64,
        body: &[u8],
    ) -> io::Result<u64> {
        let tree = &*files.tree;
        let both = match header.opcode == Opcode::Rename as u32 {
            true => Vec::from_iter(names::<RenameRequest>(body).take(2)),
            false => Vec::from_iter(names::<Rename2Request>(body).take(2)),
        };
        let from = self.entry(tree, header.inode, both.first().copied());
        let to = self.entry(tree, directory, both.get(1).copied());

        let subjects = Subjects::of(header, body).unwrap_or_default();
        // The request has waited, so home's names are still the job's.
        let at_home = || {
            tree.inode_id_of(
                tree.resolve(header.pid, from.as_os_str().as_bytes(), false)
                    .ok()?,
            )
        };
        let inode = Some(subjects.moved)
            .filter(|it| *it != 0)
            .or_else(at_home)
            .unwrap_or(0);
        self.unlink(subjects, &to)?;

        if !self.has(inode)
            && self
                .original(files, inode)
                .is_some_and(|(_, size)| self.may_copy(size))
        {
            self.adopt(files, inode, u64::MAX)?;
        }
        if let Some(file) = self.files.get_mut(&inode) {
            let index = file.paths.iter().position(|path| *path == from).unwrap_or(0);
            file.paths[index] = to;
            return self.rename_copy(inode).map(|()| inode);
        }

        let paths = self.files.values_mut().flat_map(|file| &mut file.paths);
        for path in paths.chain(self.directories.values_mut()) {
            if let Some(new) = moved(path, &from, &to) {
                *path = new;
            }
        }
        if !self.directories.contains_key(&inode) {
            self.moves.push((from, to));
        }
        self.rewrite_index().map(|()| inode)
    }

    /// Takes `path` from the file that a request removes or replaces.
    fn unlink(&mut self, Subjects { unlinked, links, .. }: Subjects, path: &Path) -> io::Result<()> {
        match self.files.get_mut(&unlinked) {
            Some(file) if file.paths.len() > 1 => {
                let index = file.paths.iter().position(|it| it == path).unwrap_or(0);
                file.paths.remove(index);
                self.rename_copy(unlinked)
            }
            // Home has another name for it.
            _ if unlinked == 0 || links > 1 => Ok(()),
            _ => {
                self.removed.insert(unlinked);
                let Some(file) = self.files.remove(&unlinked) else {
                    return Ok(());
                };
                fs::remove_file(file.place)?;
                self.update_index()
            }
        }
    }

    /// Names a copy for its present path and state.
    fn rename_copy(&mut self, inode: u64) -> io::Result<()> {
        if let Some(file) = self.files.get_mut(&inode) {
            let place = self
                .store
                .reserve(&file.paths[0], (!file.missing.is_empty()).then_some(0))?;
            fs::rename(&file.place, &place)?;
            file.place = place;
        }
        self.update_index()
    }

    fn update_index(&mut self) -> io::Result<()> {
        self.stale_count += 1;
        match self.stale_count * EXACT_INDEX_MAX >= self.files.len() {
            true => self.rewrite_index(),
            false => Ok(()),
        }
    }

    fn rewrite_index(&mut self) -> io::Result<()> {
        self.stale_count = 0;
        let copies =
            (self.files.values()).flat_map(|file| file.paths.iter().map(|path| (&*file.place, &**path)));
        let moves = self.moves.iter().map(|(from, to)| (&**from, &**to));
        self.store.rewrite_index(copies.chain(moves))
    }
}
