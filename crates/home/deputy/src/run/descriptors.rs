//! Lists the descriptors of a process at home and decides how a guest will inherit each one. This happens
//! when a job starts on a node, and when a running process migrates to one.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use afield_home_sys::stream::ready_for;
use afield_home_sys::{object, process};
use afield_link::wire::{
    DESCRIPTORS_MAX, Descriptor, INHERITED_DIRECTORY, INHERITED_EPOLL, Inherited, InitialState,
};
use afield_linux::proc::{self, Census, FdInfo, FileClass, Holders, Reference};
use afield_linux::{Pid, ThreadFd};
use rustix::event::PollFlags;
use rustix::fs::{FileType, OFlags, SeekFrom, Stat};
use rustix::io::FdFlags;
use serde::{Deserialize, Serialize};

use crate::Handles;
use crate::locks::may_have_lock;

/// The `statfs` type of anonymous pipes.
const PIPEFS_MAGIC: i64 = 0x5049_5045;

/// The descriptors that a guest inherits from a process at home.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    descriptors: Vec<Descriptor>,
    /// The descriptor numbers of the files that the deputy will keep open for the guest. An entry of
    /// `descriptors` refers to such a file by its index in this vector.
    numbers: Vec<RawFd>,
}

/// An index for detecting duplicates among the descriptors that a guest inherits.
///
/// Maps `(device, inode number)` to the open files seen so far, as `(id, descriptor at home)` pairs. If the
/// deputy keeps a file open, `id` is the file's index among the deputy's files. Otherwise, `id` is the
/// guest's descriptor number.
type HandlesByInode = HashMap<(u64, u64), Vec<(usize, RawFd)>>;

impl Inventory {
    /// Lists the calling process's descriptors for a guest to inherit. Close-on-exec descriptors belong to
    /// afield and are skipped.
    pub fn take() -> io::Result<Self> {
        Self::take_keeping(|number| may_have_lock(number) || may_be_shared(number))
    }

    /// Like [`Self::take`], but `stays` selects the directories that stay with the deputy.
    pub fn take_keeping(stays: impl Fn(u32) -> bool) -> io::Result<Self> {
        let numbers: Vec<RawFd> = proc::numbers_in("self/fd")?;
        let mut inventory = Self::default();
        let mut seen = HandlesByInode::new();
        for number in numbers {
            let borrowed = process::borrow(number);
            let own = rustix::io::fcntl_getfd(borrowed).map(|flags| flags.contains(FdFlags::CLOEXEC));
            // This also skips the descriptor used to list the directory, which is closed by now.
            if own.unwrap_or(true) {
                continue;
            }
            inventory.add(number, borrowed, &mut seen)?;
        }

        inventory.keep_directories(stays);
        inventory.check()
    }

    /// Makes the directories that `stays` selects stay with the deputy.
    pub fn keep_directories(&mut self, stays: impl Fn(u32) -> bool) {
        for descriptor in &mut self.descriptors {
            if let Inherited::Path { flags, offset, .. } = &mut descriptor.object
                && *flags & libc::O_PATH as u32 == 0
                && stays(descriptor.number)
            {
                *flags |= INHERITED_DIRECTORY;
                *offset = self.numbers.len() as i64;
                self.numbers.push(descriptor.number as RawFd);
            }
        }
    }

    /// Builds the list of another process's descriptors. Each entry of `copies` holds a descriptor number in
    /// that process and the caller's duplicate of that descriptor.
    pub fn of_copies(copies: &[(RawFd, OwnedFd)]) -> io::Result<Self> {
        let mut inventory = Self::default();
        let mut seen = HandlesByInode::new();
        for (number, copy) in copies {
            inventory.add(*number, copy.as_fd(), &mut seen)?;
        }
        inventory.check()
    }

    fn check(self) -> io::Result<Self> {
        if self.descriptors.len() > DESCRIPTORS_MAX {
            return Err(io::Error::other(format!(
                "{} are open; at most {DESCRIPTORS_MAX} can be inherited",
                self.descriptors.len()
            )));
        }
        Ok(self)
    }

    /// Returns the descriptors that the guest will inherit.
    pub fn descriptors(&self) -> &[Descriptor] {
        &self.descriptors
    }

