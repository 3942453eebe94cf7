//! Loads a checkpoint's memory and threads into newly forked processes at home, or has the agent restore them
//! on a node.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use afield_deputy::run::descriptors::Inventory;
use afield_image::{Credentials, Restore, ThreadId};
use afield_link::wire::{self, Inherited};
use afield_linux::{Pid, ptrace};
use afield_proto::channel::Incoming;
use afield_proto::checkpoint::{self, NewDeputy, RestoreRequest};
use afield_rerun::files::LogDirectory;

use super::descriptors::first_mapped;
use super::files::LocatedFiles;
use super::ids::ThreadIds;
use super::skeleton::Report;
use super::{Options, notify};
use crate::error::{Context, Error};
use crate::state::{Target, shown};
use crate::{Checkpoint, Process};

pub(super) struct Loader<'a> {
    /// The process group that gets the terminal.
    pub foreground: Option<Pid>,
    pub checkpoint: &'a Checkpoint,
    pub options: &'a Options,
    /// The credentials for processes that are restored at home.
    pub credentials: Credentials,
    /// The memory locations that hold each checkpointed process's thread ids. A restore must patch them if
    /// the threads get new ids. The processes are in the same order as in `channels`.
    pub ids: Vec<ThreadIds>,
    pub channels: &'a [OwnedFd],
}

/// Rewords a migration error for a restore. The message then suggests `afield restore --force` instead of
/// `afield move --force`.
pub(super) fn reword(why: &str) -> Error {
    Error::Refused(why.replace("`afield move --force` moves", "`afield restore --force` restores"))
}

