//! Forks the processes into which a checkpoint is restored.
//!
//! A separate process, the loader, fills their memory and has a socket to each of them. Each new process
//! sends one byte, and gets one back once all of them exist. It sets itself up, sends a [`Report`] and
//! waits. On the loader's next message, the process executes the saved program. For a restore on a node, it
//! executes afield instead and becomes a deputy.
//!
//! A process exits if its socket closes before that message arrives. All signals stay blocked.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, IntoRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use afield_deputy::run::descriptors::Inventory;
use afield_deputy::run::stand_in;
use afield_descriptors::open_files;
use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Forked};
use afield_home_sys::signals::{self, Disposition};
use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_proto::channel;
use rustix::net::RecvFlags;
use rustix::thread::CapabilitySet;

use super::descriptors::{Table, first_mapped, open_pidfd, set_aside};
use super::files::{self, LocatedFiles};
use super::groups::Groups;
use super::namespaces;
use crate::error::{Context, Error, item};
use crate::reading::mapping_flags;
use crate::state::{Kind, Process, State, Target, as_path, shown};
use crate::sys;

/// The setup result of a process that was forked to have a checkpoint restored into it. `Ok` holds the
/// process's pid and, for a restore on a node, the descriptors that the guest will inherit.
pub(super) type Report = Result<(Pid, Inventory), String>;

/// The inputs for forking the processes into which a checkpoint is restored. Each new process inherits its
/// reopened files and its settings from this value.
pub(super) struct Skeletons<'a> {
    state: &'a State,
    files: &'a LocatedFiles<'a>,
    groups: &'a Groups<'a>,
    /// Each saved process, with its reopened descriptors and a socket to the process that will load its
    /// memory.
    members: Vec<(&'a Process, Table, OwnedFd)>,
    is_home: bool,
    has_user_namespace: bool,
}

impl<'a> Skeletons<'a> {
    /// Prepares to fork the processes into which a checkpoint is restored. Also returns a control socket for
    /// each one, to be used by the process that loads their memory.
    pub fn new(
        state: &'a State,
        files: &'a LocatedFiles<'a>,
        groups: &'a Groups<'a>,
        tables: Vec<Table>,
        is_home: bool,
        has_user_namespace: bool,
    ) -> Result<(Self, Vec<OwnedFd>), Error> {
        let (mut members, mut channels) = (Vec::new(), Vec::new());
        for (process, table) in state.processes.iter().zip(tables) {
            let (loaders, own) = UnixStream::pair().context("socketpair")?;
            members.push((process, table, set_aside(state, own)?));
            channels.push(loaders.into());
        }

        Ok((
            Self {
                state,
                files,
                groups,
                members,
                is_home,
                has_user_namespace,
            },
            channels,
        ))
    }

    /// Forks a process for each saved process whose parent is not in the checkpoint. The checkpoint's root
    /// process is skipped unless `includes_root` is set. The children inherit the reopened files, and the
    /// caller's copies are then closed.
    pub fn fork_eldest(self, includes_root: bool) -> Result<(), Error> {
        self.fork_each(|process| {
            self.state.process(process.parent).is_none() && (includes_root || process.pid != self.state.root)
        })
    }

    fn fork_each(&self, is_wanted: impl Fn(&&Process) -> bool) -> Result<(), Error> {
        for process in self.state.processes.iter().filter(is_wanted) {
            if self.groups.fork(process)? == Forked::Child {
                self.become_process(process.pid);
            }
        }
        Ok(())
    }

