//! Reopens the files that restored processes may share. This happens before the processes are forked, so that
//! they inherit the same open file descriptions.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use afield_descriptors::recreate::set_flags;
use afield_home_sys::process::{self, Forked};
use afield_link::wire::Inherited;
use afield_linux::{Pid, pidfd};
use afield_sharing::MemoryFiles;
use rustix::fs::{CWD, OFlags, SeekFrom, inotify};

use super::Resumption;
use super::files::{self, LocatedFiles};
use super::unnamed::UnnamedFiles;
use crate::Checkpoint;
use crate::error::{Context, Error, item};
use crate::sockets::{lost_input, reset_connection};
use crate::state::{Description, Kind, Process, State, Target, as_path, reads, shown};

/// The reopened files of one process being restored from a checkpoint. Each is paired with its descriptor
/// number in the restored process.
pub(super) type Table = Vec<(u32, OwnedFd)>;

/// Returns the first descriptor number to use for a process's mapped files during a restore. It is above all
/// of the process's own descriptors.
pub(super) fn first_mapped(process: &Process) -> u32 {
    process
        .descriptors
        .iter()
        .map(|(number, _)| number + 1)
        .fold(3, u32::max)
}

/// Duplicates `file` to a descriptor number higher than any that the restored processes need.
pub(super) fn set_aside(state: &State, file: impl AsFd) -> Result<OwnedFd, Error> {
    let end = |process: &Process| first_mapped(process) as i32 + process.mapped.len() as i32;
    let base = state.processes.iter().map(end).fold(3, i32::max);
    rustix::io::fcntl_dupfd_cloexec(file, base).context("its descriptors exceed `ulimit -Hn`")
}

/// Reopens a checkpoint's descriptors, and returns one descriptor table per process. For a restore on a node,
/// the tables hold only the files that stay at home with the deputies.
pub(super) fn open_all(
    checkpoint: &Checkpoint,
    files: &LocatedFiles<'_>,
    is_home: bool,
    resumption: Option<&mut Resumption>,
) -> Result<Vec<Table>, Error> {
    let (state, is_resumed) = (&checkpoint.state, resumption.is_some());
    let survivors = resumption.map(|resumption| find_survivors(state, resumption));
    let mut survivors = survivors.unwrap_or_default();
    let mut opener = Opener {
        state,
        files,
        unnamed: UnnamedFiles::create(checkpoint)?,
        objects: HashMap::new(),
        channels: state
            .channels
            .iter()
            .map(|channel| channel.create(is_resumed))
            .collect::<Result<_, _>>()?,
        is_resumed,
    };

    let descriptions =
        (0..state.descriptions.len()).map(|index| opener.description(index, survivors.remove(&index)));
    let descriptions = descriptions.collect::<Result<Vec<_>, _>>()?;
    opener.unnamed.set_attributes(state)?;

    let lent: HashSet<(Pid, u32)> = state
        .processes
        .iter()
        .flat_map(|process| process.borrowed.values().copied())
        .collect();
    let (mut tables, mut memory): (Vec<Table>, _) = (Vec::new(), MemoryFiles::default());
    for process in &state.processes {
        let mapped = (0..process.mapped.len()).filter_map(|index| {
            let object = afield_sharing::mapped_memory(&process.image, index)?;
            Some((first_mapped(process) + index as u32, Target::Portable(object)))
        });
        let (mut table, mapped) = (Table::new(), mapped.collect::<Vec<_>>());
        for (number, target) in process.descriptors.iter().chain(&mapped) {
            let is_lent = lent.contains(&(process.pid, *number));
            let lender = process.borrowed.get(number);
            let borrowed = lender.map(|&(pid, number)| Target::Portable(Inherited::Borrowed { pid, number }));
            let file = match *borrowed.as_ref().unwrap_or(target) {
                Target::Description(index) => match item(&descriptions, index)? {
                    Some(file) => set_aside(state, file)?,
                    None => set_aside(
                        state,
                        process::borrow(state.standard_stream(index, *number).unwrap_or(2) as i32),
                    )?,
                },
                Target::File { file, flags, offset } if !is_home => {
                    // The node opens it again, but would not check it.
                    files.open(file, flags, offset)?;
                    continue;
                }
                _ if !is_home => continue,
                Target::File { file, flags, offset } => set_aside(state, files.open(file, flags, offset)?)?,
                Target::Private { object, end } => set_aside(state, opener.end(object, end)?)?,
                Target::Portable(Inherited::Memory(ref file)) => set_aside(
                    state,
                    memory.open(file, CWD, "/proc").context("its shared memory")?,
                )?,
                Target::Portable(Inherited::Borrowed { pid, number }) => {
                    let earlier = state
                        .processes
                        .iter()
                        .zip(&tables)
                        .filter(|(other, _)| other.pid == pid);
                    let found = earlier
                        .flat_map(|(_, table)| table)
                        .find(|(other, _)| *other == number);
                    set_aside(state, &found.ok_or(Error::Inconsistent)?.1)?
                }
                Target::Portable(Inherited::Path {
                    ref path,
                    flags,
                    offset,
                }) if is_lent => set_aside(state, files::open(as_path(path), flags, offset)?)?,
                // The skeleton adds the registrations, which are tied to its descriptor numbers.
                Target::Portable(Inherited::Epoll { flags, .. }) => set_aside(
                    state,
                    afield_descriptors::recreate::epoll(flags).context("epoll")?,
                )?,
                Target::Portable(_) => continue,
            };
            table.push((*number, file));
        }
        tables.push(table);
    }

    if let Some(modes) = &state.terminal
        && let Some(terminal) = crate::terminal::in_foreground()
    {
        modes.apply(&terminal).context("the terminal's modes")?;
    }
    Ok(tables)
}

