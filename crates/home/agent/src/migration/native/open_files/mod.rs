//! Classifies the descriptors of a process that is about to migrate from home to a node.
//!
//! Most open files stay at home, with the deputy. The node recreates private files and pipes, epoll instances,
//! signalfds and the process's own `/proc` files. Unsupported files, such as io_uring instances, prevent the
//! migration.

mod holders;
mod private;
mod queued;

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;

use afield_abi::state::{Row, descriptors as rows};
use afield_descriptors::{capture, open_files};
use afield_file_service::files::Offer;
use afield_home_sys::stream::has_unread;
use afield_image::{Binding, Image};
use afield_link::migration::{Refusal, Tie};
use afield_link::promotion::Contents;
use afield_link::wire::{self, Descriptor, Inherited};
use afield_linux::file_systems::{FileSystemType, Property};
use afield_linux::kcmp::{is_watched, same_open_file};
use afield_linux::owner::{self, Owner};
use afield_linux::proc::{self, FdInfo, FileClass, Holders};
use afield_linux::{Pid, ThreadFd, pidfd};
use holders::Others;
use rustix::fs::FileType;
use rustix::io::Errno;
use rustix::net::AddressFamily;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use crate::migration::MoveError;
use crate::migration::removed::leads_to;
use crate::session::Session;

/// Files in `/proc/PID` that a migrating process must reopen on the node. If they stayed open at home, they
/// would describe the deputy.
const PROCESS_FILES: [&str; 18] = [
    "auxv",
    "clear_refs",
    "cmdline",
    "comm",
    "environ",
    "fd",
    "fdinfo",
    "map_files",
    "maps",
    "mem",
    "numa_maps",
    "pagemap",
    "sched",
    "schedstat",
    "smaps",
    "smaps_rollup",
    "statm",
    "task",
];

/// The default of `fs.pipe-max-size`. A node may be unable to create a larger pipe.
const PIPE_BYTES_MAX: usize = 1 << 20;

/// Maximum total size of the unread pipe data that migrates with a process. It is sent in the same frame as
/// the process image. A current `cat` fills one pipe of the largest size.
const CONTENTS_BYTES_MAX: usize = PIPE_BYTES_MAX + (256 << 10);

/// The descriptors of a process that is migrating to a node, split into those that stay at home and those
/// that the node recreates.
pub(super) struct Open {
    /// A pidfd of the process.
    pub(super) process: OwnedFd,
    /// The migrating process's descriptors that stay at home. Each entry pairs the original number with a
    /// duplicate held by the agent.
    pub(super) copies: Vec<(RawFd, OwnedFd)>,
    /// The index in `copies` of each socket with queued descriptors.
    queues: Vec<usize>,
    /// The migrating process's descriptors that are recreated on the node instead of staying at home, such as
    /// epoll instances and private pipes.
    pub(super) recreated: Vec<Descriptor>,
    pub(super) closed_on_execve: Vec<u32>,
    pub(super) offers: Vec<Offer>,
    pub(super) ties: Vec<Tie>,
    /// The directories and `epoll` instances that stay at home, because the process has them from its parent.
    pub(super) inherited: Vec<Tie>,
}

struct Entry {
    number: u32,
    link: Vec<u8>,
    info: FdInfo,
    copy: OwnedFd,
}

/// Refuses to migrate a process that has an `io_uring` instance, because the instance's kernel threads cannot
/// be stopped.
pub(super) fn refuse_rings(pid: Pid) -> Result<(), Refusal> {
    let mut links = proc::links(pid).into_iter().flatten();
    match links.find(|(_, link)| FileClass::of(link) == FileClass::IoUring) {
        Some((number, link)) => Err(open_files::refuse(rows::IO_URING, number, &link)),
        None => Ok(()),
    }
}

