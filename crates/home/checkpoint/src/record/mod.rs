//! Builds a checkpoint's state from stopped processes.

mod channels;
mod descriptions;
mod files;
mod outsiders;
mod queues;

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use afield_home_sys::proc;
use afield_image::Image;
use afield_link::migration::MovedGuest;
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::arch::Platform;
use afield_linux::proc::FdInfo;
use afield_linux::{Pid, ThreadFd, pidfd};

use self::descriptions::OpenFile;
pub use self::files::Digests;
use self::files::RecordedFiles;
pub(crate) use self::files::{digest, proc_path, tail_digest};
use crate::ReadWatch;
use crate::error::{Context, Error};
use crate::locks::{Lock, LockKind};
use crate::state::{MemoryRecords, Process, State, Target, Zombie, reads, writes};
use crate::ties::Lenders;
use crate::{Writer, tree};

/// Collects the state for one checkpoint. Call [`add`](Self::add) for each process and then
/// [`capture`](Self::capture) while all are stopped, and [`finish`](Self::finish) once they run again.
pub struct StateRecorder {
    state: State,
    files: RecordedFiles,
    lenders: Lenders,
    /// Whether the job may resume from the checkpoint, with the open files that its deputy still has.
    is_resumable: bool,
    /// Duplicates of the checkpointed processes' descriptors, one per open file description. The order
    /// matches `State::descriptions`.
    open: Vec<OpenFile>,
    /// Detects whether the job reads from its standard input pipe after the checkpoint. A job that resumes
    /// from the checkpoint cannot read such input again.
    pub input: Option<ReadWatch>,
    /// The indices in `State::losses` of those that concern a replaced standard input.
    pub input_losses: Vec<usize>,
}

impl StateRecorder {
    /// Begins the checkpoint that was requested for process `pid`.
    pub fn new(pid: Pid, is_resumable: bool) -> Self {
        Self {
            state: State {
                root: pid,
                taken_us: afield_proto::checkpoint::now_us(),
                ..State::default()
            },
            files: RecordedFiles::default(),
            lenders: Lenders::default(),
            is_resumable,
            open: Vec::new(),
            input: None,
            input_losses: Vec::new(),
        }
    }

    /// Adds the stopped process described by `guest` and `image` to the checkpoint.
    ///
    /// `resolve` returns a descriptor for one of the process's open files. If the file is held open at home
    /// ([`Inherited::handle`]), `resolve` must duplicate the existing descriptor. If the file is identified
    /// by its inode ([`Inherited::File`]), `resolve` may reopen it.
    pub fn add<E: ToString>(
        &mut self,
        mut guest: MovedGuest,
        image: Image,
        memory: MemoryRecords,
        resolve: impl Fn(&Inherited) -> Result<OwnedFd, E>,
    ) -> Result<(), Error> {
        self.state.platform.get_or_insert_with(|| Platform {
            page_bytes: image.origin.cpu.page_bytes(),
            ..Platform::local()
        });

        let pid = guest.spawn.pid;
        let resolve = |object: &Inherited| resolve(object).map_err(|why| Error::Refused(why.to_string()));
        let (mut descriptors, mut private) = (Vec::new(), HashMap::new());
        let (mut unassigned, mut locks) = (record_locks(pid).context("reading record locks")?, Vec::new());
        for Descriptor { number, object } in guest.spawn.descriptors {
            let original = match &object {
                _ if object.directory_handle().is_some() => Some(resolve(&object)?),
                // Only a process at home has a tie for a path.
                Inherited::Path { path, .. }
                    if !path.starts_with(b"/proc/") && guest.ties.iter().any(|tie| tie.number == number) =>
                {
                    Some(pidfd::descriptor_of(pid, number as i32).context("a directory")?)
                }
                _ => None,
            };
            if let Some(original) = original {
                descriptors.push((
                    number,
                    self.add_directory(original, ThreadFd { tid: pid, number })?,
                ));
                guest.ties.retain(|tie| tie.number != number);
                continue;
            }

            let target = match object {
                Inherited::Handle { flags, offset, .. } | Inherited::File { flags, offset, .. } => {
                    let mut open = OpenFile::new(resolve(&object)?, ThreadFd::new(pid, number), flags)?;
                    let fits = |(identity, lock): &mut ((u64, u64), Lock)| {
                        *identity == open.identity
                            && if lock.is_exclusive {
                                writes(flags)
                            } else {
                                reads(flags)
                            }
                    };
                    let count = locks.len();
                    locks.extend(unassigned.extract_if(.., fits).map(|(_, lock)| (number, lock)));
                    match object {
                        // The restored process opens these itself, under its new pid.
                        _ if open.link.starts_with(format!("/proc/{pid}/").as_bytes()) => {
                            Target::Portable(Inherited::Path {
                                path: open.link,
                                flags,
                                offset,
                            })
                        }
                        Inherited::Handle { .. } => Target::Description(self.add_description(open)?),
                        // Only a descriptor at home can take the lock again.
                        _ if locks.len() > count => {
                            (open.flags, open.offset) = (flags, offset);
                            self.open.push(open);
                            Target::Description(self.open.len() - 1)
                        }
                        _ => Target::File {
                            file: self.files.add_open(&open.file, flags, offset)?,
                            flags,
                            offset,
                        },
                    }
                }
                Inherited::NodeLocal { object, end, spec } => {
                    if let Some(spec) = spec {
                        private.insert(object, self.state.objects.len());
                        self.state.objects.push(*spec);
                    }
                    let object = *private.get(&object).ok_or(Error::Inconsistent)?;
                    Target::Private { object, end }
                }
                object => {
                    if let Inherited::Path { path, .. } = &object {
                        self.files.add_directory(path)?;
                    }
                    Target::Portable(object)
                }
            };
            descriptors.push((number, target));
        }

        let (mut objects, mut mapped) = (guest.mapped.iter(), Vec::new());
        for file in &image.files {
            mapped.push(match file.memory {
                true => None,
                false => {
                    let opened = resolve(objects.next().ok_or(Error::Inconsistent)?)?;
                    Some(self.files.add_mapped(&opened, file.writable)?)
                }
            });
        }

        let ended = || Error::Refused(format!("process {pid} has ended"));
        let stat = |field| tree::stat_number(pid, field).ok_or_else(ended);
        let mut directory = proc::link(&format!("{pid}/cwd")).context("its working directory")?;
        if std::fs::metadata(format!("/proc/{pid}/cwd")).is_ok_and(|found| found.nlink() == 0) {
            self.lose(pid, "its working directory has been removed, and will be /");
            directory = b"/".to_vec();
        }

        let borrowed = self
            .lenders
            .resolve(&self.state, pid, &descriptors, &guest.ties)?;
        self.state.processes.push(Process {
            pid,
            arguments: proc::bytes(&format!("{pid}/cmdline")).unwrap_or_default(),
            start_time: proc::start_time(pid).ok_or_else(ended)?,
            parent: Pid::new(stat(4)?),
            group: Pid::new(stat(5)?),
            session: Pid::new(stat(6)?),
            terminal: tree::stat_number(pid, 7).unwrap_or(0),
            foreground: Pid::new(tree::stat_number(pid, 8).unwrap_or(0)),
            user: *tree::status_numbers(pid, "Uid:").get(1).ok_or_else(ended)?,
            directory,
            umask: guest.spawn.umask,
            limits: guest.spawn.limits,
            devices: guest.spawn.devices.unwrap_or_default(),
            descriptors,
            borrowed,
            closed_on_exec: guest.closed_on_execve,
            locks,
            mapped,
            memory,
            image,
        });
        Ok(())
    }

