//! The sandbox's init process: creates the mounts, forks each job's first guest and reaps guests.

use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use afield_contain::storage::Sweeper;
use afield_devices::{Loan, Parents, Sources};
use afield_fuse_device::revalidator;
use afield_guests::contained::translator;
use afield_guests::sys::process;
use afield_guests::sys::{namespaces, signals, sockets};
use afield_image::Clocks;
use afield_intercept::installer::Helper;
use afield_intercept::{queue_access, segments};
use afield_link::wire::{Hello, SpawnError};
use afield_linux::process::exit;
use afield_linux::{Errno, Pid};
use afield_linux::{UserIds, clone};
use rustix::event::{PollFd, PollFlags};
use rustix::process::{WaitId, WaitIdOptions};

use super::clocks::ChildClocks;
use super::contained::Terms;
use super::ending::SessionEnd;
use super::mounts::{self, SandboxDirectories};
use super::{
    Command, GuestCommand, Ids, SandboxError, Step, become_home_user, filesystems, formats, guest, volumes,
    write_failure,
};

const NO_NETWORK_NAMESPACE: &str = "creating a network namespace, which a node needs unless it is reached by ssh; \
                                    raise user.max_net_namespaces there";

/// The two `/dev/fuse` descriptors of one FUSE connection. The FUSE server reads requests from `serving`;
/// `mounted` is passed to `mount`.
struct Device {
    serving: OwnedFd,
    mounted: OwnedFd,
}

/// Forks the sandbox's init process into new namespaces. Then waits for the sandbox's FUSE server to exit,
/// and answers the remaining FUSE requests with errors. Runs in a helper process that is already in the
/// sandbox's user namespace.
pub(super) fn stage(
    hello: &Hello,
    loan: &Loan,
    session: Pid,
    channel: UnixStream,
    session_end: SessionEnd,
    requests: OwnedFd,
    (has_account, contained): (bool, Option<&Terms>),
) -> Result<(), SandboxError> {
    match enter(hello, loan, session, &channel, has_account, contained) {
        Ok((devices, mut errors)) => {
            drop(channel);
            // The name is only informational.
            let _ = rustix::thread::set_name(c"afield-sandbox");
            let kept = [errors.as_raw_fd(), requests.as_raw_fd()];
            let _ = session_end.watch(devices, &kept, || volumes::serve_mounts(&requests.into()));

            // A panic in the sandbox ends the session, so its report has arrived by now.
            let mut report = [0; libc::PIPE_BUF];
            if let Ok(count) = errors.read(&mut report) {
                std::io::stderr().write_all(&report[..count]).step("logging")?;
            }
            Ok(())
        }
        Err(error) => {
            write_failure(&channel, &error);
            Err(error)
        }
    }
}

/// Forks the sandbox's init process into new namespaces. Beforehand, opens `/dev/fuse` for each FUSE
/// connection and creates a time namespace with home's clocks. Returns the caller's copies of the FUSE
/// descriptors that init will mount, and the other end of init's standard error.
fn enter(
    hello: &Hello,
    loan: &Loan,
    session: Pid,
    mut channel: &UnixStream,
    has_account: bool,
    contained: Option<&Terms>,
) -> Result<(Vec<OwnedFd>, UnixStream), SandboxError> {
    // The session writes the id maps first.
    let mut go = [0; 1];
    channel.read_exact(&mut go).map_err(|_| SandboxError::Died)?;
    let ids = if go[0] == 1 { Ids::Range } else { Ids::Single };
    // The flags of `clone3` are in memory, where a guest can change them after the tracer's check.
    if !has_account && let Err(error) = std::fs::write("/proc/sys/user/max_user_namespaces", "0") {
        tracing::debug!("cannot forbid user namespaces in the sandbox: {error}");
    }
    // The device must be opened in the user namespace that mounts it, and before the IDs change: on a node
    // run as root, /dev/fuse may be accessible only to root.
    let device = || -> Result<OwnedFd, SandboxError> {
        Ok(std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .step("open /dev/fuse")?
            .into())
    };
    let mut devices = Vec::new();
    for _ in 0..filesystems::connection_count(hello) {
        devices.push(Device {
            serving: device()?,
            mounted: device()?,
        });
    }
    let at_home = Clocks([hello.monotonic_ns as i64, hello.boottime_ns as i64]);
    ChildClocks::open()
        .and_then(|mut clocks| clocks.align(at_home.minus(Clocks::of_kernel())))
        .step("a new time namespace (timens_offsets)")?;

    // Unlike the node's log, a socket cannot be reopened through `/proc` by a guest that is being created.
    let (errors, stderr) = UnixStream::pair().step("socketpair")?;
    for end in [&errors, &stderr] {
        end.set_nonblocking(true).step("socketpair")?;
    }

    let fork = |more| {
        let namespaces = libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
        clone::fork_with((namespaces | more | libc::CLONE_PARENT) as u64, 0, None)
    };
    // Guests' sockets are at home, but through a socket pair they could reach the node's abstract sockets.
    let (init, isolated) = match fork(libc::CLONE_NEWNET) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
            (fork(0), if has_account { Ok(()) } else { Err(error) })
        }
        init => (init, Ok(())),
    };
    let init = init.step("clone into mount, pid, net, ipc and uts namespaces")?;

    if init == Pid::NONE {
        let placed = process::place(&stderr, libc::STDERR_FILENO).step("dup2");
        let ready = placed.and(isolated.step(NO_NETWORK_NAMESPACE));
        if let Err(error) =
            ready.and_then(|()| run_init(hello, loan, session, ids, devices, channel, contained))
        {
            write_failure(channel, &error);
        }
        exit(1);
    }
    Ok((devices.into_iter().map(|device| device.mounted).collect(), errors))
}

