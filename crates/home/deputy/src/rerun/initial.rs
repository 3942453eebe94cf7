//! Saves a program's initial process state and inherited descriptors. The deputy needs them to restart the
//! program after a node failure.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_home_sys::signals::{self, Disposition, only};
use afield_home_sys::{proc, process};
use afield_link::wire::{DESCRIPTORS_MAX, Inherited, Spawn};
use afield_rerun::Severity;
use afield_sync::Mutex;
use rustix::fs::{FileType, Mode, OFlags, SeekFrom};
use rustix::io::{Errno, fcntl_dupfd_cloexec};

use super::effects::is_job_server;
use super::{journal, journal_fd};
use crate::Deputy;

const CLOSED: &str = "it has closed a descriptor that it inherited";

/// The handle of the program's first inherited file. Forked deputies need it too.
static HANDLE_FIRST: AtomicU64 = AtomicU64::new(0);

pub(super) fn is_inherited(handle: u64) -> bool {
    handle.wrapping_sub(HANDLE_FIRST.load(Ordering::Relaxed)) < DESCRIPTORS_MAX as u64
}

/// The state with which a program started, saved so that its deputy can restart it after a node failure.
pub(crate) struct InitialState {
    /// The request that started the program on the node, with its initial descriptors, working directory,
    /// limits and signal settings.
    pub(crate) spawn: Spawn,
    /// The first id that the agent assigned to the program's inherited open files. File N in `spawn` has the
    /// id `handle_first + N`.
    pub(crate) handle_first: u64,
}

/// Inherited files that the deputy keeps open after the guest has closed them.
///
/// A guest's files are also closed when it exits or dies with its node, and restarting the program would need
/// them. Once the node confirms that the guest still runs, the deputy closes the files, since another process
/// may be waiting for end of file.
#[derive(Debug, Default)]
pub(crate) struct RetainedFiles {
    /// The range of handles that identify the program's inherited open files. The deputy keeps these files
    /// open in case the program must be restarted after a node failure. The range is empty except in the
    /// deputy of a job's first process.
    inherited: Mutex<Range<u64>>,
    files: Mutex<HashMap<u64, Arc<OwnedFd>>>,
}

impl RetainedFiles {
    /// Starts keeping inherited files open after the guest closes them, in case the program is restarted
    /// after a node failure. Their ids begin at `handle_first`.
    pub(crate) fn enable(&self, handle_first: u64) {
        HANDLE_FIRST.store(handle_first, Ordering::Relaxed);
        *self.inherited.lock() = handle_first..handle_first + DESCRIPTORS_MAX as u64;
    }

    /// Keeps an inherited file open after the guest closes it, if the program could still be restarted after
    /// a node failure.
    pub(crate) fn retain(&self, handle: u64, file: &Arc<OwnedFd>) {
        let Some(journal) = journal().filter(|_| self.inherited.lock().contains(&handle)) else {
            return;
        };
        if journal.obstacle().is_none() {
            self.files.lock().insert(handle, Arc::clone(file));
            journal.note_closed();
        }
    }

    /// Closes the inherited files that the guest has already closed. The deputy had kept them open in case
    /// the program had to be restarted. The `make` jobserver's pipe stays open, since no process waits for it
    /// to close.
    ///
    /// With `--retry`, so do files without locks, and terminals. The next run would lose the input or output of any other.
    pub(crate) fn release(&self) {
        let Some(journal) = journal() else { return };
        self.files.lock().retain(|_, file| {
            if is_job_server(file.as_fd()) {
                return true;
            }
            let severity = if is_awaited(file) {
                Severity::Final
            } else {
                Severity::Noticeable
            };
            journal.rule_out(severity, CLOSED);
            journal.obstacle().is_none()
        });
    }
}

/// Returns whether another process may be waiting for `file` to be closed.
fn is_awaited(file: &OwnedFd) -> bool {
    let is_stored = rustix::fs::fstat(file).is_ok_and(|status| {
        matches!(
            FileType::from_raw_mode(status.st_mode),
            FileType::RegularFile | FileType::Directory
        )
    });
    let is_unlocked = afield_linux::proc::FdInfo::own(file).is_ok_and(|info| info.locks().next().is_none());
    !(is_unlocked && (is_stored || rustix::termios::isatty(file)))
}