impl Loader<'_> {
    /// Loads the checkpoint and resumes its programs, at home or on a node. One process has already been
    /// forked for each saved process; this first waits until all of them are ready.
    pub fn load(&self, mut files: LocatedFiles<'_>) -> Result<(), Error> {
        let (state, options) = (&self.checkpoint.state, self.options);
        for channel in self.channels {
            // If a process could not be forked, this is the end of file, and its parent reports the reason.
            rustix::io::read(channel, &mut [0]).context("setting up a process")?;
        }

        let ready = self
            .channels
            .iter()
            .map(await_ready)
            .collect::<Result<Vec<_>, _>>()?;
        let root = state
            .processes
            .iter()
            .zip(&ready)
            .find(|(process, _)| process.pid == state.root);
        let (_, &(pid, _)) = root.ok_or(Error::Inconsistent)?;
        if !options.nodes.is_empty() || options.schedule.is_some() {
            let started = afield_deputy::run::start_agent(&options.runtime, &options.agent_arguments);
            started.map_err(|error| Error::Refused(error.to_string()))?;
            // The agent must see the processes' first changes to files.
            let schedule = options.schedule.clone().map(|mut schedule| {
                let logs = [&options.file, Path::new(&schedule.file)].map(LogDirectory::beside);
                let continues = !options.nodes.is_empty() && logs[0].path() == logs[1].path();
                schedule.continues_us = continues.then_some(state.taken_us);
                schedule
            });
            if let Err(error) = checkpoint::schedule(&options.runtime, pid, schedule) {
                notify(&format!("no further checkpoints will be taken: {error}"));
            }
        }

        if let Some(group) = self.foreground {
            crate::terminal::give(crate::terminal::in_foreground(), group);
        }

        let threads = match options.nodes.is_empty() {
            true => self.load_at_home(&ready),
            false => self.load_on_node(&ready, &files).map(|()| Vec::new()),
        };
        // Without a schedule, the agent leaves the checkpoint to the user.
        let threads = threads.inspect_err(|_| _ = checkpoint::schedule(&options.runtime, pid, None))?;
        files.rewind.commit();
        drop(files);

        for thread in threads {
            // An error means that the process has exited meanwhile.
            let _ = ptrace::detach(thread.outer, 0);
        }
        Ok(())
    }

    /// Makes each forked process execute its saved program, and restores its memory and threads with ptrace.
    /// Returns the threads, which are still stopped.
    fn load_at_home(&self, ready: &[(Pid, Inventory)]) -> Result<Vec<ThreadId>, Error> {
        let processes = &self.checkpoint.state.processes;
        let mut threads = Vec::new();
        for (index, process) in processes.iter().enumerate() {
            let id = ThreadId {
                outer: ready[index].0,
                inner: ready[index].0,
            };
            afield_linux::features::check_restore()
                .and_then(|()| ptrace::seize(id.outer, Restore::TRACE_OPTIONS))
                .context("ptrace (restoring with --on NODE does not need it)")?;
            rustix::io::write(&self.channels[index], &[0]).context("starting its program")?;
            if !ptrace::run_until_exec(id.outer).context("starting its program")? {
                return Err(Error::Refused(format!(
                    "the program of {} cannot be executed",
                    shown(process.name())
                )));
            }
            threads.extend(self.fill(process, id, &self.ids[index])?);
        }

        for (process, (pid, _)) in processes.iter().zip(ready) {
            let attributes = process
                .descriptors
                .iter()
                .filter_map(|(number, target)| match target {
                    Target::Portable(Inherited::Memory(file)) => Some((*number, file.attributes?)),
                    _ => None,
                });
            afield_sharing::set_attributes(*pid, &attributes.collect::<Vec<_>>())
                .context("sealing a memfd")?;
        }
        Ok(threads)
    }

    fn fill(&self, process: &Process, id: ThreadId, ids: &ThreadIds) -> Result<Vec<ThreadId>, Error> {
        let mut image = process.image.clone();
        (image.present, image.credentials) = (None, Some(self.credentials.clone()));
        image.lock_owners.clone_from(&ids.lock_owners);
        let inode = |number: u32| {
            rustix::fs::stat(format!("/proc/{}/fd/{number}", id.outer))
                .ok()
                .map(|file| (file.st_dev, file.st_ino))
        };
        let numbers = (first_mapped(process)..).take(image.files.len());
        // Memory that is only mapped privately has no descriptor.
        let files: Vec<i32> = numbers
            .clone()
            .map(|number| inode(number).map_or(-1, |_| number as i32))
            .collect();
        let mut restore = Restore::begin(id, image, &files)?;
        restore.allow_time_namespace();

        let locked: Vec<_> = process.locks.iter().map(|(number, _)| inode(*number)).collect();
        numbers
            .filter(|number| locked.contains(&inode(*number)))
            .for_each(|number| restore.keep_file(number as i32));
        for &number in &process.closed_on_exec {
            restore.set_cloexec(number)?;
        }

        let filler = restore.filler();
        self.checkpoint
            .memory(process, |chunk| filler.fill(chunk).context("writing its memory"))?;
        Ok(restore.finish()?)
    }

    fn load_on_node(&self, ready: &[(Pid, Inventory)], files: &LocatedFiles<'_>) -> Result<(), Error> {
        let deputy = |((pid, inventory), ids): (&(Pid, Inventory), &ThreadIds)| {
            Ok(NewDeputy {
                pid: *pid,
                inventory: wire::encode(inventory).map_err(|_| Error::Inconsistent)?,
                lock_owners: ids.lock_owners.clone().into_iter().collect(),
            })
        };
        let deputies = ready
            .iter()
            .zip(&self.ids)
            .map(deputy)
            .collect::<Result<Vec<_>, Error>>()?;

        let mut result = Ok(());
        for node in &self.options.nodes {
            if let Err(error) = result {
                notify(&format!("{error}; trying {} instead", node.name));
            }
            let request = RestoreRequest {
                file: self.options.file.clone().into(),
                taken_us: self.checkpoint.state.taken_us,
                node: node.clone(),
                environment: afield_home_sys::process::environment()
                    .into_iter()
                    .map(Vec::from)
                    .collect(),
                force: self.options.force,
                paths: files.paths.iter().map(Into::into).collect(),
                deputies: deputies.clone(),
            };
            result = checkpoint::restore(&self.options.runtime, request, self.channels)
                .map_err(|error| reword(&error.to_string()));
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

fn await_ready(channel: &OwnedFd) -> Result<(Pid, Inventory), Error> {
    let receive = || {
        rustix::io::write(channel, &[0])?;
        let frame = Incoming::default()
            .wait_frame(channel.as_fd())
            .map_err(io::Error::other)?;
        wire::decode::<Report>(&frame.payload).map_err(io::Error::other)
    };
    receive().context("setting up a process")?.map_err(Error::Refused)
}