/// Selects the deputy's open files to reuse when restoring its job after a node failure. The result is keyed
/// by each file's index in the checkpoint. All other files are closed, which releases their locks and socket
/// addresses.
fn find_survivors(state: &State, resumption: &mut Resumption) -> HashMap<usize, OwnedFd> {
    let (mut inherited, mut survivors) = (std::mem::take(&mut resumption.inherited), HashMap::new());
    for (index, description) in state.descriptions.iter().enumerate() {
        let is_usable = match description.kind {
            Kind::File { file, .. } => state.files.get(file).is_some_and(|file| !file.is_unlinked),
            Kind::Terminal | Kind::Socket(_) => true,
            // Input that the lost process has read is gone, and a peer would receive requests twice.
            Kind::External => match state.standard_stream(index, 0) {
                Some(0) => !resumption.has_read_input,
                stream => stream.is_some() || !reads(description.flags),
            },
            Kind::End { .. } | Kind::Channel { .. } | Kind::Pidfd(_) | Kind::Inotify => false,
        };
        let mode = (OFlags::ACCMODE | OFlags::APPEND | OFlags::PATH).bits();
        let is_it = |file: &OwnedFd| {
            rustix::fs::fstat(file).is_ok_and(|status| (status.st_dev, status.st_ino) == description.identity)
                && rustix::fs::fcntl_getfl(file)
                    .is_ok_and(|flags| (flags.bits() ^ description.flags) & mode == 0)
        };
        if is_usable && let Some(position) = inherited.iter().position(is_it) {
            let file = inherited.remove(position);
            // A possible duplicate must not serve another description, which is reopened instead.
            inherited.retain(|other| {
                matches!(
                    process::same_open_file(other.as_raw_fd(), file.as_raw_fd()),
                    Ok(false)
                )
            });
            survivors.insert(index, file);
        }
    }
    survivors
}

struct Opener<'a> {
    state: &'a State,
    files: &'a LocatedFiles<'a>,
    unnamed: UnnamedFiles,
    /// The descriptors of the pipes, socket pairs and similar objects recreated so far, by their index in the
    /// checkpoint.
    objects: HashMap<usize, [Option<OwnedFd>; 2]>,
    /// The descriptors of each entry of `State::channels`.
    channels: Vec<Vec<OwnedFd>>,
    /// Whether a deputy is performing this restore, after a node failure. `false` means that the user ran
    /// `afield restore`. The difference matters because a deputy's descriptors 0 and 1 are not the job's
    /// standard input and output.
    is_resumed: bool,
}