    /// Prepares the calling process to be restored as the checkpointed process `pid`. Forks the saved
    /// children and sets up the descriptors. Then calls `execve` when the process that directs the restore
    /// asks for it.
    pub fn become_process(&self, pid: Pid) -> ! {
        if let Some((process, table, channel)) = self.members.iter().find(|(process, ..)| process.pid == pid)
        {
            let files = self
                .members
                .iter()
                .flat_map(|(process, table, _)| reopened(process, table));
            let acquired = self
                .groups
                .acquire_terminal(process, files.map(|(_, target, file)| (target, file)));
            let forked = acquired.and_then(|()| self.fork_children(pid));

            let mut kept: Vec<_> = table
                .iter()
                .map(|(_, file)| file)
                .chain([channel])
                .map(AsRawFd::as_raw_fd)
                .collect();
            kept.sort_unstable();
            process::close_all_but(&kept);
            if rustix::io::write(channel, &[0]) == Ok(1) && rustix::io::read(channel, &mut [0]) == Ok(1) {
                signals::allow_any_tracer();
                let set_up = forked.and_then(|()| self.set_up(process, table, channel));
                let report: Report = set_up
                    .map(|inventory| (Pid::current(), inventory))
                    .map_err(|error| error.to_string());
                if channel::send_control(channel.as_fd(), 0, &report, None).is_ok()
                    && matches!(rustix::net::recv(channel, &mut [0], RecvFlags::PEEK), Ok((1, _)))
                {
                    self.execute(process, channel);
                }
            }
        }
        process::exit(EXIT_OWN_FAILURE.into())
    }

    fn fork_children(&self, parent: Pid) -> Result<(), Error> {
        for zombie in self.state.zombies.iter().filter(|zombie| zombie.parent == parent) {
            if sys::fork_as(zombie.pid).context(format_args!("creating process {}", zombie.pid))?
                == Forked::Child
            {
                // `/proc` hides the exit status of a process with more capabilities than the reader.
                let _ = namespaces::limit_capabilities(CapabilitySet::empty());
                super::proxy::die(zombie.status);
            }
        }
        self.fork_each(|process| process.parent == parent)
    }

    fn set_up(&self, process: &Process, table: &Table, channel: &OwnedFd) -> Result<Inventory, Error> {
        if self.has_user_namespace {
            // The loader drops this one too, once the threads have their ids.
            let kept = if self.is_home {
                CapabilitySet::CHECKPOINT_RESTORE
            } else {
                CapabilitySet::empty()
            };
            namespaces::limit_capabilities(kept).context("dropping capabilities")?;
        }

        table
            .iter()
            .for_each(|(number, file)| process::dup_to(file, *number as i32));
        for (number, target, placeholder) in reopened(process, table) {
            if let Some(&Kind::Pidfd(Some(pid))) = self.state.kind_of(target) {
                let pidfd = open_pidfd(if pid == process.pid { Pid::current() } else { pid })?;
                let flags = rustix::fs::fcntl_getfl(placeholder);
                flags
                    .and_then(|flags| rustix::fs::fcntl_setfl(&pidfd, flags))
                    .context("O_NONBLOCK")?;
                process::dup_to(&pidfd, number as i32);
            }
        }
        self.groups.set_foreground(process);

        // Closing the originals later would release the record locks.
        let mut kept: Vec<_> = table
            .iter()
            .map(|(number, _)| *number as i32)
            .chain([channel.as_raw_fd()])
            .collect();
        kept.sort_unstable();
        process::close_all_but(&kept);

        let inventory = match self.is_home {
            true => self.open_own(process, table).map(|()| Inventory::default())?,
            // A directory's other holders may be outside this pid namespace.
            false => Inventory::take_keeping(|_| true).context("its descriptors")?,
        };
        for (number, lock) in &process.locks {
            let path = afield_home_sys::proc::link(&format!("self/fd/{number}")).context("a locked file")?;
            lock.take(process::borrow(*number as i32)).context(shown(&path))?;
        }

        std::env::set_current_dir(as_path(&process.directory)).context(shown(&process.directory))?;
        process::set_umask(process.umask);
        Ok(inventory)
    }

