//! The table of the files that checkpointed processes have open or mapped.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use afield_linux::Pid;
use afield_rerun::files::Status;
use rustix::fs::{Mode, OFlags};

use crate::error::{Context, Error};
use crate::state::{MEMFD_PREFIX, SavedFile, as_path, shown, writes};
use crate::{Writer, copies, tree};

/// Maximum size of a file that is copied into a checkpoint because a process has it mapped for writing. Such
/// files, like the JVM's performance counters, are often removed at exit or at boot.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// Hashes of files by path, size and modification time, so that periodic checkpoints read each library once.
#[derive(Debug, Default)]
pub struct Digests(HashMap<FileVersion, String>);

type FileVersion = (Vec<u8>, u64, (i64, i64));

/// Returns the BLAKE3 hash of a file, in hexadecimal.
pub(crate) fn digest(path: &Path) -> io::Result<String> {
    Ok(blake3::Hasher::new()
        .update_reader(File::open(path)?)?
        .finalize()
        .to_string())
}

/// Returns the BLAKE3 hash of the 4 KiB of a file that precede the offset `end`, in hexadecimal.
pub(crate) fn tail_digest(path: &Path, end: u64) -> Option<String> {
    let start = end.saturating_sub(4096);
    let mut tail = vec![0; (end - start) as usize];
    File::open(path).ok()?.read_exact_at(&mut tail, start).ok()?;
    Some(blake3::hash(&tail).to_string())
}

pub(crate) fn proc_path(file: &OwnedFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

fn user_xattrs(file: &File) -> rustix::io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    /// `XATTR_LIST_MAX` and `XATTR_SIZE_MAX`.
    const BYTES_MAX: usize = 64 << 10;

    let (mut names, mut value) = (vec![0; BYTES_MAX], vec![0; BYTES_MAX]);
    let length = match rustix::fs::flistxattr(file, &mut names[..]) {
        Err(rustix::io::Errno::OPNOTSUPP) => 0,
        length => length?,
    };

    let names = names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| name.starts_with(b"user."));
    let read = |name: &[u8]| {
        let length = rustix::fs::fgetxattr(file, name, &mut value[..])?;
        Ok((name.to_vec(), value[..length].to_vec()))
    };
    names.map(read).collect()
}

#[derive(Default)]
pub(super) struct RecordedFiles {
    /// The checkpoint's record of each open or mapped file, paired with an `O_PATH` descriptor of that file.
    entries: Vec<(SavedFile, OwnedFd)>,
    by_inode: HashMap<(u64, u64), usize>,
    /// The former paths of the files that are open for writing, and whose remaining names are unknown.
    pub detached: Vec<Vec<u8>>,
}

impl RecordedFiles {
    fn add(&mut self, file: &OwnedFd) -> io::Result<usize> {
        let link = proc_path(file);
        let status = fs::metadata(&link)?;
        let identity = (status.dev(), status.ino());
        if let Some(index) = self.by_inode.get(&identity) {
            return Ok(*index);
        }

        let path = fs::read_link(&link)?;
        // A restore that has just resumed the process may not have removed its temporary names yet.
        let is_unlinked = crate::container::has_temporary_name(&path)
            || !fs::symlink_metadata(&path).is_ok_and(|found| (found.dev(), found.ino()) == identity);
        let saved = SavedFile {
            path: path.into_os_string().into_vec(),
            mode: status.mode(),
            size: status.len(),
            modified: (status.mtime(), status.mtime_nsec()),
            identity: Some(afield_rerun::files::Status::of(file)?.identity),
            is_unlinked,
            ..SavedFile::default()
        };

        let pinned = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        self.by_inode.insert(identity, self.entries.len());
        self.entries.push((saved, pinned));
        Ok(self.entries.len() - 1)
    }

    /// Adds a file that a process has open with `flags` at `offset` to the checkpoint's file table, and
    /// returns its index there.
    pub fn add_open(&mut self, file: &OwnedFd, flags: u32, offset: i64) -> Result<usize, Error> {
        let index = self.add(file).context("an open file")?;
        let (saved, _) = &mut self.entries[index];

        // A file that was published with `link` outlives the name by which it was opened.
        let path = as_path(&saved.path);
        if saved.is_unlinked && writes(flags) && !crate::container::has_temporary_name(path) {
            let status = Status::of(file).context(path.display())?;
            if status.kind().is_file() && status.links > 0 {
                match status.link_beside(path) {
                    Some(link) => (saved.path, saved.is_unlinked) = (link.into_os_string().into_vec(), false),
                    None if self.detached.contains(&saved.path) => {}
                    None => self.detached.push(saved.path.clone()),
                }
            }
        }

        saved.is_written |= writes(flags);
        saved.is_appended |=
            writes(flags) && (flags & libc::O_APPEND as u32 != 0 || offset as u64 >= saved.size);
        if saved.is_appended && saved.is_regular() {
            saved.tail = tail_digest(&proc_path(file), saved.size);
        }
        Ok(index)
    }