impl Opener<'_> {
    fn open(&mut self, file: usize, flags: u32, offset: i64) -> Result<OwnedFd, Error> {
        self.unnamed
            .open(file, flags, offset)
            .unwrap_or_else(|| self.files.open(file, flags, offset))
    }

    fn end(&mut self, object: usize, end: u8) -> Result<OwnedFd, Error> {
        let ends = match self.objects.entry(object) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(
                afield_descriptors::recreate::make(item(&self.state.objects, object)?)
                    .context("recreating a pipe, socket pair or timer")?,
            ),
        };
        item(&ends[..], end.into())?
            .as_ref()
            .ok_or(Error::Inconsistent)?
            .try_clone()
            .context("dup")
    }

    /// Recreates the checkpoint's open file description `index`. After a node failure, the deputy may still
    /// have the file open; that descriptor is passed as `survivor` and reused.
    ///
    /// Returns `None` if the restored process should instead inherit a standard stream of `afield restore`.
    fn description(&mut self, index: usize, survivor: Option<OwnedFd>) -> Result<Option<OwnedFd>, Error> {
        let Description {
            flags,
            ref locks,
            ref kind,
            ..
        } = *item(&self.state.descriptions, index)?;
        let stream = self.state.standard_stream(index, 0).filter(|_| !self.is_resumed);
        let is_input = flags as i32 & libc::O_ACCMODE == libc::O_RDONLY
            || self.state.standard_stream(index, 0) == Some(0);

        let file = match (kind, survivor) {
            (&Kind::File { file, offset }, survivor) => {
                let (path, saved) = (item(&self.files.paths, file)?, item(&self.state.files, file)?);
                let is_stream = !saved.is_regular() || self.files.writers.logs.contains(&file);
                let opened = match survivor {
                    Some(survivor) if !is_stream || saved.mode & libc::S_IFMT == libc::S_IFDIR => {
                        let offset = self.files.offset(file, offset)?;
                        // The shell that redirected to this file shares the offset.
                        rustix::fs::seek(&survivor, SeekFrom::Start(offset as u64))
                            .context(path.display())?;
                        survivor
                    }
                    Some(survivor) => survivor,
                    None if !(self.state.is_callers_stream(index) || is_stream && saved.is_regular()) => {
                        self.open(file, flags, offset)?
                    }
                    None if stream.is_some() && is_stream => return Ok(None),
                    None if stream > Some(0) && (saved.is_unlinked || !path.exists()) => {
                        super::notify(&format!(
                            "{} no longer exists, so further output appears here",
                            shown(&saved.path)
                        ));
                        return Ok(None);
                    }
                    None => self.open(file, flags, offset)?,
                };
                locks
                    .iter()
                    .try_for_each(|lock| lock.take(opened.as_fd()))
                    .context(path.display())?;
                return Ok(Some(opened));
            }
            (_, Some(survivor)) => survivor,
            (&Kind::End { object, end }, _) => return self.end(object, end).map(Some),
            (&Kind::Channel { channel, end }, _) => {
                item(&self.state.channels, channel)?.open(item(&self.channels, channel)?, end, flags)?
            }
            // A skeleton replaces this once the process in question exists.
            (Kind::Pidfd(Some(_)), _) => open_pidfd(Pid::current())?,
            (Kind::Pidfd(None), _) => pidfd_of_reaped()?,
            (Kind::Socket(socket), _) => socket.create()?,
            (Kind::Inotify, _) => inotify::init(inotify::CreateFlags::CLOEXEC).context("inotify")?,
            (Kind::Terminal | Kind::External, _) if stream.is_some() => {
                if let Some(stream) = stream.filter(|_| flags & libc::O_NONBLOCK as u32 != 0) {
                    rustix::io::ioctl_fionbio(process::borrow(stream as i32), true).context("O_NONBLOCK")?;
                }
                return Ok(None);
            }
            (Kind::Terminal, _) => return Ok(files::open(Path::new("/dev/tty"), flags, 0).ok()),
            (Kind::External, _) if is_input => lost_input().context("socket")?,
            (Kind::External, _) => reset_connection().context("socketpair")?,
        };
        set_flags(&file, flags & libc::O_NONBLOCK as u32).context("O_NONBLOCK")?;
        Ok(Some(file))
    }
}

pub(super) fn open_pidfd(pid: Pid) -> Result<OwnedFd, Error> {
    pidfd::open(pid).context("pidfd_open")
}

fn pidfd_of_reaped() -> Result<OwnedFd, Error> {
    let forked = process::fork_raw(0, false).map_err(std::io::Error::from);
    let Forked::Parent(child) = forked.context("fork")? else {
        process::exit(0)
    };
    let pidfd = open_pidfd(child);
    process::reap(child);
    pidfd
}