    /// Reopens the mapped files and unshared descriptors of a process that is restored at home.
    fn open_own(&self, process: &Process, table: &Table) -> Result<(), Error> {
        let place = |file: OwnedFd, number: u32| match file.as_raw_fd() == number as i32 {
            true => {
                process::clear_cloexec(&file);
                let _ = file.into_raw_fd();
            }
            false => process::dup_to(&file, number as i32),
        };
        let borrow = |number: u32| process::borrow(number.min(i32::MAX as u32) as i32);
        let open = |path: &[u8], flags, offset| files::open(as_path(path), flags, offset);
        let mut epolls = Vec::new();
        for (number, target) in &process.descriptors {
            let Target::Portable(object) = target else {
                continue;
            };
            let file = match object {
                Inherited::Epoll { watched, .. } if !process.borrowed.contains_key(number) => {
                    epolls.push((*number, watched));
                    continue;
                }
                Inherited::Path { .. } if table.iter().any(|(shared, _)| shared == number) => continue,
                Inherited::Path { path, flags, offset } => {
                    open(&process.renumber(path, Pid::current()), *flags, *offset)?
                }
                Inherited::Device { name, flags } => open(format!("/dev/{name}").as_bytes(), *flags, 0)?,
                Inherited::Proc => open(b"/proc", libc::O_PATH as u32, 0)?,
                Inherited::Duplicate { number } => rustix::io::dup(borrow(*number)).context("dup")?,
                _ => continue,
            };
            place(file, *number);
        }

        for (number, watched) in epolls {
            let registered = open_files::register(borrow(number), watched, borrow);
            registered.context(
                "restoring its epoll instance (a standard stream that it polls must be a pipe or terminal)",
            )?;
        }

        for (number, (index, file)) in
            (first_mapped(process)..).zip(process.mapped.iter().zip(&process.image.files))
        {
            if let Some(index) = index {
                place(
                    files::open(item(&self.files.paths, *index)?, mapping_flags(file), 0)?,
                    number,
                );
            }
        }
        Ok(())
    }

    /// Calls `execve` in a process that is being restored, and returns only on failure. For a restore at
    /// home, the process executes the saved program. For a restore on a node, it executes afield and becomes
    /// the deputy.
    fn execute(&self, process: &Process, channel: &OwnedFd) {
        let string = |text: String| CString::new(text).unwrap_or_default();
        let (program, arguments, environment) = if self.is_home {
            let program = format!(
                "/proc/self/fd/{}",
                first_mapped(process) + process.image.executable
            );
            (program, vec![string(shown(process.name()))], Vec::new())
        } else {
            // Home's kernel consults the deputy's dispositions for `SIGCHLD` and for terminal access.
            for action in process
                .image
                .dispositions
                .iter()
                .filter(|action| action.handler == libc::SIG_IGN as u64)
            {
                if let Err(error) = signals::set_disposition(action.signal.into(), Disposition::Ignore, 0) {
                    tracing::warn!("cannot ignore signal {}: {error}", action.signal);
                }
            }
            process::clear_cloexec(channel);
            let words = [
                "afield".to_owned(),
                stand_in::SUBCOMMAND.to_owned(),
                channel.as_raw_fd().to_string(),
            ];
            (
                "/proc/self/exe".to_owned(),
                words.map(string).to_vec(),
                process::environment(),
            )
        };

        let program = string(program);
        (0..)
            .zip(&process.limits)
            .for_each(|(resource, limit)| process::lower_limit(resource, *limit));
        process::execute(&program, &arguments, &environment);
    }
}

/// Returns the number, saved form and new file of each descriptor of `process` that is in `table`.
fn reopened<'a>(
    process: &'a Process,
    table: &'a Table,
) -> impl Iterator<Item = (u32, &'a Target, &'a OwnedFd)> {
    table.iter().filter_map(|(number, file)| {
        let index = process.descriptors.partition_point(|(other, _)| other < number);
        Some((*number, &process.descriptors.get(index)?.1, file))
    })
}
