//! Sets up a job's first guest between `fork` and `execve`.
//!
//! The sandbox's init forks the guest, which reports to the node's server process over a socket. The guest
//! first sends `H` (hello), to which the kernel attaches the guest's pid. Once traced, the guest sets up
//! everything that a program inherits. It then sends `F` with the descriptor number of its seccomp listener,
//! and waits for the server to take the listener. Finally it calls `execve`, which closes the socket. On
//! failure it sends `E` and an error.
//!
//! In a pre-copy migration, the new process starts with only the guest's mapped files and a second socket
//! open. [Another process](send_descriptors) later opens the guest's descriptors and sends them over that
//! socket.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;

use afield_abi::filter::{self, FilterOptions};
use afield_descriptors::open_files;
use afield_descriptors::recreate::{self, RecreatedObjects};
use afield_fuse_device::HIDDEN_PROC;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::sys::inodes::tie_directory;
use afield_guests::sys::{credentials, namespaces, process, sockets};
use afield_link::wire::{
    Descriptor, INHERITED_DIRECTORY, INHERITED_EPOLL, Inherited, Spawn, SpawnError, SpawnStep,
};
use afield_linux::process::exit;
use afield_linux::{Errno, Pid};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::GuestCommand;

/// Reports why a guest could not be started. `answers` leads to the node's server process, outside the
/// sandbox.
pub(super) fn report(answers: &UnixStream, error: &SpawnError) {
    if let Ok(mut text) = afield_link::wire::encode(error) {
        text.insert(0, b'E');
        // Ignore failure: the session is no longer listening.
        let _ = write_all(answers, &text);
    }
}

/// Writes all of `bytes` to the socket with write(2) rather than send(2). Once the new guest's seccomp filter
/// is installed, socket calls would block on notifications that nothing answers yet.
fn write_all(channel: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let count = rustix::io::retry_on_intr(|| rustix::io::write(channel, bytes))?;
        bytes = &bytes[count..];
    }
    Ok(())
}

/// Sets up the calling process as a guest and executes the program in `spawn`. On failure, sends the error on
/// `answers` and exits.
pub(super) fn become_program(guest: &GuestCommand, hidden: &OwnedFd, answers: UnixStream) -> ! {
    // A successful `execve` frees this process's memory and closes `answers`.
    if let Some((containment, terms)) = guest.spawn.containment.as_ref().zip(guest.contained.as_ref()) {
        match super::contained::prepare(guest, containment, terms, &answers) {
            Ok(relay) => {
                drop(answers);
                relay.run()
            }
            Err(error) => report(&answers, &error),
        }
    } else if let Err(error) = prepare_and_execute(guest, hidden, answers) {
        let (answers, error) = *error;
        report(&answers, &error);
    }
    exit(127)
}

type Failure = Box<(UnixStream, SpawnError)>;

fn prepare_and_execute(guest: &GuestCommand, hidden: &OwnedFd, answers: UnixStream) -> Result<(), Failure> {
    let spawn = &guest.spawn;
    let mut answers = match relocate_channel(answers, &spawn.descriptors) {
        Ok(answers) => answers,
        Err(answers) => {
            return Err(fail(
                answers,
                "moving descriptors",
                &io::Error::from(Errno::EMFILE),
            ));
        }
    };
    let mut step = String::new();
    match prepare(guest, hidden, &mut answers, &mut step) {
        Ok(()) => {}
        Err(error) => return Err(fail(answers, &step, &error)),
    }
    let error = match spawn.program.is_empty() {
        // For a moved guest, execute a placeholder into which its image is restored.
        true => process::execute_bytes(
            afield_image::SKELETON,
            &format!("/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}"),
        ),
        false if guest.has_directories && !spawn.program.contains(&b'/') => search_and_execute(spawn),
        false => process::execute(&spawn.program, &spawn.arguments, &spawn.environment),
    };
    Err(fail(answers, SpawnStep::Execute, &error))
}

/// Executes a program as `execvp` does. Home cannot search the node's directories.
pub(super) fn search_and_execute(spawn: &Spawn) -> io::Error {
    let path = spawn.environment.iter().find_map(|it| it.strip_prefix(b"PATH="));
    let mut failure = Errno::ENOENT;
    for directory in path.unwrap_or(b"/bin:/usr/bin").split(|&byte| byte == b':') {
        let directory = if directory.is_empty() { b"." } else { directory };
        let program = [directory, b"/", &spawn.program].concat();

        let error = process::execute(&program, &spawn.arguments, &spawn.environment);
        match Errno::from(&error) {
            Errno::EACCES => failure = Errno::EACCES,
            Errno::ENOENT | Errno::ENOTDIR => {}
            _ => return error,
        }
    }
    failure.into()
}