/// The main function of the sandbox's init process. Returns when the process that created the sandbox has
/// exited, or on error.
fn run_init(
    hello: &Hello,
    loan: &Loan,
    session: Pid,
    ids: Ids,
    devices: Vec<Device>,
    mut channel: &UnixStream,
    contained: Option<&Terms>,
) -> Result<(), SandboxError> {
    namespaces::die_with_parent(None).step("PR_SET_PDEATHSIG")?;
    // The parent is outside our pid namespace, so its pid reads as 0. If the session died before the line
    // above, the channel is closed and our first read ends this process.
    let _ = session;
    namespaces::set_names(&hello.uname[1], &hello.uname[5]).step("sethostname or setdomainname")?;
    // Later, home would only see the link close.
    if afield_linux::features::check_sandbox().is_err() {
        Err(std::io::Error::from_raw_os_error(libc::EPERM)).step("pivot_root")?;
    }
    let numbers = segments::open();
    let clocks = ChildClocks::open().step("timens_offsets")?;
    let queues = queue_access::open_directory();
    let sources = Sources::open(loan)?;
    let storage = contained
        .map_or(Ok(None), Terms::open_storage)
        .step("opening the directory for temporary files")?;
    let registry = formats::register(&hello.resources.formats)?;
    become_home_user(hello, ids, loan.has_groups())?;
    mounts::prepare(
        devices.iter().map(|device| &device.mounted),
        UserIds {
            uid: hello.uid,
            gid: hello.gid,
        },
    )?;
    for Device { serving, mounted } in devices {
        namespaces::join_connection(serving.as_fd(), mounted.as_fd()).step("FUSE_DEV_IOC_CLONE")?;
        sockets::send_with(channel, b"I", serving.as_fd()).step("handshake with the session")?;
        sockets::send_with(channel, b"N", mounted.as_fd()).step("handshake with the session")?;
    }
    for optional in [numbers, queues] {
        match optional {
            Ok(descriptor) => sockets::send_with(channel, b"S", descriptor.as_fd()),
            Err(_) => channel.write_all(b"S"),
        }
        .step("handshake with the session")?;
    }
    // Changing IDs cleared the parent-death signal. (Guests cannot inspect init or its children before
    // `execve`, which have capabilities that guests lack.)
    namespaces::die_with_parent(None).step("PR_SET_PDEATHSIG")?;
    let places = mounts::complete(hello, contained)?;
    if let Some(terms) = contained {
        terms
            .mount(storage)
            .step("mounting the directory for temporary files")?;
    }
    afield_linux::process::close_all_but(
        places
            .numbers()
            .chain([channel.as_raw_fd(), clocks.as_raw_fd()])
            .chain(sources.descriptors())
            .chain(registry.iter().map(AsRawFd::as_raw_fd))
            .collect(),
    );
    let parents = (!loan.is_empty())
        .then(|| super::devices::install(sources, channel))
        .transpose()?;
    channel.write_all(b"R").step("report to the session")?;
    places.report(channel)?;
    serve(channel, &places, clocks, parents.unwrap_or_default())
}

