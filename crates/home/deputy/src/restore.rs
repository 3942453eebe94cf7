//! Migrates a guest to home by turning the deputy process into the guest's program.
//!
//! 1. The agent sends the deputy a list of the guest's open files ([`RestoreSpec`]). The deputy opens any
//!    that it lacks.
//! 2. The deputy gives each file the descriptor number that the guest uses, and executes the program.
//! 3. The agent uses ptrace to replace the new address space with the guest's memory.
//!
//! Steps 2 and 3 are irreversible, so they are first tried on a child process. If that trial fails, the guest
//! stays on its node.

use std::cmp::Ordering;
use std::ffi::CString;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::syscalls::HOME_LIMITS;
use afield_descriptors::open_files;
use afield_descriptors::recreate::{self, RecreatedObjects};
use afield_home_sys::process::{self, Forked};
use afield_home_sys::signals;
use afield_image::Credentials;
use afield_link::wire::{Descriptor, Inherited, plain_error};
use afield_linux::Pid;
use afield_proto::messages::RestoreSpec;
use rustix::fs::{CWD, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use crate::Deputy;

/// Returns the first descriptor number to use for memory-mapped files when a guest migrates home. The number
/// is higher than all of the guest's own `descriptors`, and at least 3.
pub fn first_mapped(descriptors: &[Descriptor]) -> u32 {
    let highest = descriptors.iter().map(|descriptor| descriptor.number).max();
    highest.map_or(3, |number| number.saturating_add(1).max(3))
}

/// The state of a migration to home, owned by the deputy's main thread.
#[derive(Debug, Default)]
pub(crate) struct Restore {
    /// `O_PATH` descriptors of the files that the guest has open or mapped, received in advance through
    /// `ToDeputy::RestoreFile`.
    pub(crate) files: Vec<OwnedFd>,
    prepared: Option<PreparedExec>,
    /// The pid of the child forked for a dry run of the guest's migration home. The dry run itself takes
    /// place in a process that this child forks.
    trial: Option<Pid>,
}

impl Restore {
    /// Opens the guest's files and forks a trial process to test migrating home. Returns the deputy's
    /// credentials and a socket to the trial process, or a description of what failed.
    ///
    /// The trial process writes its pid to the socket and waits for one byte. It then executes the guest's
    /// program, and writes an errno if that fails.
    pub(crate) fn prepare(
        &mut self,
        deputy: &Deputy,
        restore_spec: RestoreSpec,
    ) -> Result<(Credentials, OwnedFd), String> {
        let credentials = Credentials::own().map_err(|error| error.to_string())?;
        credentials.check().map_err(|refusal| refusal.to_string())?;
        let files = std::mem::take(&mut self.files);
        let prepared = self
            .prepared
            .insert(PreparedExec::new(deputy, restore_spec, &files)?);
        let failed = |error: std::io::Error| format!("creating a trial process: {error}");
        let (agents, childs) = UnixStream::pair().map_err(failed)?;
        let childs = rustix::io::fcntl_dupfd_cloexec(&childs, prepared.base);
        let childs = childs.map_err(|errno| failed(errno.into()))?;
        let parent = Pid::current();
        let forked = {
            let alone = deputy.workers.quiesce();
            let forked = process::fork_raw(0, false);
            if let Ok(Forked::Child) = forked {
                // These lock guards belong to the parent.
                std::mem::forget(alone);
                afield_sync::forget_held_locks();
            }
            forked
        };

        match forked.map_err(|errno| failed(std::io::Error::from(errno)))? {
            Forked::Parent(pid) => {
                self.trial = Some(pid);
                // A stop of the job's process group must not stall the trial.
                process::join_group(pid, pid);
                process::kill(pid, libc::SIGCONT).map_err(failed)?;

                // The agent attaches to this process before it orders the exec, and a later agent may move it again.
                signals::allow_any_tracer();
                Ok((credentials, agents.into()))
            }
            Forked::Child => {
                drop(agents);
                process::join_group(Pid::current(), Pid::current());
                exit_with(parent);
                // `execve` sets a process's exit signal to `SIGCHLD`, which the program must not receive. So the
                // trial is a grandchild, and this process exits without a signal.
                let parent = Pid::current();
                match process::fork_raw(0, false) {
                    Ok(Forked::Child) => exit_with(parent),
                    Ok(Forked::Parent(trial)) => {
                        process::close_all_but(&[]);
                        process::reap(trial);
                        process::exit(0)
                    }
                    Err(_) => process::exit(0),
                }
                signals::allow_tracer(prepared.restore_spec.agent);
                let is_wanted = rustix::io::write(&childs, &Pid::current().get().to_ne_bytes()).is_ok()
                    && rustix::io::read(&childs, &mut [0]) == Ok(1);
                if is_wanted {
                    let errno = prepared.exec(Some(&childs));
                    let _ = rustix::io::write(&childs, &errno.to_ne_bytes());
                }
                process::exit(0)
            }
        }
    }

    /// Kills and reaps the child forked for a dry run of the guest's migration home. The child gets one
    /// second to exit by itself. Does nothing if there is no such child.
    pub(crate) fn end_trial(self) {
        if let Some(child) = self.trial {
            // It exits when it has reaped the trial, which would otherwise become an orphan.
            process::await_end(child, Duration::from_secs(1));
            process::kill_and_reap(child);
        }
    }

    /// Executes the guest's program. Returns only on failure, after which the deputy is unusable.
    pub(crate) fn exec(mut self) {
        let prepared = self.prepared.take();
        self.end_trial();
        if let Some(prepared) = prepared {
            prepared.exec(None);
        }
    }
}

/// Arranges for the calling process to be killed when `parent` exits. Exits at once if `parent` is already
/// gone.
fn exit_with(parent: Pid) {
    process::end_with_parent(libc::SIGKILL);
    if Pid::current_parent() != parent {
        process::exit(0);
    }
}

/// The descriptors and program path with which a deputy executes the guest's program when the guest migrates
/// home.
#[derive(Debug)]
struct PreparedExec {
    restore_spec: RestoreSpec,
    /// Files opened for the program that is migrating home, each with the descriptor number that it will have
    /// there.
    opened: Vec<(RawFd, OwnedFd)>,
    /// The files on which a guest that is migrating home holds record locks. Each is paired with the
    /// descriptor number that it will have in the restored program. The deputy's original descriptors stay
    /// open too, since closing them would release the locks.
    locked: Vec<(RawFd, Arc<OwnedFd>)>,
    /// All of the deputy's descriptors of files with record locks. Closing or overwriting any of them would
    /// release the locks.
    pinned: Vec<Arc<OwnedFd>>,
    /// Files with record locks, which are opened last when a guest migrates home. Each must be opened
    /// directly at its final descriptor number, because closing a temporary descriptor would release the
    /// locks. An entry holds that number, the guest's descriptor state and an `O_PATH` descriptor of the
    /// file.
    late: Vec<(RawFd, Inherited, OwnedFd)>,
    program: CString,
    /// A descriptor number above all those needed for the restored program's open and mapped files.
    base: RawFd,
}

const PRESERVED_FLAGS: u32 = (libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK) as u32;

impl PreparedExec {
    fn new(deputy: &Deputy, restore_spec: RestoreSpec, files: &[OwnedFd]) -> Result<Self, String> {
        let first = first_mapped(&restore_spec.descriptors);
        let base = first as usize + restore_spec.mapped.len();
        let base = RawFd::try_from(base).map_err(|_| "it has too many descriptors")?;
        let mut pinned: Vec<_> = deputy.open_files.lock().regular_files().cloned().collect();
        pinned.extend(deputy.locks.open().into_iter().map(|(_, file)| file));
        if !restore_spec.locked.is_empty() {
            // A file that cannot be identified could be a locked one, and closing that would release its locks.
            for file in pinned.iter().map(Arc::as_ref).chain(files) {
                rustix::fs::fstat(file).map_err(|errno| {
                    format!(
                        "its locked files: {}",
                        plain_error(afield_linux::Errno::from(errno))
                    )
                })?;
            }
        }
        pinned.retain(|file| {
            rustix::fs::fstat(file).is_ok_and(|status| restore_spec.locked.contains(&status.st_ino))
        });

        let mut prepared = Self {
            opened: Vec::with_capacity(restore_spec.descriptors.len() + restore_spec.mapped.len()),
            program: CString::new(format!("/proc/self/fd/{}", first + restore_spec.program))
                .unwrap_or_default(),
            restore_spec,
            locked: Vec::new(),
            late: Vec::new(),
            pinned,
            base,
        };

        let mut own = RecreatedObjects::default();
        let mapped = (first..).zip(&prepared.restore_spec.mapped);
        let mapped = mapped.map(|(number, object)| (number, object, "its mapped files"));
        let open = prepared.restore_spec.descriptors.iter();
        let open = open.map(|descriptor| (descriptor.number, &descriptor.object, "a descriptor"));
        let all = open.chain(mapped);
        for (number, object, what) in all.clone() {
            let number = number as RawFd;
            let failed = |errno: Errno| {
                format!(
                    "{what} ({number}): {}",
                    plain_error(afield_linux::Errno::from(errno))
                )
            };

            let is_open = number < first as RawFd;
            if let Some(file) = prepared.find_locked(deputy, object, files, is_open) {
                if is_open && let Inherited::File { offset, .. } = *object {
                    rustix::fs::seek(&file, SeekFrom::Start(offset.max(0) as u64)).map_err(failed)?;
                }
                prepared.locked.push((number, file));
                continue;
            }
            if let Some(path) = prepared.locked_path(object, files) {
                let path = rustix::io::fcntl_dupfd_cloexec(path, base).map_err(failed)?;
                prepared.late.push((number, object.clone(), path));
                continue;
            }

            let file = match object {
                Inherited::Duplicate { number: other } => {
                    let found = prepared
                        .opened
                        .iter()
                        .find(|(known, _)| *known == *other as RawFd);
                    let (_, file) = found.ok_or_else(|| failed(Errno::BADF))?;
                    rustix::io::fcntl_dupfd_cloexec(file, base)
                }
                Inherited::NodeLocal {
                    object,
                    end,
                    spec: making,
                } => own
                    .take(*object, *end, making.as_deref())
                    .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL))
                    .and_then(|file| rustix::io::fcntl_dupfd_cloexec(file, base)),
                Inherited::Handle { handle, .. } | Inherited::Held(handle) => {
                    let object = deputy.open_files.get(*handle);
                    let object = object.ok_or_else(|| failed(Errno::BADF))?;
                    rustix::io::fcntl_dupfd_cloexec(&*object.file, base)
                }
                object => {
                    open_file(object, files).and_then(|file| rustix::io::fcntl_dupfd_cloexec(file, base))
                }
            };
            prepared.opened.push((number, file.map_err(failed)?));
        }

        let numbers: Vec<RawFd> = all.map(|(number, ..)| number as RawFd).collect();
        // A file may already be at one of its target numbers and have further ones.
        let is_in_place = |file: &Arc<OwnedFd>| {
            let mut locked = prepared.locked.iter();
            locked.any(|(number, other)| {
                *number == file.as_raw_fd()
                    && (other.as_raw_fd() == *number
                        || matches!(process::same_open_file(other.as_raw_fd(), *number), Ok(true)))
            })
        };
        let is_in_the_way = |file: &Arc<OwnedFd>| numbers.contains(&file.as_raw_fd()) && !is_in_place(file);
        match prepared.pinned.iter().any(is_in_the_way) {
            true => Err(
                "it has locked a file that it has open several times, or has locks and too many descriptors"
                    .to_owned(),
            ),
            false => Ok(prepared),
        }
    }

    /// Returns a file's `O_PATH` descriptor if the guest holds POSIX record locks on the file. `object`
    /// describes the guest's descriptor of that file.
    fn locked_path<'a>(&'a self, object: &Inherited, files: &'a [OwnedFd]) -> Option<&'a OwnedFd> {
        match *object {
            Inherited::Duplicate { number } => {
                let original = self.late.iter().find(|(other, ..)| *other == number as RawFd);
                original.map(|(.., path)| path)
            }
            Inherited::File { node, .. } => files.get(node as usize).filter(|path| {
                rustix::fs::fstat(path).is_ok_and(|status| self.restore_spec.locked.contains(&status.st_ino))
            }),
            _ => None,
        }
    }

    fn open_late(&self) -> Result<(), Errno> {
        let mut padding = Vec::new();
        for (number, object, path) in &self.late {
            // A new descriptor gets the lowest free number.
            loop {
                let next = rustix::io::fcntl_dupfd_cloexec(path, 0)?;
                match next.as_raw_fd().cmp(number) {
                    Ordering::Less => padding.push(next),
                    Ordering::Equal => break,
                    Ordering::Greater => return Err(Errno::BADF),
                }
            }
            let file = match *object {
                Inherited::File { flags, offset, .. } => reopen(path, flags, offset)?,
                Inherited::Duplicate { number } => rustix::io::dup(process::borrow(number as RawFd))?,
                _ => return Err(Errno::INVAL),
            };
            process::clear_cloexec(&file);
            std::mem::forget(file);
        }
        Ok(())
    }

    /// Finds the deputy's descriptor for the guest's file `object`, if the file has record locks. A guest
    /// that migrates home must reuse this descriptor, since closing it would release the locks. `is_open` is
    /// true if `object` is an open descriptor, and false if it is a mapped file.
    fn find_locked(
        &self,
        deputy: &Deputy,
        object: &Inherited,
        files: &[OwnedFd],
        is_open: bool,
    ) -> Option<Arc<OwnedFd>> {
        if self.restore_spec.locked.is_empty() {
            return None;
        }

        let identity = |file: &OwnedFd| {
            let status = rustix::fs::fstat(file).ok()?;
            self.restore_spec
                .locked
                .contains(&status.st_ino)
                .then_some((status.st_dev, status.st_ino))
        };
        match object {
            Inherited::Duplicate { number } => {
                let mut known = self.locked.iter();
                let known = known.find(|(other, _)| *other == *number as RawFd);
                known.map(|(_, file)| Arc::clone(file))
            }
            Inherited::Handle { handle, .. } => {
                let object = deputy.open_files.get(*handle);
                object
                    .map(|object| object.file)
                    .filter(|file| identity(file).is_some())
            }
            Inherited::File { node, flags, .. } => {
                let way = usize::try_from(*node).ok().and_then(|index| files.get(index));
                let wanted = way.and_then(identity)?;
                let access = flags & libc::O_ACCMODE as u32;
                let fits = |has: u32| has == access || !is_open && has == libc::O_RDWR as u32;
                let locks = deputy.locks.open();
                // A mapped file may be held through a handle that is among the program's open descriptors.
                let objects = self.locked.iter().filter(|_| !is_open);
                let objects = objects.map(|(_, file)| (access_of(file), file));
                let mut known = locks
                    .iter()
                    .map(|(access, file)| (*access, file))
                    .chain(objects)
                    .filter(|(_, file)| identity(file) == Some(wanted));
                let known = known
                    .find(|(has, _)| fits(*has))
                    .map(|(_, file)| Arc::clone(file));
                let is_taken = |file: &Arc<OwnedFd>| {
                    is_open && self.locked.iter().any(|(_, other)| Arc::ptr_eq(other, file))
                };
                known.filter(|file| !is_taken(file))
            }
            _ => None,
        }
    }

    /// Sets up the descriptors of a guest that is migrating home, and executes its program. Returns the errno
    /// on failure.
    ///
    /// The deputy first calls this function in a forked process, as a dry run. There, `own` is a socket
    /// connected to the agent, which must stay open until the exec. In the real run, `own` is `None`.
    fn exec(&self, own: Option<&OwnedFd>) -> i32 {
        let restore_spec = &self.restore_spec;
        let opened = self.opened.iter().map(|(_, file)| file);
        let mut keep: Vec<RawFd> = opened.chain(own).map(AsRawFd::as_raw_fd).collect();
        keep.extend(self.pinned.iter().map(AsRawFd::as_raw_fd));
        keep.extend(self.late.iter().map(|(.., path)| path.as_raw_fd()));
        keep.sort_unstable();
        process::close_all_but(&keep);

        // The originals are close-on-exec.
        for (number, file) in &self.opened {
            process::dup_to(file, *number);
        }
        for file in &self.pinned {
            process::clear_cloexec(file);
        }

        for (number, file) in &self.locked {
            if self.pinned.iter().all(|pinned| pinned.as_raw_fd() != *number) {
                process::dup_to(file, *number);
            }
        }
        if let Err(errno) = self.open_late() {
            return errno.raw_os_error();
        }

        // The trial shares its open files with the deputy. It fills the new epoll instances for both, and
        // changes nothing else.
        let is_trial = own.is_some();
        let borrow = |number: u32| process::borrow(number as RawFd);
        for (number, watched) in restore_spec.watches.iter().filter(|_| is_trial) {
            if let Err(errno) = open_files::register(borrow(*number), watched, borrow) {
                return errno.raw_os_error();
            }
        }
        for Descriptor { number, object } in &restore_spec.descriptors {
            match object {
                Inherited::Handle { flags, .. } | Inherited::File { flags, .. } if !is_trial => {
                    // The flags of a file that stayed open here are current, and another process may have changed them.
                    let of_guest = matches!(object, Inherited::File { .. }).then_some(*flags);
                    if let Err(errno) = restore_flags(borrow(*number), of_guest) {
                        return errno.raw_os_error();
                    }
                }
                _ => {}
            }
        }

        process::set_umask(restore_spec.umask);
        for (resource, &limit) in (0..).zip(&restore_spec.limits) {
            // The deputy's own values of `HOME_LIMITS` already apply.
            if !HOME_LIMITS.contains(&resource) {
                process::lower_limit(resource, limit);
            }
        }
        let name = CString::new(restore_spec.name.as_slice()).unwrap_or_default();
        process::execute(&self.program, &[name], &[])
    }
}