fn fail(answers: UnixStream, step: impl Into<SpawnStep>, error: &io::Error) -> Failure {
    Box::new((
        answers,
        SpawnError {
            step: step.into(),
            errno: Errno::from(error),
        },
    ))
}

/// Returns the lowest descriptor number above all of `descriptors`, but at least 3.
pub(super) fn first_free(descriptors: &[Descriptor]) -> RawFd {
    let highest = descriptors.iter().map(|descriptor| descriptor.number).max();
    highest
        .map_or(3, |number| number.saturating_add(1).max(3))
        .min(1 << 20) as RawFd
}

/// Moves the socket `answers` to a number above all of the new guest's `descriptors`. Installing those
/// descriptors then cannot overwrite the socket.
fn relocate_channel(answers: UnixStream, descriptors: &[Descriptor]) -> Result<UnixStream, UnixStream> {
    // The job's numbers may exceed the soft limit here. The guest's own limit is set later.
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: limit.maximum,
        ..limit
    };
    // If the limit is still too low, duplicating the descriptor fails.
    let _ = setrlimit(Resource::Nofile, most);
    match rustix::io::fcntl_dupfd_cloexec(&answers, first_free(descriptors)) {
        Ok(moved) => Ok(moved.into()),
        Err(_) => Err(answers),
    }
}

fn prepare(
    guest: &GuestCommand,
    hidden: &OwnedFd,
    answers: &mut UnixStream,
    step: &mut String,
) -> io::Result<()> {
    let GuestCommand { spawn, seekable, .. } = guest;
    "hello".clone_into(step);
    let given = send_and_receive(answers, b"H")?;
    inherit(spawn, hidden, given, step)?;

    SpawnError::FILTER.clone_into(step);
    let directories = spawn
        .descriptors
        .iter()
        .filter(|open| open.object.directory_handle().is_some());
    let directories: Vec<u32> = directories.map(|open| open.number).collect();
    let is_epoll = |open: &Descriptor| matches!(open.object, Inherited::Handle { flags, .. } if flags & INHERITED_EPOLL != 0);
    let options = FilterOptions {
        trace_shared: !directories.is_empty() || spawn.descriptors.iter().any(is_epoll),
        seekable: match seekable.is_empty() {
            true => directories,
            false => [&seekable[..], &directories, &filter::REDIRECTED].concat(),
        },
        correct_owners: guest.correct_owners,
        limit_files: spawn
            .limits
            .get(libc::RLIMIT_FSIZE as usize)
            .is_some_and(|(soft, _)| *soft != credentials::UNLIMITED),
        notify_ipc: spawn.is_spread,
    };
    install_filter(guest, &options, answers)?;
    process::set_blocked(spawn.blocked)
}

/// Gives the calling process what the program of `spawn` inherits, except for its signal mask.
pub(super) fn inherit(
    spawn: &Spawn,
    hidden: &OwnedFd,
    given: Option<OwnedFd>,
    step: &mut String,
) -> io::Result<()> {
    open_all(&spawn.descriptors, hidden, given, step)?;
    *step = format!("chdir {}", String::from_utf8_lossy(&spawn.directory));
    let directory = std::path::Path::new(std::ffi::OsStr::from_bytes(&spawn.directory));
    without_ptrace(|| namespaces::change_directory(directory))?;
    rustix::process::umask(Mode::from_raw_mode(spawn.umask));
    for (resource, &(soft, hard)) in spawn.limits.iter().enumerate() {
        // `RLIMIT_NPROC` is enforced at home, where the deputies are.
        *step = format!("setrlimit {resource}");
        match resource as u32 {
            libc::RLIMIT_NPROC => {}
            libc::RLIMIT_FSIZE => {
                credentials::set_file_limit(Pid::NONE, soft)?;
            }
            resource => credentials::set_limit(resource, soft, hard)?,
        }
    }
    "credentials".clone_into(step);
    credentials::set_ids_if_changed(spawn.ids)?;
    process::set_dispositions(spawn.ignored);
    Ok(())
}

/// Installs the guests' seccomp filter, and waits until the session has taken its listener.
pub(super) fn install_filter(
    guest: &GuestCommand,
    options: &FilterOptions,
    answers: &UnixStream,
) -> io::Result<()> {
    let (spawn, mut program) = (&guest.spawn, filter::build(options));
    if !afield_linux::seccomp::has_killable_wait() {
        program = program.stopping_first();
    }

    // Set capabilities first: once the filter is installed, such calls are forwarded to home.
    let obeys_modes = guest.has_directories && !spawn.ids[..3].contains(&0);
    credentials::keep_guest_capabilities(spawn.ipc_owner, obeys_modes)?;
    credentials::set_no_new_privs()?;
    let listener = afield_linux::seccomp::listen(&program)?;
    let mut message = vec![b'F'];
    message.extend_from_slice(&listener.as_raw_fd().to_le_bytes());
    send_and_wait(answers, &message)
}

