//! Prepares files for a restore: checks that they are usable, recreates those stored in the checkpoint, and
//! truncates those appended to since.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, SeekFrom};

use super::notify;
use crate::container::temporary_name;
use crate::error::{Context, Error, item};
use crate::record::{digest, tail_digest};
use crate::state::{Kind, SavedFile, State, Target, as_path, shown, writes};
use crate::{Checkpoint, Effects, tree};

/// Other processes that may still write to a checkpoint's files during a restore. The checkpointed processes
/// may still be running, and so may the script that started them. Build this value before entering a new pid
/// namespace, where those processes are invisible.
pub(super) struct Writers {
    /// The pid of a checkpointed process that is still running, if any.
    original: Option<u32>,
    /// Output files that the job shares with its calling script, by index in the checkpoint. A restore does
    /// not truncate them to their saved length, because that would erase the script's own output.
    pub logs: Vec<usize>,
}

impl Writers {
    pub fn find(state: &State, is_resumed: bool) -> Self {
        let logs = state
            .descriptions
            .iter()
            .enumerate()
            .filter_map(|(index, description)| {
                let Kind::File { file, .. } = description.kind else {
                    return None;
                };
                let (sharer, stream) = (state.files.get(file)?.sharer?, state.standard_stream(index, 2)?);
                let is_log = match is_resumed {
                    // The sharer may be a wrapper such as `time`, so standard output alone counts as data.
                    true => stream == 2,
                    false => {
                        stream > 0
                            && (tree::is_alive(sharer)
                                || tree::outputs(std::process::id()).any(|own| own == description.identity))
                    }
                };
                is_log.then_some(file)
            });
        let original = state
            .processes
            .iter()
            .find(|process| !is_resumed && tree::is_alive((process.pid, process.start_time)));
        Self {
            original: original.map(|process| process.pid),
            logs: logs.collect(),
        }
    }
}

/// The open and mapped files of the processes being restored. Files that were already unlinked at the
/// checkpoint are recreated under temporary names. Dropping this value removes those names.
pub(super) struct Files<'a> {
    saved: &'a [SavedFile],
    /// The path at which the restore opens each entry of the checkpoint's file table.
    pub paths: Vec<PathBuf>,
    keeps_lengths: bool,
    pub writers: Writers,
}

impl<'a> Files<'a> {
    pub fn locate(checkpoint: &'a Checkpoint, keeps_lengths: bool, writers: Writers) -> Result<Self, Error> {
        let mut files = Self {
            saved: &checkpoint.state.files,
            paths: Vec::new(),
            writers,
            keeps_lengths,
        };
        for saved in files.saved {
            let path = as_path(&saved.path);
            let directory = path.parent().unwrap_or(path);
            if saved.is_unlinked && saved.copy.is_some() {
                let is_usable = directory.parent().is_some()
                    && rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).is_ok();
                let directory = if is_usable {
                    directory.to_owned()
                } else {
                    std::env::temp_dir()
                };
                let path = directory.join(temporary_name());
                files.paths.push(path.clone());
                write_copy(
                    checkpoint,
                    saved,
                    File::options().create_new(true).mode(saved.mode & 0o100 | 0o600),
                    &path,
                )?;
                continue;
            }
            match fs::metadata(path) {
                Ok(found) if saved.is_regular() && !saved.is_written => check_unchanged(saved, &found)?,
                Err(_) if saved.copy.is_some() => {
                    fs::DirBuilder::new()
                        .recursive(true)
                        .mode(0o700)
                        .create(directory)
                        .context(directory.display())?;
                    write_copy(
                        checkpoint,
                        saved,
                        File::options().create_new(true).mode(saved.mode & 0o777),
                        path,
                    )?;
                }
                Err(error) if saved.is_mapped => return Err(error).context(shown(&saved.path)),
                _ => {}
            }
            files.paths.push(path.to_owned());
        }
        Ok(files)
    }

    /// Opens entry `index` of the checkpoint's file table with a saved process's `flags` and `offset`.
    pub fn open(&self, index: usize, flags: u32, offset: i64) -> Result<OwnedFd, Error> {
        let (saved, path) = (item(self.saved, index)?, item(&self.paths, index)?);
        // Opening a FIFO for writing fails unless it has a reader.
        let _reader = (saved.mode & libc::S_IFMT == libc::S_IFIFO && writes(flags)).then(|| open(path, 0, 0));
        let file = open(path, flags, offset)?;
        self.check_length(index, &file, flags)?;
        Ok(file)
    }

    /// Fails if a file opened for writing has shrunk since the checkpoint. Further writes would leave a hole.
    /// With `O_APPEND`, this only warns, since the file may be a rotated log.
    pub fn check_length(&self, index: usize, file: &OwnedFd, flags: u32) -> Result<(), Error> {
        let saved = item(self.saved, index)?;
        let (name, size) = (shown(&saved.path), saved.size);
        let found = rustix::fs::fstat(file).context(&name)?.st_size as u64;
        if writes(flags) && saved.is_regular() && found < size && !self.keeps_lengths {
            let text = format!("{name} had {size} bytes at the checkpoint, but has only {found}");
            // A log may have been rotated.
            if flags & libc::O_APPEND as u32 == 0 {
                return Err(Error::Refused(format!(
                    "{text}; put it back, or restore with --keep-files"
                )));
            }
            notify(&text);
        }
        Ok(())
    }

    /// Removes what was appended to files since the checkpoint, and resets POSIX shared memory.
    pub fn rewind(&self, checkpoint: &Checkpoint, effects: Option<&Effects>) -> Result<(), Error> {
        if self.keeps_lengths {
            return Ok(());
        }
        let check_unused = |path: &[u8]| match self.writers.original {
            None => Ok(()),
            Some(pid) => Err(Error::Refused(format!(
                "the original process {pid} is still running and writes to {}; end it, or restore with --keep-files",
                shown(path)
            ))),
        };
        let named = self
            .saved
            .iter()
            .filter(|saved| saved.is_regular() && !saved.is_unlinked);
        let appended = named
            .clone()
            .filter(|saved| saved.is_appended)
            .map(|saved| (&saved.path, saved.size));
        let later = effects
            .iter()
            .flat_map(|effects| &effects.appended)
            .map(|(path, size)| (path, *size));

        let is_log = |path: &[u8]| {
            self.writers
                .logs
                .iter()
                .any(|index| self.saved[*index].path == path)
        };
        // Cutting back a file that has been replaced or rewritten would destroy unrelated data.
        let is_replaced = |saved: &&SavedFile| {
            let found = || tail_digest(as_path(&saved.path), saved.size);
            saved
                .tail
                .as_ref()
                .is_some_and(|tail| !is_log(&saved.path) && found().is_some_and(|found| found != *tail))
        };
        let replaced: Vec<_> = named
            .clone()
            .filter(is_replaced)
            .map(|saved| &saved.path)
            .collect();
        let overwritten = written_in_place(&checkpoint.state)
            .filter_map(|index| self.saved.get(index))
            .map(|saved| &saved.path)
            .find(|path| replaced.contains(path));
        if let (Some(path), None) = (overwritten, effects) {
            return Err(Error::Refused(format!(
                "{} no longer has the contents that it had at the checkpoint; put it back, or restore with --keep-files",
                shown(path)
            )));
        }
        let mut notices = Vec::new();
        for (path, size) in appended
            .chain(later)
            .filter(|(path, _)| !is_log(path) && !replaced.contains(path))
        {
            if let Ok(found) = fs::symlink_metadata(as_path(path))
                && found.is_file()
                && found.len() > size
            {
                check_unused(path)?;
                let file = File::options().write(true).open(as_path(path));
                file.and_then(|file| file.set_len(size)).context(shown(path))?;
                notices.push(format!(
                    "{}: removed the {} bytes written since the checkpoint",
                    shown(path),
                    found.len() - size
                ));
            }
        }
        for saved in named.filter(|saved| saved.is_shared_memory()) {
            check_unused(&saved.path)?;
            write_copy(
                checkpoint,
                saved,
                File::options().custom_flags(libc::O_NOFOLLOW),
                as_path(&saved.path),
            )?;
        }
        notices
            .iter()
            .filter(|_| effects.is_none())
            .for_each(|text| notify(text));
        Ok(())
    }
}