    /// Adds what the restored process will open by `path`, if it is a directory, so that a restore can compare it.
    pub fn add_directory(&mut self, path: &[u8]) -> Result<(), Error> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if !path.starts_with(b"/proc/")
            && let Ok(directory) = rustix::fs::open(path, flags, Mode::empty())
        {
            self.add(&directory).context(shown(path))?;
        }
        Ok(())
    }

    /// Adds a memory-mapped file to the checkpoint's file table, and returns its index there.
    pub fn add_mapped(&mut self, file: &OwnedFd, is_writable: bool) -> Result<usize, Error> {
        let index = self.add(file).context("a mapped file")?;
        let (saved, _) = &mut self.entries[index];
        saved.is_mapped = true;
        saved.is_written |= is_writable;
        Ok(index)
    }

    /// Records which saved files are also the standard output or error of an ancestor of process `root`. Such
    /// a file may be an enclosing script's log, which a restore must not truncate.
    pub fn find_sharers(&mut self, root: Pid) {
        for pid in std::iter::successors(tree::parent(root), |pid| tree::parent(*pid)) {
            for index in tree::outputs(pid).filter_map(|identity| self.by_inode.get(&identity)) {
                self.entries[*index].0.sharer =
                    afield_home_sys::proc::start_time(pid).map(|time| (pid, time));
            }
        }
    }

    /// Copies into the checkpoint the files that may be gone by the time of a restore: unlinked files, POSIX
    /// shared memory, and small files that are both mapped and written.
    pub fn copy_volatile(&mut self, writer: &mut Writer) -> Result<(), Error> {
        for (saved, file) in self.entries.iter_mut().filter(|(saved, _)| saved.is_regular()) {
            let is_small = saved.is_mapped && saved.is_written && saved.size <= SMALL_FILE_BYTES_MAX;
            if !(saved.is_unlinked || saved.is_shared_memory() || is_small) {
                continue;
            }
            let name = shown(&saved.path);
            let contents = File::open(proc_path(file)).context(&name)?;
            saved.copy = Some(copies::store(writer, &contents, saved.size, &name)?);

            if saved.is_unlinked {
                saved.xattrs = user_xattrs(&contents).context(&name)?;
            }
            if saved.is_unlinked && saved.path.starts_with(MEMFD_PREFIX) {
                saved.seals = Some(rustix::fs::fcntl_get_seals(&contents).context(&name)?.bits());
            }
        }
        Ok(())
    }

    /// Returns the sealed memfds that a restore must give a name, in order to map them.
    pub fn losing_seals(&self) -> Vec<String> {
        let is_sealed = |seals| seals & !(libc::F_SEAL_SEAL as u32) != 0;
        let all = self.entries.iter().map(|(saved, _)| saved);
        all.filter(|saved| saved.is_mapped && saved.seals.is_some_and(is_sealed))
            .map(|saved| shown(&saved.path))
            .collect()
    }

    pub fn finish(mut self, digests: &mut Digests) -> Result<Vec<SavedFile>, Error> {
        let mut known = std::mem::take(&mut digests.0);
        for (saved, file) in &mut self.entries {
            if !saved.is_regular() || saved.is_unlinked {
                continue;
            }
            if saved.is_written {
                // After a power failure the file must be as long as the checkpoint says.
                crate::container::sync_if_possible(&proc_path(file)).context(shown(&saved.path))?;
            } else if saved.is_mapped {
                let key = (saved.path.clone(), saved.size, saved.modified);
                let hash = known.remove(&key).map_or_else(|| digest(&proc_path(file)), Ok);
                let hash = hash.context(shown(&saved.path))?;
                saved.digest = Some(hash.clone());
                digests.0.insert(key, hash);
            }
        }
        Ok(self.entries.into_iter().map(|(saved, _)| saved).collect())
    }
}