/// Opens a new guest's descriptors, each at the number that the guest expects. In a pre-copy migration, the
/// guest's final descriptors arrive later on the socket `given`.
fn open_all(
    descriptors: &[Descriptor],
    hidden: &OwnedFd,
    mut given: Option<OwnedFd>,
    step: &mut String,
) -> io::Result<()> {
    let base = first_free(descriptors);
    let mut opened: Vec<(RawFd, OwnedFd)> = Vec::with_capacity(descriptors.len());
    let mut handles = HashMap::new();
    let mut own = RecreatedObjects::default();
    let mut memory = afield_sharing::MemoryFiles::default();
    for descriptor in descriptors {
        *step = format!("descriptor {}", descriptor.number);
        if let Inherited::Path { path, .. } | Inherited::File { path, .. } = &descriptor.object {
            step.extend([" (", &String::from_utf8_lossy(path), ")"]);
        }
        let handle = match descriptor.object {
            Inherited::Handle { handle, .. } => Some(handle),
            _ => None,
        };
        // Descriptors that share an open file at home share one here.
        let shared = match descriptor.object {
            Inherited::Duplicate { number } => opened.iter().find(|(other, _)| *other == number as RawFd),
            _ => handle
                .and_then(|handle| handles.get(&handle))
                .and_then(|&index: &usize| opened.get(index)),
        };
        let file = match (shared, &descriptor.object) {
            (Some((_, file)), _) => rustix::io::fcntl_dupfd_cloexec(file, base)?,
            (None, Inherited::Channel) => {
                let given = given.take().ok_or(io::ErrorKind::InvalidInput)?;
                rustix::io::fcntl_dupfd_cloexec(&given, base)?
            }
            (
                None,
                Inherited::NodeLocal {
                    object,
                    end,
                    spec: making,
                },
            ) => {
                let end = own.take(*object, *end, making.as_deref())?;
                rustix::io::fcntl_dupfd_cloexec(&end, base)?
            }
            (None, Inherited::Memory(file)) => {
                rustix::io::fcntl_dupfd_cloexec(memory.open(file, hidden.as_fd(), HIDDEN_PROC)?, base)?
            }
            (None, _) => without_ptrace(|| open(descriptor, hidden, base))?,
        };
        if let Some(handle) = handle {
            handles.entry(handle).or_insert(opened.len());
        }
        opened.push((descriptor.number as RawFd, file));
    }
    // Close the pipe and socket ends that the guest does not hold.
    drop((own, memory));
    "descriptors".clone_into(step);
    // Nothing that owns a descriptor below `base` is used from here on.
    afield_linux::process::close_range(0, base as u32 - 1)?;
    for (number, descriptor) in &opened {
        process::place(descriptor, *number)?;
    }
    drop(opened);
    watch(descriptors)
}

/// Runs `resolve`, which uses a path from home. With all of init's capabilities, that could lead to init's memory in `/proc`.
fn without_ptrace<T>(resolve: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let all = capabilities(None)?;
    let effective = all.effective - CapabilitySet::SYS_PTRACE;
    set_capabilities(None, CapabilitySets { effective, ..all })?;

    let result = resolve();
    set_capabilities(None, all)?;
    result
}

/// Reopens a migrating guest's descriptors and sends them to the process that will run the guest on this
/// node. Runs in a forked helper, which then exits.
///
/// The helper first receives a socket over `answers`. It sends the descriptors on that socket in numerical
/// order, with a dummy for each unused number. It then reports the outcome on `answers`.
pub(super) fn send_descriptors(descriptors: &[Descriptor], hidden: &OwnedFd, answers: UnixStream) -> ! {
    let mut step = "moving descriptors".to_owned();
    match relocate_channel(answers, descriptors) {
        Ok(answers) => {
            if let Err(error) = open_and_send(descriptors, hidden, &answers, &mut step) {
                report(
                    &answers,
                    &SpawnError {
                        step: step.into(),
                        errno: Errno::from(&error),
                    },
                );
            }
        }
        Err(answers) => report(
            &answers,
            &SpawnError {
                step: step.into(),
                errno: Errno::EMFILE,
            },
        ),
    }
    exit(0)
}