impl Drop for Files<'_> {
    fn drop(&mut self) {
        for (saved, path) in self.saved.iter().zip(&self.paths) {
            if path != as_path(&saved.path) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Returns the indices of the files that are open for writing without `O_APPEND`.
fn written_in_place(state: &State) -> impl Iterator<Item = usize> {
    let descriptors = state.processes.iter().flat_map(|process| &process.descriptors);
    descriptors.filter_map(|(_, target)| {
        let (file, flags) = match *target {
            Target::File { file, flags, .. } => (file, flags),
            Target::Description(index) => {
                let description = state.descriptions.get(index)?;
                let Kind::File { file, .. } = description.kind else {
                    return None;
                };
                (file, description.flags)
            }
            _ => return None,
        };
        (writes(flags) && flags & libc::O_APPEND as u32 == 0).then_some(file)
    })
}

/// Opens an existing file without blocking, with the access mode and status flags in `flags`.
pub(super) fn open(path: &Path, flags: u32, offset: i64) -> Result<OwnedFd, Error> {
    let mut flags = OFlags::from_bits_retain(flags);
    if flags.contains(OFlags::TMPFILE) {
        flags -= OFlags::TMPFILE;
    }
    let kept =
        OFlags::ACCMODE | OFlags::APPEND | OFlags::SYNC | OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
    let open = || {
        let how = flags & kept | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
        let file = rustix::fs::open(path, how, Mode::empty())?;
        if !flags.contains(OFlags::PATH) {
            rustix::fs::fcntl_setfl(&file, flags & (OFlags::APPEND | OFlags::NONBLOCK))?;
            afield_link::recreate::set_hints(&file, flags.bits());
        }
        if offset > 0 {
            rustix::fs::seek(&file, SeekFrom::Start(offset as u64))?;
        }
        rustix::io::Result::Ok(file)
    };
    open().context(shown(path.as_os_str().as_encoded_bytes()))
}

/// Checks whether a file has changed since the checkpoint. A change is an error if a saved process had the
/// file mapped, and otherwise only causes a warning.
fn check_unchanged(saved: &SavedFile, found: &fs::Metadata) -> Result<(), Error> {
    let (path, name) = (as_path(&saved.path), shown(&saved.path));
    let is_touched = (found.len(), (found.mtime(), found.mtime_nsec())) != (saved.size, saved.modified);
    match &saved.digest {
        Some(expected) if digest(path).context(&name)? != *expected => Err(Error::Refused(format!(
            "{name}, which it has mapped, has changed since the checkpoint; put the former version back"
        ))),
        None if is_touched && !path.starts_with("/proc") && !path.starts_with("/sys") => {
            notify(&format!("{name} has been modified since the checkpoint"));
            Ok(())
        }
        _ => Ok(()),
    }
}

fn write_copy(
    checkpoint: &Checkpoint,
    saved: &SavedFile,
    how: &mut fs::OpenOptions,
    path: &Path,
) -> Result<(), Error> {
    let file = how.write(true).open(path).context(path.display())?;
    crate::copies::extract(&checkpoint.reader, saved, &file)
}