/// Copies `O_NONBLOCK` and `O_APPEND` from the guest's flags, `of_guest`, to `file`. While the guest ran on a
/// node, changes to these two flags did not reach home.
pub(crate) fn restore_flags(file: BorrowedFd<'_>, of_guest: Option<u32>) -> Result<(), Errno> {
    let nodes = OFlags::NONBLOCK | OFlags::APPEND;
    let now = rustix::fs::fcntl_getfl(file)?;
    let flags = (now - nodes) | (of_guest.map_or(now, OFlags::from_bits_retain) & nodes);
    // `O_PATH` descriptors have no status flags.
    if now.contains(OFlags::PATH) || flags == now && !now.contains(OFlags::ASYNC) {
        return Ok(());
    }

    // `si_fd` is the descriptor through which `O_ASYNC` was switched on.
    if flags.contains(OFlags::ASYNC) {
        rustix::fs::fcntl_setfl(file, flags - OFlags::ASYNC)?;
    }
    rustix::fs::fcntl_setfl(file, flags)
}

/// Returns the access mode (`O_ACCMODE` bits) of `file`.
fn access_of(file: &OwnedFd) -> u32 {
    let flags = rustix::fs::fcntl_getfl(file).map_or(0, |flags| flags.bits());
    flags & libc::O_ACCMODE as u32
}

