//! Restores a checkpoint on a node by treating the checkpoint file as the source of a migration.
//!
//! `afield restore` has already forked one process at home per saved process, and reopened the saved files.
//! The forked processes become the deputies.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use afield_checkpoint::{Checkpoint, Process};
use afield_deputy::run::descriptors::Inventory;
use afield_deputy::run::stand_in::DeputyHandoff;
use afield_dial::login::waiters::Client;
use afield_life::table::Activity;
use afield_link::migration::Refusal;
use afield_link::wire::{self, DESCRIPTORS_MAX, Inherited};
use afield_linux::Pid;
use afield_proto::channel::Incoming;
use afield_proto::checkpoint::{NewDeputy, RestoreRequest};
use afield_proto::place::NamedNode;
use afield_view::View;

use crate::migration::driver::{Described, Driver, Failure, Sharers, Sink, Snapshot, Source, Tracked};
use crate::migration::native::describe::with_handles;
use crate::migration::node::Node;
use crate::migration::{Migrator, MoveError, RetryPolicy, Watcher};
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::process::lives::{Claim, YIELD_TIME_MAX};
use crate::process::status::join_arguments;
use crate::process::undo;
use crate::session::Session;
use crate::session::guests::handles::new_handles;

/// Restores a checkpoint on a node. `channels` are sockets to the processes that will become the deputies,
/// and `client` is the connection to `afield restore`.
pub(super) fn restore(
    migrator: &Migrator,
    request: &RestoreRequest,
    channels: &[OwnedFd],
    client: &UnixStream,
    watcher: &mut Watcher<'_>,
) -> Result<(), Refusal> {
    let NamedNode { place, name } = &request.node;
    if !migrator
        .connections
        .view_on(place, &View::default(), &request.environment, || None)
        .is_plain()
    {
        return Err(format!("node {name} is restricted; restore it at home or on another node").into());
    }

    let session =
        migrator
            .connections
            .session(place, name, &request.environment, Client::of_move(client.as_fd()));
    let target = session.map_err(MoveError::from)?;
    if let Some(why) = target.link.page_obstacle(None) {
        return Err(why.into());
    }

    let checkpoint = Checkpoint::open(request.file.as_ref())?;
    let state = &checkpoint.state;
    let members = state.processes.iter().zip(&request.deputies).zip(channels);
    let members: HashMap<_, _> = members
        .map(|((process, deputy), channel)| (deputy.pid, (process, deputy, channel)))
        .collect();
    let root = members
        .iter()
        .find(|(_, (process, ..))| process.pid == state.root && state.taken_us == request.taken_us);
    let pid = *root.ok_or("the file has been replaced meanwhile")?.0;
    let mut source = Stored {
        checkpoint: &checkpoint,
        request,
        target: &target,
        job: Job::new(pid, None),
        members,
        described: HashMap::new(),
    };

    let reserved = Claim::new(pid, Activity::Move, YIELD_TIME_MAX)?;
    let mut driver = Driver {
        pid,
        force: request.force,
        retry_policy: RetryPolicy::none(),
        watcher,
        starts: Vec::new(),
    };
    driver.run(&mut source, &mut Node::new(&target))?;
    drop(reserved);
    driver.await_starts()?;
    target.reports.warn_arrival(pid);
    Ok(())
}

struct Stored<'a> {
    checkpoint: &'a Checkpoint,
    request: &'a RestoreRequest,
    target: &'a Arc<Session>,
    job: Arc<Job>,
    /// The processes being restored, by new pid. Each value holds the process's saved state, its future
    /// deputy, and the socket to that deputy.
    members: HashMap<Pid, (&'a Process, &'a NewDeputy, &'a OwnedFd)>,
    described: HashMap<Pid, (Arc<DeputyEntry>, DeputyHandoff)>,
}