    /// Notes that the checkpoint gets an undo log, and returns the time that identifies both.
    pub fn attach_log(&mut self) -> u64 {
        self.state.has_log = true;
        self.state.taken_us
    }

    fn lose(&mut self, pid: Pid, what: &str) {
        self.state.losses.push(format!("process {pid}: {what}"));
    }

    /// Saves the state that the checkpointed processes share. This covers open files, exited children, and
    /// the contents of pipes and unlinked files. `is_own` must return true for afield's helper processes,
    /// which are ignored. `guests` are all those of the saved guests' jobs. `client` is the command that asked for the checkpoint.
    pub fn capture(
        &mut self,
        writer: &mut Writer,
        client: Pid,
        is_own: impl Fn(Pid) -> bool,
        mut guests: Vec<Pid>,
    ) -> Result<(), Error> {
        let pids: Vec<Pid> = self.state.processes.iter().map(|process| process.pid).collect();
        let mut is_whole_tree = true;
        for &parent in &pids {
            for pid in tree::children(parent)
                .into_iter()
                .filter(|pid| !pids.contains(pid) && !is_own(*pid))
            {
                if pid == client {
                    // A script that saves itself continues as if the command had succeeded.
                    self.state.zombies.push(Zombie {
                        pid,
                        parent,
                        status: 0,
                    });
                } else if !tree::has_exited(pid) {
                    is_whole_tree = false;
                    self.lose(parent, &format!("its child {pid} is not saved"));
                } else if let Some(status) = tree::stat_number(pid, 52) {
                    let status = status as i32;
                    self.state.zombies.push(Zombie { pid, parent, status });
                }
            }
        }

        // An ancestor that shares memory with the requested process is saved too.
        while let Some(parent) = self.state.process(self.state.root).map(|process| process.parent)
            && pids.contains(&parent)
        {
            self.state.root = parent;
        }

        guests.retain(|&pid| !pids.contains(&pid) && pid != client && !is_own(pid) && !tree::has_exited(pid));
        self.describe_open_files(is_whole_tree, &outsiders::Outsiders::new(&self.state, guests)?)?;
        self.files.find_sharers(self.state.root);
        for path in std::mem::take(&mut self.files.detached) {
            let loss = "will be restored as a copy, so further writes will not reach its other hard links";
            self.lose(self.state.root, &format!("{} {loss}", crate::state::shown(&path)));
        }

        self.files.copy_volatile(writer)?;
        for name in self.files.losing_seals() {
            self.lose(self.state.root, &format!("{name} will lose its seals"));
        }
        Ok(())
    }

    /// Hashes the checkpointed processes' mapped files, flushes their written files to disk, and returns the
    /// completed state. The processes may already run again during this slow work.
    pub fn finish(mut self, digests: &mut Digests) -> Result<State, Error> {
        self.state.files = self.files.finish(digests)?;
        Ok(self.state)
    }
}

/// Returns the POSIX locks of a process or deputy, each with its file's device and inode number.
fn record_locks(pid: Pid) -> std::io::Result<Vec<((u64, u64), Lock)>> {
    let mut locks = Vec::new();
    for number in proc::descriptors(pid)? {
        let info = proc::empty_if_gone(FdInfo::of(pid, number))?;
        for lock in info
            .locks()
            .filter_map(Lock::of)
            .filter(|lock| lock.kind == LockKind::Posix)
        {
            let file = proc::empty_if_gone(std::fs::metadata(format!("/proc/{pid}/fd/{number}")).map(Some))?;
            locks.extend(file.map(|file| ((file.dev(), file.ino()), lock)));
        }
    }
    Ok(locks)
}