impl Open {
    /// Decides which descriptors stay at home and which are recreated when process `pid` migrates to a node.
    /// Skips the shared memory descriptors in `shared`.
    ///
    /// Files that the process must reopen itself, such as its own `/proc` files, are recorded in `image`.
    /// Without a `target`, all regular files stay at home.
    pub(super) fn of(
        pid: Pid,
        shared: &[Descriptor],
        image: &mut Image,
        target: Option<&Session>,
        is_alone: bool,
    ) -> Result<Self, Refusal> {
        let failed = |error: io::Error| format!("reading its descriptors: {error}");
        let tid = pid;
        let process = pidfd::open(pid).map_err(failed)?;
        let pids = proc::processes().map_err(failed)?;
        open_files::check_table(tid, pids.iter().map(|&other| (other, other)))?;
        let mut entries = Entry::all(tid, &process).map_err(failed)?;
        entries.retain(|entry| !shared.iter().any(|open| open.number == entry.number));
        let holders = Others::new(
            pid,
            entries
                .iter()
                .map(|entry| entry.copy.as_raw_fd() as u32)
                .collect(),
        );

        let numbers = |wanted: fn(&Entry) -> bool| -> Vec<u32> {
            entries
                .iter()
                .filter(|entry| wanted(entry))
                .map(|entry| entry.number)
                .collect()
        };
        let signalfds = numbers(|entry| entry.class() == FileClass::Signalfd);
        let closed_on_execve = numbers(|entry| entry.has_flag(libc::O_CLOEXEC));
        let mut recreated = private_pipes(tid, &entries, &holders);
        let private =
            target.map(|target| private::private_files(&target.export, pid, image, &entries, &holders));
        let (files, offers) = private.transpose().map_err(failed)?.unwrap_or_default();
        recreated.extend(files);

        // A fork rarely uses what it has inherited. If it does, it must be able to come home.
        let may_return =
            |target: &Session| target.export.view().is_plain() && target.export.device_obstacle().is_none();
        let parent = proc::parent(pid).filter(|_| is_alone && target.is_some_and(may_return));
        let (mut ties, mut inherited) = (Vec::new(), Vec::new());

        let (mut copies, mut queues) = (Vec::with_capacity(entries.len()), Vec::new());
        for entry in entries {
            let (number, flags) = (entry.number, entry.info.flags());
            let original = recreated
                .iter()
                .find(|other| same_open_file(ThreadFd::new(tid, other.number), ThreadFd::new(tid, number)));
            let can_be_tied = original.is_none() && entry.can_be_tied().map_err(failed)?;
            let mut tie = can_be_tied.then(|| holders.tie(&entry)).flatten();
            let staying = tie.take_if(|tie| {
                entry.class() != FileClass::Signalfd
                    && tie.holders.iter().any(|(holder, _)| Some(*holder) == parent)
            });
            let is_staying_epoll = staying.is_some() && entry.class() == FileClass::Epoll;
            inherited.extend(staying);

            let object = match original {
                Some(original) if original.number == number => continue,
                Some(original) => {
                    let of = original.number;
                    if original.object == Inherited::Proc {
                        image.bindings.push(Binding::Duplicate { number, of, flags });
                    }
                    Some(Inherited::Duplicate { number: of })
                }
                None if is_staying_epoll => None,
                None if entry.class() == FileClass::Epoll => {
                    let watched =
                        open_files::epoll_registrations(ThreadFd { tid, number }, tie.as_mut(), &signalfds)?;
                    // Each member of a group gets handles of its own, so none could poll the files that another has registered.
                    if let (Some(tie), Some(_)) = (&mut tie, target) {
                        tie.holders.clear();
                    }
                    image.bind_signal_watches(number, &watched, &signalfds);
                    Some(Inherited::Epoll { flags, watched })
                }
                None if entry.class() == FileClass::Signalfd => {
                    let spec = capture::object(FileClass::Signalfd, [Some(entry.copy.as_fd()), None]);
                    let making = Some(Box::new(spec.map_err(|errno| failed(errno.into()))?));
                    Some(Inherited::NodeLocal {
                        object: number.into(),
                        end: 0,
                        spec: making,
                    })
                }
                None => entry.process_file(pid, image),
            };

            ties.extend(tie);
            match object {
                Some(object) => recreated.push(Descriptor { number, object }),
                None if is_staying_epoll => copies.push((number as RawFd, entry.copy)),
                None => match entry.obstacle(tid).map_err(failed)? {
                    Some(row) => return Err(entry.refuse(row)),
                    None => {
                        if entry.queued_count() > 0 {
                            queues.push(copies.len());
                        }
                        copies.push((number as RawFd, entry.copy));
                    }
                },
            }
        }

        // An instance at home cannot watch a file that leaves.
        for tie in &inherited {
            for ((number, ..), index) in FdInfo::of(tid, tie.number)?.registrations() {
                if recreated.iter().any(|open| {
                    is_watched(
                        ThreadFd::new(tid, open.number),
                        ThreadFd::new(tid, tie.number),
                        number,
                        index,
                    )
                }) {
                    return Err(tie.refusal.clone());
                }
            }
        }

        Ok(Self {
            process,
            copies,
            queues,
            recreated,
            closed_on_execve,
            offers,
            ties,
            inherited,
        })
    }