    /// Returns the state of the calling process's standard descriptors, as far as they stay at home.
    pub fn initial_states(&self) -> Vec<InitialState> {
        let state = |descriptor: &Descriptor| {
            let Inherited::Handle { terminal, .. } = descriptor.object else {
                return None;
            };
            let file = process::borrow(descriptor.number as RawFd);
            let is_anonymous = rustix::net::sockopt::socket_type(file).is_ok()
                || rustix::fs::fstatfs(file).is_ok_and(|figures| figures.f_type == PIPEFS_MAGIC);
            Some(InitialState {
                number: descriptor.number,
                status: match terminal || is_anonymous {
                    true => object::status(file).ok()?.into(),
                    false => Vec::new(),
                },
                events: ready_for(file, PollFlags::empty()).bits().into(),
            })
        };
        let standard = self
            .descriptors
            .iter()
            .filter(|descriptor| descriptor.number <= 2);
        standard.filter_map(state).collect()
    }

    fn add(&mut self, number: RawFd, file: BorrowedFd<'_>, seen: &mut HandlesByInode) -> io::Result<()> {
        let object = self.classify(number, file, seen)?;
        let number = number as u32;
        self.descriptors.push(Descriptor { number, object });
        Ok(())
    }

    fn classify(
        &mut self,
        number: RawFd,
        file: BorrowedFd<'_>,
        seen: &mut HandlesByInode,
    ) -> io::Result<Inherited> {
        let status = rustix::fs::fstat(file)?;
        let open_flags = rustix::fs::fcntl_getfl(file)?;
        let flags = open_flags.bits();
        let sort = FileType::from_raw_mode(status.st_mode);
        if (open_flags.contains(OFlags::PATH) || sort == FileType::Directory)
            && let Some(path) = path_of(file.as_raw_fd(), &status, sort)
        {
            let earlier = seen.entry((status.st_dev, status.st_ino)).or_default();
            for &(first, other) in earlier.iter() {
                match process::same_open_file(other, file.as_raw_fd()) {
                    Ok(true) => return Ok(Inherited::Duplicate { number: first as u32 }),
                    Err(why) if !open_flags.contains(OFlags::PATH) => {
                        return Err(io::Error::other(format!("descriptor {number}: {why}")));
                    }
                    _ => {}
                }
            }
            earlier.push((number as usize, file.as_raw_fd()));
            // Directories are not seekable on some file systems.
            let offset = match open_flags.contains(OFlags::PATH) {
                true => 0,
                false => rustix::fs::seek(file, SeekFrom::Current(0)).unwrap_or(0),
            };
            return Ok(Inherited::Path {
                path,
                flags,
                offset: offset as i64,
            });
        }

        if let Some(name) = proc::memory_device(&status) {
            return Ok(Inherited::Device {
                name: name.to_owned(),
                flags,
            });
        }

        let same = seen.entry((status.st_dev, status.st_ino)).or_default();
        // If that is unknown, the deputy keeps both descriptors, and they share whatever they did before.
        let known = same
            .iter()
            .find(|(_, other)| matches!(process::same_open_file(*other, file.as_raw_fd()), Ok(true)));
        let known = known.map(|(handle, _)| *handle);
        let handle = known.unwrap_or_else(|| {
            self.numbers.push(number);
            same.push((self.numbers.len() - 1, file.as_raw_fd()));
            self.numbers.len() - 1
        });
        let is_epoll = FileClass::of_descriptor("thread-self", file.as_raw_fd() as u32)
            .is_ok_and(|class| class == FileClass::Epoll);
        let flags = if is_epoll { flags | INHERITED_EPOLL } else { flags };
        Ok(describe_handle(handle as u64, file, Some(status), flags))
    }