impl InitialState {
    /// Resets the deputy's descriptors, working directory, resource limits and signal dispositions to those
    /// that the program started with, so that the program can be restarted.
    pub(super) fn restore(&self, deputy: Arc<Deputy>) -> io::Result<()> {
        let rewound = self.rewind_inputs(&deputy);
        let descriptors = self.restore_descriptors(&deputy);
        // Its descriptors are closed already, and their numbers are in use again.
        std::mem::forget(deputy);
        descriptors.and(rewound)?;
        let spawn = &self.spawn;
        if process::ids() != spawn.ids {
            return Err(io::Error::other("it has changed its user or group"));
        }

        let enter = || rustix::process::chdir(spawn.directory.as_slice());
        match rustix::process::getcwd(Vec::new()) {
            Ok(now) if now.as_bytes() == spawn.directory => {}
            // In a removed directory, the program gets the errors that it would get natively.
            Err(Errno::NOENT) => {
                enter().or_else(|errno| (errno == Errno::NOENT).then_some(()).ok_or(errno))?
            }
            _ => enter()?,
        }
        process::set_umask(spawn.umask);
        for (resource, &limit) in (0..).zip(&spawn.limits) {
            process::lower_limit(resource, limit);
        }

        while signals::take_pending(only(libc::SIGCHLD)).is_some() {}
        for signal in [libc::SIGCHLD, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
            let disposition = match spawn.ignored & only(signal) {
                0 => Disposition::Default,
                _ => Disposition::Ignore,
            };
            signals::set_disposition(signal, disposition, 0)?;
        }
        Ok(())
    }

    fn held(&self, deputy: &Deputy, index: u64) -> Option<Arc<OwnedFd>> {
        let handle = self.handle_first + index;
        let held = deputy.open_files.get(handle).map(|held| held.file);
        held.or_else(|| deputy.retained.files.lock().get(&handle).cloned())
    }

    /// Resets the offsets of inherited input files, unless that would undo another process's reads.
    fn rewind_inputs(&self, deputy: &Deputy) -> io::Result<()> {
        let Some(mut distance) = journal()
            .filter(|journal| journal.obstacle().is_none())
            .and_then(|journal| journal.read_distance())
        else {
            return Ok(());
        };

        let mut inputs = HashMap::new();
        for descriptor in &self.spawn.descriptors {
            if let Inherited::Handle {
                handle,
                flags,
                stream: false,
                offset,
                ..
            } = descriptor.object
                && flags as i32 & (libc::O_ACCMODE | libc::O_PATH) == libc::O_RDONLY
                && let Some(file) = self.held(deputy, handle)
            {
                inputs.insert(handle, (file, offset));
            }
        }
        for (file, offset) in inputs.values() {
            distance = distance.wrapping_sub((rustix::fs::tell(file)? as i64).wrapping_sub(*offset));
        }
        if distance != 0 {
            return Err(io::Error::other(
                "another process has read from the same descriptor",
            ));
        }

        for (file, offset) in inputs.values() {
            rustix::fs::seek(file, SeekFrom::Start(*offset as u64))?;
        }
        Ok(())
    }

    fn restore_descriptors(&self, deputy: &Deputy) -> io::Result<()> {
        let descriptors = &self.spawn.descriptors;
        let above = descriptors
            .iter()
            .map(|one| one.number as i32 + 1)
            .max()
            .unwrap_or(0);
        let mut files: HashMap<u32, Arc<OwnedFd>> = HashMap::new();
        for descriptor in descriptors {
            let file = match &descriptor.object {
                Inherited::Duplicate { number } => files.get(number).cloned().ok_or(Errno::BADF)?,
                object => self.open(deputy, object)?,
            };
            files.insert(descriptor.number, Arc::new(fcntl_dupfd_cloexec(file, above)?));
        }

        let mut keep: Vec<_> = files.values().map(|file| file.as_raw_fd()).collect();
        keep.extend(journal_fd().map(|file| file.as_raw_fd()));
        keep.extend(proc::saved_dir());
        keep.sort_unstable();
        process::close_all_but(&keep);
        for (number, file) in files {
            process::dup_to(&file, number as i32);
        }
        Ok(())
    }

    /// Returns the open file for one of a program's inherited descriptors, in order to restart the program.
    fn open(&self, deputy: &Deputy, object: &Inherited) -> io::Result<Arc<OwnedFd>> {
        if let Some(index) = object.directory_handle() {
            return Ok(self.held(deputy, index).ok_or(Errno::BADF)?);
        }

        let open = |path: &[u8], flags| {
            rustix::fs::open(path, OFlags::from_bits_retain(flags), Mode::empty()).map(Arc::new)
        };
        let (file, offset) = match *object {
            Inherited::Handle { handle, flags, .. } => match self.held(deputy, handle) {
                Some(file) => (file, None),
                None => (open(b"/dev/null", flags & libc::O_ACCMODE as u32)?, None),
            },
            Inherited::Device { ref name, flags } => (open(format!("/dev/{name}").as_bytes(), flags)?, None),
            Inherited::Path {
                ref path,
                flags,
                offset,
            } => (open(path, flags)?, (offset != 0).then_some(offset)),
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };

        if let Some(offset) = offset {
            rustix::fs::seek(&file, SeekFrom::Start(offset as u64))?;
        }
        Ok(file)
    }
}
