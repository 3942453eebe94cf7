//! Prepares a sandbox for contained jobs, and turns a new guest into a job's [relay](afield_contain).

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use afield_abi::filter::FilterOptions;
use afield_abi::syscalls::ContainedFilter;
use afield_contain::{Program, Relay, Settings, Step as _, storage};
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::pid_max::HIGH;
use afield_guests::sys::{credentials, process};
use afield_link::contain::{Containment, NOTIFY_SOCKET};
use afield_link::wire::{Inherited, Spawn, SpawnError, plain_error};
use afield_linux::{Errno, Pid};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags};
use rustix::process::DumpableBehavior;
use serde::{Deserialize, Serialize};

use super::{GuestCommand, guest};
use crate::session::SessionOptions;

/// The threads that each process of a lender's limit may have. The session counts processes, but only at intervals.
const THREADS_PER_GUEST: u64 = 256;

/// A job's first pid, divided by this, is the number of its [next pids](ContainedFilter::next_pids): about ten thousand, and under one
/// in a hundred of all.
const NEXT_PIDS_DIVISOR: u32 = 256;

/// The node's grants to the contained jobs of a session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Terms {
    /// Whether home can use the node's account anyway.
    pub has_account: bool,
    has_cpu_limit: bool,
    lowers_autogroups: bool,
    pub(super) memory_bytes: Option<u64>,
    guests: Option<u32>,
    /// The directory for temporary files. Without one, they are in memory.
    #[serde(skip)]
    storage: Option<PathBuf>,
}

impl Terms {
    pub(super) fn new(options: &SessionOptions) -> Self {
        let limits = &options.limits;
        storage::identify_machine();
        let create = || {
            storage::location::create(&options.volumes, &crate::stored::directory_name(options.key))
                .inspect_err(|error| tracing::warn!("temporary files stay in memory: {error}"))
                .ok()
        };
        Self {
            has_account: options.has_account,
            has_cpu_limit: limits.cpus.is_some(),
            lowers_autogroups: !limits.competes && crate::autogroups::are_in_effect(),
            memory_bytes: limits.memory_bytes,
            guests: limits.guests,
            storage: (options.has_account || limits.directories.has_volumes)
                .then(create)
                .flatten(),
        }
    }