    /// Refuses the migration if an open directory's inode number would differ on the node. The process may be
    /// walking a directory tree, and would no longer recognize the directory.
    pub(super) fn refuse_renumbering(&self, shown: impl Fn(u64, u64) -> u64) -> Result<(), MoveError> {
        let is_renumbered = |(_, copy): &&(RawFd, OwnedFd)| {
            rustix::fs::fstat(copy).is_ok_and(|file| {
                FileType::from_raw_mode(file.st_mode).is_dir()
                    && shown(file.st_dev, file.st_ino) != file.st_ino
            })
        };
        self.copies
            .iter()
            .find(is_renumbered)
            .map_or(Ok(()), |(number, _)| Err(MoveError::Renumbered(*number)))
    }
}

impl Entry {
    fn all(tid: Pid, process: &OwnedFd) -> io::Result<Vec<Self>> {
        let read = |(number, link)| {
            Ok(Self {
                number,
                link,
                info: FdInfo::of(tid, number)?,
                copy: pidfd_getfd(process, number as RawFd, PidfdGetfdFlags::empty())?,
            })
        };
        proc::links(tid)?.into_iter().map(read).collect()
    }

    fn class(&self) -> FileClass {
        FileClass::of(&self.link)
    }

    fn can_be_tied(&self) -> io::Result<bool> {
        Ok(match self.class() {
            FileClass::File if !self.has_flag(libc::O_PATH) => {
                FileType::from_raw_mode(rustix::fs::fstat(&self.copy)?.st_mode).is_dir()
            }
            class => matches!(class, FileClass::Epoll | FileClass::Signalfd),
        })
    }

    fn has_flag(&self, flag: i32) -> bool {
        self.info.flags() & flag as u32 != 0
    }

    fn refuse(&self, row: Row) -> Refusal {
        open_files::refuse(row, self.number, &self.link)
    }

    /// Describes how the node reopens one of the migrating process's own `/proc/PID` files. Returns `None` if
    /// this descriptor refers to anything else.
    fn process_file(&self, pid: Pid, image: &mut Image) -> Option<Inherited> {
        let name = str::from_utf8(&self.link)
            .ok()?
            .strip_prefix(&format!("/proc/{pid}/"))?;
        let (flags, offset) = (self.info.flags(), self.info.number::<u64>("pos")?);
        // The node generates these files, instead of showing its own kernel's.
        if ["io", "stat", "status"].contains(&name) {
            return Some(Inherited::Path {
                path: self.link.clone(),
                flags,
                offset: offset as i64,
            });
        }

        let is_bound = PROCESS_FILES.contains(&name.split('/').next()?)
            && image.bind_proc_file(self.number, name, flags, offset);
        is_bound.then_some(Inherited::Proc)
    }