/// The main loop of the sandbox's init process. Reaps children, and executes commands from the process that
/// created the sandbox, until `channel` closes. `_parents` keeps the directories open in which the loan is mounted.
fn serve(
    mut channel: &UnixStream,
    places: &SandboxDirectories,
    mut clocks: ChildClocks,
    mut _parents: Parents,
) -> Result<(), SandboxError> {
    let children = signals::child_descriptor().step("signalfd")?;
    let mut helper: Option<Helper> = None;
    let mut late: Vec<DeferredGuest> = Vec::new();
    let mut revalidator = None;
    let mut contained: Option<(Pid, Sweeper)> = None;
    loop {
        let mut polls = vec![
            PollFd::new(channel, PollFlags::IN),
            PollFd::new(&children, PollFlags::IN),
        ];
        if let Some(helper) = &helper {
            polls.push(PollFd::new(helper, PollFlags::IN));
        }
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut polls, None)).step("poll")?;
        let (command, child) = (!polls[0].revents().is_empty(), !polls[1].revents().is_empty());
        let has_request = polls.get(2).is_some_and(|poll| !poll.revents().is_empty());
        drop(polls);
        if has_request && let Some(helper) = &mut helper {
            helper
                .serve(&places.hidden, &places.roots)
                .step("installing descriptors")?;
        }
        if child {
            let mut drain = [0; 1024];
            // Drain the non-blocking signalfd; the contents are not needed.
            let _ = rustix::io::read(&children, &mut drain);
        }
        // The tracer has already seen these guests exit; init only reaps them.
        while let Some(ended) = process::reap_one() {
            if Some(ended) == revalidator {
                // Without the revalidation helper, file sizes would go stale, so end the sandbox.
                return Ok(());
            }
            match &mut contained {
                Some((translator, _)) if *translator == ended => return Ok(()),
                Some((_, sweeper)) => sweeper.handle_exit(ended),
                None => {}
            }
        }
        if let Some((_, sweeper)) = &mut contained {
            sweeper.poll();
        }

        for DeferredGuest { guest, answers } in std::mem::take(&mut late) {
            late.extend(make_guest(guest, &places.hidden, answers));
        }
        if !command {
            continue;
        }
        let mut length = [0; 4];
        let received = sockets::receive_with(channel, &mut length).step("command")?;
        if received.count == 0 {
            return Ok(());
        }
        channel
            .read_exact(&mut length[received.count..])
            .step("command")?;
        let mut message = vec![0; u32::from_le_bytes(length) as usize];
        channel.read_exact(&mut message).step("command")?;
        let Some(answers) = received.descriptor.map(UnixStream::from) else {
            continue;
        };
        match afield_link::wire::decode::<Command>(&message) {
            Ok(Command::Spawn(guest)) => match clocks.align(Clocks(guest.spawn.clocks_ns)) {
                Ok(()) => late.extend(make_guest(guest, &places.hidden, answers)),
                Err(error) => guest::report(
                    &answers,
                    &SpawnError {
                        step: "a new time namespace".into(),
                        errno: Errno::from(&error),
                    },
                ),
            },
            Ok(Command::SendDescriptors(descriptors)) => match clone::fork_with(0, libc::SIGCHLD, None) {
                Ok(Pid::NONE) => guest::send_descriptors(&descriptors, &places.hidden, answers),
                Ok(_) => {}
                Err(error) => guest::report(
                    &answers,
                    &SpawnError {
                        step: "clone3".into(),
                        errno: Errno::from(&error),
                    },
                ),
            },
            // Init itself must not wait for home. If the fork fails, the session sees the socket close all the same.
            Ok(Command::LookUp(path)) => {
                if let Ok(Pid::NONE) = clone::fork_with(0, libc::SIGCHLD, None) {
                    afield_linux::process::close_all_but(vec![answers.as_raw_fd()]);
                    // Only the lookup matters, not its result.
                    let _ = rustix::fs::lstat(&*path);
                    afield_linux::process::exit(0);
                }
            }
            Ok(Command::StartRevalidator) => {
                let started = revalidator::start(answers.into(), &places.roots);
                revalidator = Some(started.step("start of the revalidation helper")?);
            }
            Ok(Command::StartTranslator) => {
                contained = Some((
                    translator::start(answers).step("start of the translator")?,
                    Sweeper::default(),
                ));
            }
            Ok(Command::StartContainer(settings)) => {
                afield_contain::container::start(&settings, answers.into())
            }
            Ok(Command::StartInstaller) => helper = Some(Helper::new(answers)),
            Ok(Command::AttachVolumes(targets)) => {
                _parents.of_volumes = volumes::attach_in_init(targets, answers)
            }
            Ok(Command::Remount(path, mode)) => super::remounting::remount(path, mode, answers),
            Ok(Command::MakeDirectory(path)) => super::remounting::make_directory(path, answers),
            Ok(Command::Mount(points)) => places.mount(&points, &answers)?,
            Err(error) => guest::report(
                &answers,
                &SpawnError {
                    step: format!("reading the command: {error}").into(),
                    errno: Errno::EPROTO,
                },
            ),
        }
    }
}

/// A postponed request to fork a guest. The guest needs the same pid as at home, but an exiting guest still
/// has that pid.
struct DeferredGuest {
    guest: Box<GuestCommand>,
    answers: UnixStream,
}

/// Forks a new guest with the same pid as at home.
///
/// If an unreaped guest still has that pid, forks nothing and returns the arguments for a later attempt. This
/// happens when a process at home retries after a failed `execve`, or when home reuses a killed process's
/// pid.
fn make_guest(guest: Box<GuestCommand>, hidden: &OwnedFd, answers: UnixStream) -> Option<DeferredGuest> {
    let pid = guest.spawn.pid;
    match clone::fork_with(0, libc::SIGCHLD, Some(pid)) {
        Ok(Pid::NONE) => guest::become_program(&guest, hidden, answers),
        Ok(_) => None,
        Err(error) if error.raw_os_error() == Some(libc::EEXIST) && is_child(pid) => {
            Some(DeferredGuest { guest, answers })
        }
        Err(error) => {
            let error = SpawnError::at_clone(pid, Errno::from(&error));
            guest::report(&answers, &error);
            None
        }
    }
}

/// Returns true if `pid` is a child of the calling process. Does not reap the child.
fn is_child(pid: Pid) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    pid.to_rustix()
        .is_some_and(|pid| rustix::process::waitid(WaitId::Pid(pid), options).is_ok())
}