    /// Init must do this before it changes its IDs.
    pub(super) fn open_storage(&self) -> io::Result<Option<OwnedFd>> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        Ok(self
            .storage
            .as_ref()
            .map(|path| rustix::mount::open_tree(rustix::fs::CWD, path, flags))
            .transpose()?)
    }

    /// Completes the sandbox's mounts, once they are init's root.
    pub(super) fn mount(&self, storage: Option<OwnedFd>) -> io::Result<()> {
        std::fs::create_dir(storage::PATH)?;
        let size = std::ffi::CString::new(
            self.memory_bytes
                .map(|bytes| format!("size={bytes}"))
                .unwrap_or_default(),
        )?;
        match storage {
            Some(tree) => rustix::mount::move_mount(
                tree,
                c"",
                rustix::fs::CWD,
                storage::PATH,
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )?,
            None => rustix::mount::mount(
                "tmpfs",
                storage::PATH,
                "tmpfs",
                MountFlags::NOSUID | MountFlags::NODEV,
                Some(size.as_c_str()),
            )?,
        }

        afield_contain::link_ptmx()?;

        // Home may lack that directory, or have no mount there.
        match afield_contain::make_read_only(c"/sys/fs/cgroup").map_err(Errno::from) {
            Ok(()) | Err(Errno::ENOENT | Errno::EACCES | Errno::EINVAL) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Starts a job's other processes, and installs the guests' filter in this one.
pub(super) fn prepare(
    guest: &GuestCommand,
    containment: &Containment,
    terms: &Terms,
    answers: &UnixStream,
) -> Result<Relay, SpawnError> {
    let session = guest::send_and_receive(answers, b"H")
        .step("hello")?
        .ok_or(Errno::EPROTO)
        .step("hello")?;
    afield_linux::process::close_all_but(vec![answers.as_raw_fd(), session.as_raw_fd()]);

    let first = FirstProcess::new(guest, containment, terms).step("descriptors")?;
    let terminal = guest
        .spawn
        .descriptors
        .iter()
        .filter(|it| containment.terminals.contains(&it.number))
        .filter_map(|it| match it.object {
            Inherited::Handle { handle, flags, .. } => {
                Some((flags as i32 & libc::O_ACCMODE, it.number, handle))
            }
            _ => None,
        });
    let path = |(_, _, handle)| format!("/{HIDDEN_DIRECTORY}/{handle}");
    let settings = Settings {
        containment,
        pid: guest.spawn.pid,
        input: terminal.clone().find(|(_, number, _)| *number == 0).map(path),
        terminal_proxies: terminal.clone().map(path).collect(),
        terminal: terminal.max().map(path),
        first_free: guest::first_free(&guest.spawn.descriptors),
        memory_bytes: terms.memory_bytes,
        has_account: terms.has_account,
        home_temporary: home_temporary(&guest.spawn),
    };
    let relay = afield_contain::start(&settings, session, &first)?;

    guest::install_filter(guest, &FilterOptions::default(), answers).step(SpawnError::FILTER)?;
    Ok(relay)
}

fn home_temporary(spawn: &Spawn) -> Option<PathBuf> {
    let mut values = spawn
        .environment
        .iter()
        .filter_map(|it| it.strip_prefix(b"TMPDIR="));
    let path = values.find(|path| !path.is_empty()).unwrap_or(b"/tmp");
    path.starts_with(b"/").then(|| OsStr::from_bytes(path).into())
}

struct FirstProcess {
    spawn: Spawn,
    filter: ContainedFilter,
    threads_max: Option<u64>,
}

impl FirstProcess {
    fn new(guest: &GuestCommand, containment: &Containment, terms: &Terms) -> Result<Self, Errno> {
        let mut spawn = guest.spawn.clone();
        if !containment.keeps_tmpdir {
            let own = afield_contain::temporary_directory(containment, spawn.pid);
            spawn
                .environment
                .retain(|variable| !variable.starts_with(b"TMPDIR="));
            spawn.environment.push(format!("TMPDIR={own}").into_bytes());
        }

        // A tmux client passes its terminal to the server, so neither can be at home. With one socket, each would replace the other's.
        let of_tmux = [&b"TMUX="[..], b"TMUX_PANE=", b"TMUX_TMPDIR="];
        (spawn.environment).retain(|variable| !of_tmux.iter().any(|name| variable.starts_with(name)));
        let sockets = afield_contain::temporary_directory(containment, spawn.pid);
        spawn
            .environment
            .push(format!("TMUX_TMPDIR={sockets}").into_bytes());

        let notify = |name: &str| format!("NOTIFY_SOCKET={name}").into_bytes();
        let given = notify(NOTIFY_SOCKET);
        for variable in spawn
            .environment
            .iter_mut()
            .filter(|variable| **variable == given)
        {
            *variable = notify(&afield_contain::notify_socket(containment, guest.spawn.pid));
        }

        let mut filter = ContainedFilter {
            has_account: terms.has_account,
            has_cpu_limit: terms.has_cpu_limit,
            lowers_autogroups: terms.lowers_autogroups,
            is_root: spawn.ids[..3].contains(&0),
            has_directories: guest.has_directories,
            has_single_owner: guest.correct_owners,
            shares_directory: spawn
                .descriptors
                .iter()
                .any(|open| open.object.directory_handle().is_some()),
            sockets: containment.sockets.clone(),
            mirrors_locks: afield_contain::mirrored_temporary(containment, spawn.pid).is_some(),
            ..ContainedFilter::default()
        };
        for descriptor in &mut spawn.descriptors {
            let is_replaced =
                containment.relayed_terminal.is_some() && containment.terminals.contains(&descriptor.number);
            match &mut descriptor.object {
                object if is_replaced => {
                    *object = Inherited::Device {
                        name: "null".to_owned(),
                        flags: 0,
                    }
                }
                Inherited::Handle { stream: true, .. } => filter.streams.push(descriptor.number),
                Inherited::Handle { .. } => filter.shares_offset = true,
                // The process still has init's capabilities when it opens this.
                Inherited::Path { flags, .. } if *flags as i32 & libc::O_PATH == 0 => {
                    *flags |= libc::O_DIRECTORY as u32
                }
                Inherited::Path { .. } | Inherited::Device { .. } | Inherited::Duplicate { .. } => {}
                _ => return Err(Errno::EINVAL),
            }
        }
        Ok(Self {
            spawn,
            filter,
            threads_max: terms.guests.map(|guests| u64::from(guests) * THREADS_PER_GUEST),
        })
    }

    fn restrict(&self) -> io::Result<OwnedFd> {
        if let Some(most) = self.threads_max {
            credentials::set_limit(libc::RLIMIT_NPROC, most, most)?;
        }
        credentials::keep_member_capabilities(self.filter.is_root)?;
        credentials::set_no_new_privs()?;

        // Until `execve`, a core dump would hold the session's memory.
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

        // Under a lower limit, pids soon wrap around.
        let own = Pid::current().get();
        let filter = ContainedFilter {
            next_pids: own..own + own / NEXT_PIDS_DIVISOR,
            lowest_pid: if own >= HIGH { HIGH } else { 0 },
            ..self.filter.clone()
        };
        afield_linux::seccomp::listen(&filter.build())
    }

    /// Like `execvp`.
    fn search_and_execute(&self) -> io::Error {
        let Spawn {
            program,
            arguments,
            environment,
            ..
        } = &self.spawn;
        let error = match program.contains(&b'/') {
            true => process::execute(program, arguments, environment),
            false => guest::search_and_execute(&self.spawn),
        };
        if Errno::from(&error) != Errno::ENOEXEC {
            return error;
        }

        let shell = [&b"/bin/sh"[..], b"-c", br#"exec "$0" "$@""#, program].map(<[u8]>::to_vec);
        process::execute(
            &shell[0],
            &[&shell, arguments.get(1..).unwrap_or_default()].concat(),
            environment,
        )
    }
}

impl Program for FirstProcess {
    fn prepare(&self, hidden: &OwnedFd) -> Result<OwnedFd, SpawnError> {
        let mut step = String::new();
        guest::inherit(&self.spawn, hidden, None, &mut step).step(&step)?;
        self.restrict().step(SpawnError::FILTER)
    }

    /// Home has been notified that the job has started, so a failure is reported as by `env`.
    fn execute(&self) -> ! {
        let errno = Errno::from(
            process::set_blocked(self.spawn.blocked)
                .map_or_else(|error| error, |()| self.search_and_execute()),
        );

        let name = String::from_utf8_lossy(self.spawn.arguments.first().unwrap_or(&self.spawn.program));
        let name = afield_text::printable(&name);
        // The status remains if standard error is closed.
        let _ = rustix::io::write(
            process::borrow(2),
            format!("afield: {name}: {}\n", plain_error(errno)).as_bytes(),
        );
        afield_linux::process::exit(if errno == Errno::ENOENT { 127 } else { 126 })
    }
}