impl Source for Stored<'_> {
    fn name(&self) -> &str {
        "a checkpoint"
    }

    fn sharers(&mut self, _: &[Pid]) -> Result<Sharers, Refusal> {
        Ok(Sharers {
            pids: self.members.keys().copied().collect(),
            has_names: false,
        })
    }

    fn track(&mut self, _: Pid) -> Result<Tracked, Refusal> {
        Err("it is not running".into())
    }

    fn stop(&mut self, _: Pid) -> Result<bool, Failure> {
        Ok(false)
    }

    fn describe(&mut self, pid: Pid, _: &[Pid]) -> Result<Described, Refusal> {
        let (target, (process, new, channel)) =
            (self.target, *self.members.get(&pid).ok_or(MoveError::NOT_SAVED)?);
        crate::migration::credentials::check_groups(pid)?;
        let inventory: Inventory = wire::decode(&new.inventory).map_err(MoveError::from)?;
        let handle_first = new_handles(DESCRIPTORS_MAX as u64);
        let descriptors = with_handles(&inventory, handle_first);

        if target.export.files().callers.job_begins(pid) {
            target
                .link
                .node()
                .rights_differ()
                .map_err(|error| MoveError::Session(error.into()))?;
        }
        // The inode numbers that the node sees depend on its mounts.
        target.export.announce_mounts().map_err(MoveError::from)?;

        let (guest, image) = self
            .checkpoint
            .guest(process, pid, descriptors, &new.lock_owners, |index| {
                let path = self.request.paths.get(index).ok_or(MoveError::NOT_SAVED)?;
                let file =
                    std::fs::symlink_metadata(path).map_err(|source| afield_checkpoint::Error::System {
                        what: path.display().to_string(),
                        source,
                    })?;
                Ok::<_, MoveError>((
                    path.clone().into_vec(),
                    target.export.files().tree.inode_shown(file.dev(), file.ino()),
                ))
            })?;

        let deputy = Arc::new(DeputyEntry::new(
            pid,
            Arc::clone(&self.job),
            None,
            channel.try_clone()?,
            Incoming::default(),
        ));
        if let Some(files) = undo::admit(&deputy) {
            for descriptor in inventory.descriptors() {
                if let Inherited::Handle { handle, .. } = descriptor.object {
                    let path = format!("/proc/{pid}/fd/{}", descriptor.number);
                    let file = std::fs::File::options()
                        .read(true)
                        .custom_flags(libc::O_PATH)
                        .open(path)?;
                    files.insert(handle_first + handle, file)?;
                }
            }
        }

        deputy.hold();
        deputy.status.lock().program.command = join_arguments(&process.arguments);
        let handoff = DeputyHandoff {
            has_semaphores: false,
            inventory,
            handle_first,
            name: process.name().to_vec(),
            arguments: process.arguments.clone(),
            runtime: target.guests.runtime().path().as_os_str().to_owned().into_vec(),
        };
        self.described.insert(pid, (Arc::clone(&deputy), handoff));
        image.restore_nice(deputy.pid);
        Ok(Described {
            deputy,
            snapshot: Snapshot { guest, image },
        })
    }

    fn hand_over(&mut self, pid: Pid) -> Result<(), MoveError> {
        self.target
            .guests
            .deputies()
            .add_arriving(&self.described.get(&pid).ok_or(MoveError::NOT_SAVED)?.0);
        Ok(())
    }

    fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError> {
        self.checkpoint
            .memory(self.members.get(&pid).ok_or(MoveError::NOT_SAVED)?.0, sink)
    }

    fn commit(&mut self, pid: Pid) -> Result<(), MoveError> {
        let (target, (deputy, handoff)) =
            (self.target, self.described.get(&pid).ok_or(MoveError::NOT_SAVED)?);
        target.register_running(deputy)?;

        target.reports.log().restored(deputy);
        target.guests.deputies().remove_arriving(pid);
        deputy.send_first_message(handoff);
        if deputy.has_pending() {
            target.guests.channels().await_writable(deputy);
        }
        Ok(())
    }

    fn resume(&mut self) {
        for (pid, _) in self.described.drain() {
            self.target.guests.deputies().remove_arriving(pid);
        }
    }
}