/// Reopens the `O_PATH` descriptor `path` with a guest's open `flags`, and seeks to `offset`.
fn reopen(path: &OwnedFd, flags: u32, offset: i64) -> Result<OwnedFd, Errno> {
    let way = format!("/proc/self/fd/{}", path.as_raw_fd());
    let kept = PRESERVED_FLAGS | (libc::O_DIRECTORY | libc::O_PATH | libc::O_SYNC | libc::O_DSYNC) as u32;
    let how = OFlags::from_bits_retain(flags & kept) | OFlags::CLOEXEC | OFlags::NOCTTY;
    let file = rustix::fs::open(way, how, Mode::empty())?;
    recreate::set_hints(&file, flags);
    if offset > 0 {
        rustix::fs::seek(&file, SeekFrom::Start(offset as u64))?;
    }
    Ok(file)
}

fn open_file(object: &Inherited, files: &[OwnedFd]) -> Result<OwnedFd, Errno> {
    match object {
        Inherited::File {
            node, flags, offset, ..
        } => {
            let way = usize::try_from(*node).ok().and_then(|index| files.get(index));
            reopen(way.ok_or(Errno::BADF)?, *flags, *offset)
        }
        // The agent has opened it for the group, and `number` is its place among `files`.
        Inherited::Borrowed { number, .. } => {
            rustix::io::fcntl_dupfd_cloexec(files.get(*number as usize).ok_or(Errno::BADF)?, 0)
        }
        Inherited::Device { name, flags } => {
            let flags = OFlags::from_bits_retain(flags & PRESERVED_FLAGS) | OFlags::CLOEXEC;
            rustix::fs::openat(CWD, format!("/dev/{name}"), flags, Mode::empty())
        }
        Inherited::Path { path, flags, offset } => {
            let kept = PRESERVED_FLAGS | (libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW) as u32;
            let flags = OFlags::from_bits_retain(flags & kept) | OFlags::CLOEXEC;
            let file = rustix::fs::openat(CWD, path.as_slice(), flags, Mode::empty())?;
            if *offset > 0 {
                rustix::fs::seek(&file, SeekFrom::Start(*offset as u64))?;
            }
            Ok(file)
        }
        Inherited::Proc => rustix::fs::open("/proc", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()),
        Inherited::Epoll { flags, .. } => recreate::epoll(*flags),
        Inherited::Handle { .. }
        | Inherited::Duplicate { .. }
        | Inherited::NodeLocal { .. }
        | Inherited::Channel
        | Inherited::Held(_)
        | Inherited::InFlight(_)
        | Inherited::Memory { .. } => Err(Errno::INVAL),
    }
}