    /// Moves the guest's inherited descriptors into the deputy's table of open files. The files get
    /// consecutive ids starting at `handle_first`. Returns the table and the id of standard error.
    ///
    /// Closes all other descriptors, with two exceptions: afield's internal ones in `own`, and those
    /// that must stay open to preserve locks.
    pub fn hand_over<'a>(
        &mut self,
        handle_first: u64,
        own: impl Iterator<Item = BorrowedFd<'a>>,
    ) -> (Handles, Option<u64>) {
        let stderr = self
            .descriptors
            .iter()
            .find(|descriptor| descriptor.number == 2)
            .and_then(|descriptor| match descriptor.object {
                Inherited::Handle { handle, .. } => Some(handle_first + handle),
                _ => None,
            });
        let pinned = self.locked_duplicates();
        let mut keep = [&self.numbers[..], &pinned].concat();
        keep.extend(own.map(|file| file.as_raw_fd()));
        keep.sort_unstable();
        process::close_all_but(&keep);

        let mut handles = Handles::default();
        for (handle, number) in self.numbers.drain(..).enumerate() {
            handles.insert(handle_first + handle as u64, process::adopt(number));
        }
        for number in pinned {
            handles.pin(process::adopt(number).into());
        }
        self.descriptors = Vec::new();
        (handles, stderr)
    }

    /// Returns the inherited descriptors that duplicate another descriptor of a regular file. They must stay
    /// open, because closing any descriptor of a file releases the caller's POSIX record locks on it. The
    /// result is empty if it is known that no inherited file has such a lock.
    fn locked_duplicates(&self) -> Vec<RawFd> {
        let regular = self
            .descriptors
            .iter()
            .filter(|descriptor| matches!(descriptor.object, Inherited::Handle { stream: false, .. }));
        let (first, duplicates): (Vec<_>, Vec<_>) = regular
            .map(|descriptor| descriptor.number as RawFd)
            .partition(|number| self.numbers.contains(number));
        let is_locked = |&number: &RawFd| {
            FdInfo::of(process::thread_id(), number as u32)
                .map_or(true, |info| info.locks().any(|lock| lock.kind == "POSIX"))
        };
        match !duplicates.is_empty() && first.iter().any(is_locked) {
            true => duplicates,
            false => Vec::new(),
        }
    }
}

/// Returns whether another process may share the open file behind descriptor `number`.
fn may_be_shared(number: u32) -> bool {
    let (own, parent) = (
        process::thread_id(),
        Pid::new(std::os::unix::process::parent_id()),
    );
    let link = proc::link(&format!("{own}/fd/{number}")).unwrap_or_default();
    let is_same = |theirs: &Reference| {
        theirs.link == link && theirs.may_share(ThreadFd::new(own, number), FileClass::File)
    };
    Census::of([(parent, parent)]).find(is_same, |_| true) != Holders::None
        || Census::of_machine(|pid| pid != Pid::current()).find(is_same, |_| false) != Holders::None
}

/// Returns the path of a directory or `O_PATH` descriptor, if it still resolves to the same inode.
fn path_of(number: RawFd, status: &Stat, sort: FileType) -> Option<Vec<u8>> {
    // The agent's threads do not share the main thread's descriptor table.
    let path = std::fs::read_link(format!("/proc/thread-self/fd/{number}")).ok()?;
    let path = path.into_os_string().into_vec();
    let at = Path::new(OsStr::from_bytes(&path));
    let found = match sort {
        FileType::Symlink => rustix::fs::lstat(at).ok()?,
        _ => rustix::fs::stat(at).ok()?,
    };
    let same = (found.st_dev, found.st_ino) == (status.st_dev, status.st_ino);
    (same && at.is_absolute()).then_some(path)
}

/// Describes a file that the deputy keeps open as `handle`. Without a `status`, it counts as a stream.
pub(crate) fn describe_handle(
    handle: u64,
    file: BorrowedFd<'_>,
    status: Option<Stat>,
    flags: u32,
) -> Inherited {
    let sort = status.map_or(FileType::Unknown, |status| {
        FileType::from_raw_mode(status.st_mode)
    });
    let (stream, device) = (!sort.is_file(), sort.is_char_device());
    Inherited::Handle {
        handle,
        flags,
        stream,
        offset: if stream {
            0
        } else {
            rustix::fs::tell(file).unwrap_or(0) as i64
        },
        size: status
            .filter(|_| !stream)
            .map_or(0, |status| status.st_size as u64),
        terminal: device && rustix::termios::isatty(file),
        device,
    }
}