fn open_and_send(
    descriptors: &[Descriptor],
    hidden: &OwnedFd,
    answers: &UnixStream,
    step: &mut String,
) -> io::Result<()> {
    "hello".clone_into(step);
    let base = first_free(descriptors);
    let channel = send_and_receive(answers, b"H")?.ok_or(io::ErrorKind::InvalidInput)?;
    let above = rustix::io::fcntl_dupfd_cloexec(&channel, base)?;
    drop(channel);
    open_all(descriptors, hidden, None, step)?;
    "sending descriptors".clone_into(step);
    let there: HashSet<u32> = descriptors.iter().map(|descriptor| descriptor.number).collect();
    let numbers = (0..base as u32).map(|number| match there.contains(&number) {
        true => process::borrow(number),
        false => above.as_fd(),
    });
    let numbers: Vec<BorrowedFd<'_>> = numbers.collect();
    for some in numbers.chunks(sockets::PASSED_MAX) {
        sockets::send_many(above.as_fd(), some)?;
    }
    write_all(answers, b"D")
}

/// Restores the interest lists of a guest's `epoll` instances. Call after all of the guest's descriptors have
/// been installed.
fn watch(descriptors: &[Descriptor]) -> io::Result<()> {
    for descriptor in descriptors {
        let Inherited::Epoll { watched, .. } = &descriptor.object else {
            continue;
        };
        open_files::register(process::borrow(descriptor.number), watched, process::borrow)?;
    }
    Ok(())
}

fn send_and_wait(answers: &UnixStream, message: &[u8]) -> io::Result<()> {
    write_all(answers, message)?;
    match rustix::io::retry_on_intr(|| rustix::io::read(answers, &mut [0]))? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Sends `message` out of the sandbox to the node's server process, and awaits an answer. Returns the
/// descriptor attached to the answer, if any.
pub(super) fn send_and_receive(answers: &UnixStream, message: &[u8]) -> io::Result<Option<OwnedFd>> {
    write_all(answers, message)?;
    let received = sockets::receive_with(answers, &mut [0])?;
    match received.count {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(received.descriptor),
    }
}

fn open(descriptor: &Descriptor, hidden: &OwnedFd, base: RawFd) -> io::Result<OwnedFd> {
    const KEPT: u32 = (libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK) as u32;
    let opened = match &descriptor.object {
        Inherited::Handle {
            handle,
            flags,
            stream,
            offset,
            ..
        } => {
            let flags = OFlags::from_bits_retain(flags & KEPT) | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(hidden, handle.to_string(), flags, Mode::empty())?;
            if !stream {
                rustix::fs::seek(&opened, rustix::fs::SeekFrom::Start((*offset).max(0) as u64))?;
            }
            opened
        }
        Inherited::Device { name, flags } => {
            if !super::mounts::OWN_DEVICES.contains(&name.as_str()) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            let flags = OFlags::from_bits_retain(flags & KEPT) | OFlags::CLOEXEC;
            rustix::fs::openat(CWD, format!("/dev/{name}"), flags, Mode::empty())?
        }
        Inherited::Path { path, flags, offset } => {
            let kept =
                KEPT | INHERITED_DIRECTORY | (libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW) as u32;
            let flags = OFlags::from_bits_retain(flags & kept) | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(CWD, path.as_slice(), flags, Mode::empty())?;
            if *offset > 0 {
                rustix::fs::seek(&opened, rustix::fs::SeekFrom::Start(*offset as u64))?;
            }
            opened
        }
        Inherited::File {
            path,
            inode,
            flags,
            offset,
            ..
        } => {
            let kept = KEPT
                | INHERITED_DIRECTORY
                | (libc::O_DIRECTORY | libc::O_PATH | libc::O_SYNC | libc::O_DSYNC) as u32;
            let how = OFlags::from_bits_retain(flags & (kept | libc::O_NOFOLLOW as u32)) | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(CWD, path.as_slice(), how, Mode::empty())?;
            recreate::set_hints(&opened, *flags);
            if rustix::fs::fstat(&opened)?.st_ino != *inode {
                return Err(Errno::ESTALE.into());
            }
            if *offset > 0 {
                rustix::fs::seek(&opened, rustix::fs::SeekFrom::Start(*offset as u64))?;
            }
            opened
        }
        Inherited::Proc => {
            rustix::fs::openat(hidden, HIDDEN_PROC, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?
        }
        Inherited::Epoll { flags, .. } => recreate::epoll(*flags)?,
        Inherited::Borrowed { pid, number } => afield_sharing::borrow(*pid, *number)?,
        // `open_all` handles these; `Duplicate` must refer to a descriptor opened earlier.
        Inherited::Duplicate { .. }
        | Inherited::NodeLocal { .. }
        | Inherited::Channel
        | Inherited::Held(_)
        | Inherited::InFlight(_)
        | Inherited::Memory(_) => {
            return Err(io::ErrorKind::InvalidInput.into());
        }
    };

    if let Some(handle) = descriptor.object.directory_handle() {
        tie_directory(opened.as_fd(), handle)?;
    }
    Ok(rustix::io::fcntl_dupfd_cloexec(&opened, base)?)
}