    /// Returns why this open file prevents migration to a node, if it does.
    fn obstacle(&self, leader: Pid) -> io::Result<Option<Row>> {
        let path = std::ffi::OsStr::from_bytes(&self.link).as_ref();
        if self.has_flag(libc::O_PATH) {
            let row = match FileType::from_raw_mode(rustix::fs::fstat(&self.copy)?.st_mode) {
                FileType::Directory => Some(rows::REMOVED_DIRECTORY),
                FileType::Symlink | FileType::Socket => Some(rows::REMOVED_LINK),
                _ => None,
            };
            return Ok(row.filter(|_| self.link.ends_with(b" (deleted)") && !leads_to(path, &self.copy)));
        }

        let owner = Owner::of(self.copy.as_fd())?;
        if owner.kind == owner::THREAD
            && owner.id != leader
            && std::fs::exists(format!("/proc/{leader}/task/{}", owner.id))?
        {
            return Ok(Some(rows::THREAD_OWNER));
        }
        if self.class().is_forwardable() {
            return Ok(None);
        }

        let status = rustix::fs::fstat(&self.copy)?;
        let is_lease = |kind: &str| !["POSIX", "FLOCK", "OFDLCK"].contains(&kind);
        Ok(match FileType::from_raw_mode(status.st_mode) {
            _ if self.class() == FileClass::IoUring => Some(rows::IO_URING),
            _ if self.class().is_anonymous_inode() => Some(rows::KERNEL_OBJECT),
            _ if self.info.locks().any(|lock| is_lease(&lock.kind)) => Some(rows::LEASE),
            FileType::Fifo | FileType::Socket => None,
            FileType::RegularFile => FileSystemType::of(&self.copy)?
                .has(Property::SpecialFiles)
                .then_some(rows::UNKNOWN),
            FileType::Directory if self.info.locks().next().is_some() => Some(rows::DIRECTORY_LOCK),
            // `F_NOTIFY` leaves no other trace.
            FileType::Directory if owner.id != Pid::NONE => Some(rows::DIRECTORY_NOTIFICATION),
            FileType::Directory => (!leads_to(path, &self.copy)).then_some(rows::REMOVED_DIRECTORY),
            FileType::CharacterDevice => {
                // A terminal that was hung up fails with `EIO`.
                let is_known = proc::memory_device(&status).is_some()
                    || matches!(rustix::termios::tcgetwinsize(&self.copy), Ok(_) | Err(Errno::IO));
                (!is_known).then_some(rows::DEVICE)
            }
            FileType::BlockDevice => Some(rows::DEVICE),
            _ => Some(rows::UNKNOWN),
        })
    }

    fn queued_count(&self) -> usize {
        self.info.queued_descriptors()
    }

    /// Returns whether this is a Unix socket whose receive queue may hold descriptors (`SCM_RIGHTS`).
    fn may_carry_descriptors(&self) -> bool {
        rustix::net::sockopt::socket_domain(&self.copy) == Ok(AddressFamily::UNIX)
            && (self.queued_count() > 0 || has_unread(self.copy.as_fd()))
    }
}

/// Finds the pipes that only the migrating process has open. Returns one entry per pipe end, from which the
/// node recreates the pipe. Pipes that might be shared stay at home.
fn private_pipes(tid: Pid, entries: &[Entry], holders: &Others) -> Vec<Descriptor> {
    let mut pipes: Vec<&Entry> = entries.iter().filter(|entry| entry.class().is_pipe()).collect();
    if entries.iter().any(Entry::may_carry_descriptors) {
        return Vec::new();
    }

    pipes.sort_by_key(|entry| &entry.link);
    let mut budget = CONTENTS_BYTES_MAX;
    let describe = |all: &[&Entry]| {
        let end = |access| {
            all.iter()
                .copied()
                .find(|entry| entry.info.flags() as i32 & libc::O_ACCMODE == access)
        };
        let ends = [end(libc::O_RDONLY)?, end(libc::O_WRONLY)?];
        let is_plain = |entry: &&Entry| {
            ends.iter()
                .any(|end| same_open_file(ThreadFd::new(tid, end.number), ThreadFd::new(tid, entry.number)))
                && !entry.has_flag(libc::O_ASYNC)
                && Owner::of(entry.copy.as_fd()).is_ok_and(|owner| (owner.id, owner.signal) == (Pid::NONE, 0))
        };
        if !all.iter().all(is_plain) || holders.of_pipe(ends[0].class()) != Holders::None {
            return None;
        }

        let object = capture::object(ends[0].class(), ends.map(|end| Some(end.copy.as_fd()))).ok()?;
        if !matches!(object.contents, Contents::Pipe { capacity, .. } if capacity <= PIPE_BYTES_MAX as u64) {
            return None;
        }

        budget = budget.checked_sub(wire::encode(&object).ok()?.len())?;
        let mut spec = Some(Box::new(object));
        let first = ends[0].number.min(ends[1].number);
        Some([0, 1].map(|end: u8| {
            let number = ends[usize::from(end)].number;
            let making = spec.take_if(|_| number == first);
            Descriptor {
                number,
                object: Inherited::NodeLocal {
                    object: first.into(),
                    end,
                    spec: making,
                },
            }
        }))
    };

    pipes
        .chunk_by(|one, other| one.link == other.link)
        .filter_map(describe)
        .flatten()
        .collect()
}
