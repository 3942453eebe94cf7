//! The target side of a pre-copy migration. A new process receives the guest's memory while the guest still
//! runs elsewhere, and the rest of the guest's state once the guest has stopped.
//!
//! The process is created with the guest's pid, working directory and seccomp filter. If any of these changes
//! before the guest stops, another process must be created.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use afield_fuse_server::programs;
use afield_image::{Clocks, Image, Restore};
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::{Descriptor, Inherited, Spawn};
use afield_linux::Pid;
use afield_sync::mpsc;
use afield_trace::{PrecopyState, Watch};
use tracing::debug;

use super::siblings::{Heap, Sibling};
use super::{Moves, arrival, sharing};
use crate::spawner::{DescriptorTransfer, PrecopySpawn, Task};

/// Maximum number of descriptors, counted from 0, reserved for a guest during a pre-copy migration. The
/// target node opens the guest's memory-mapped files at higher numbers, so that they cannot collide with the
/// guest's own descriptors.
const FIRST_MAX: u64 = 8192;

/// Number of descriptors that a forked process must have room for, besides two for each mapped file.
const FORK_SPARE_MIN: usize = 16;

/// Timeout for reopening the guest's descriptors, which may need many round trips to home.
const REOPEN_TIMEOUT: Duration = Duration::from_mins(1);

/// A migrating guest's new process on the target node. It receives the guest's memory while the guest still
/// runs on the source machine.
pub(super) struct Precopy<'a> {
    /// The guest's working directory, IDs, resource limits and other process settings when pre-copy started.
    spawn: Spawn,
    seekable: Vec<u32>,
    /// The lowest descriptor number for temporary use while restoring a migrating guest. Lower numbers are
    /// reserved for the guest's own descriptors. The temporary ones are the memory-mapped files and a socket
    /// for receiving descriptors.
    first: u32,
    /// The socket for sending a migrating guest's descriptors to its new process. That process has the other
    /// end at descriptor `number`.
    channel: OwnedFd,
    number: u32,
    /// Set if the guest has much memory in common with other processes at its source.
    pub(super) heap: Option<Heap<'a>>,
    is_forked: bool,
}

/// Creates the process and memory mappings for a guest that is migrating to this node. They receive the
/// guest's pages while the guest still runs on the source machine (pre-copy).
pub(super) fn prepare(moves: &Moves, guest: MovedGuest) -> Result<(Restore, Precopy<'_>), Refusal> {
    let supervisor = &moves.supervisor;
    let MovedGuest {
        mut spawn,
        mapped,
        image,
        ..
    } = guest;
    let pid = spawn.pid;
    let mut image = arrival::decode(&image, mapped.len())?;
    // They have no pages to pre-copy, and their descriptors would take numbers that the guest needs.
    image.remove_semaphores();
    if mapped.iter().any(|file| matches!(file, Inherited::Handle { .. })) {
        return Err(Refusal::new("it has mapped a descriptor from home"));
    }
    let open = std::mem::take(&mut spawn.descriptors);
    let seekable: Vec<u32> = open.iter().map(|descriptor| descriptor.number).collect();
    // A guest rarely has descriptors above its `RLIMIT_NOFILE`.
    let limit = spawn
        .limits
        .get(libc::RLIMIT_NOFILE as usize)
        .map_or(0, |limit| limit.0);
    let first = limit.clamp(3, FIRST_MAX) as u32;

    arrival::set_clocks(&mut spawn, &image);
    let (heap, sibling) = moves.siblings.join(&image).unzip();

    // A fork already has its limit on descriptors, so the temporary ones must be below it.
    let has_room = first as usize >= 2 * mapped.len() + FORK_SPARE_MIN;
    if let Some(sibling) = sibling
        .flatten()
        .filter(|sibling| has_room && sibling.fits(&spawn, &image))
    {
        let task = Task::Fork(Box::new(spawn.clone()), Arc::clone(&sibling.template));
        match arrival::start(moves, pid, task) {
            Ok(()) => return prepare_forked(moves, spawn, image, &mapped, first, heap, sibling),
            Err(refusal) => debug!("{pid} is not forked from its sibling: {refusal}"),
        }
    }

    let mut files = Vec::with_capacity(image.files.len());
    let mut objects = mapped.iter().cloned();
    let mut number = first;
    for file in &image.files {
        match (!file.memory).then(|| objects.next()).flatten() {
            Some(object) => {
                files.push(number as i32);
                spawn.descriptors.push(Descriptor { number, object });
                number += 1;
            }
            None => files.push(-1),
        }
    }
    let object = Inherited::Channel;
    spawn.descriptors.push(Descriptor { number, object });
    let (ours, its) = UnixStream::pair()?;
    let prepared = PrecopySpawn {
        spawn: spawn.clone(),
        seekable: seekable.clone(),
        channel: its.into(),
    };
    let program = files.get(image.executable as usize).copied();
    programs::adopt(&moves.files, pid, program, || {
        arrival::start(moves, pid, Task::Prepare(Box::new(prepared)))
    })?;
    sharing::note_mapped(&supervisor.proxies, &moves.files, pid, &mapped)?;
    let restore = supervisor
        .tracer
        .run(move |tracer| tracer.migrations.begin_restore(pid, image, &files, &[]))?;
    let precopy = Precopy {
        spawn,
        seekable,
        first,
        channel: ours.into(),
        number,
        heap,
        is_forked: false,
    };
    Ok((restore?, precopy))
}

/// Gives a fork of a sibling's template the guest's mappings. Its descriptors stay below `limit`.
fn prepare_forked<'a>(
    moves: &Moves,
    spawn: Spawn,
    image: Image,
    mapped: &[Inherited],
    limit: u32,
    mut heap: Option<Heap<'a>>,
    sibling: Arc<Sibling>,
) -> Result<(Restore, Precopy<'a>), Refusal> {
    let (tracer, pid) = (&moves.supervisor.tracer, spawn.pid);
    let number = limit - 2;
    let first = number - mapped.len() as u32;
    let program = first.checked_add(image.executable).map(u32::cast_signed);
    let template = Arc::clone(&sibling.template);
    let (restore, channel) =
        tracer.run(move |tracer| tracer.migrations.begin_forked(pid, image, &template, number))??;

    let files = (3..).zip(mapped.iter().cloned());
    let files = files.map(|(number, object)| Descriptor { number, object });
    let restore = programs::adopt(&moves.files, pid, program, || {
        send_descriptors(moves, pid, files.collect(), channel.try_clone()?)?;
        sharing::note_mapped(&moves.supervisor.proxies, &moves.files, pid, mapped)?;
        tracer.run(move |tracer| {
            tracer
                .migrations
                .map_forked(pid, restore, number + 1, first..number)
        })?
    })?;

    let seekable = sibling.seekable.clone();
    if let Some(heap) = &mut heap {
        heap.inherit(sibling, restore.inherited().to_vec());
    }
    let precopy = Precopy {
        spawn,
        seekable,
        first,
        channel,
        number,
        heap,
        is_forked: true,
    };
    Ok((restore, precopy))
}

/// Opens `descriptors` in the sandbox, and sends them to guest `pid` at the other end of `channel`.
fn send_descriptors(
    moves: &Moves,
    pid: Pid,
    descriptors: Vec<Descriptor>,
    channel: OwnedFd,
) -> Result<(), Refusal> {
    let (answer, sent) = mpsc::channel();
    let transfer = DescriptorTransfer {
        pid,
        descriptors,
        channel,
        answer,
    };
    // The spawner lives as long as the session.
    let _ = moves.spawner.send(Task::SendDescriptors(transfer));
    sent.recv_timeout(REOPEN_TIMEOUT)
        .map_err(|_| Refusal::new("timed out reopening its files"))?
        .map_err(|error| Refusal::new(error.to_string()))
}

/// Waits until the clocks of the process prepared for guest `pid` have reached those in `image`. They lag by the time
/// for which the first request was under way. If that is long, the guest needs a new process.
fn await_clocks(moves: &Moves, pid: Pid, image: &Image) -> Result<(), Refusal> {
    let leader = moves
        .supervisor
        .context
        .guests
        .leader_of(pid)
        .ok_or("it was killed")?;
    let lag = Clocks::of(leader).lag_behind(image.clocks);
    if lag > Clocks::TOLERANCE {
        return Err(Refusal::new("its clocks are ahead of its new process's"));
    }

    std::thread::sleep(lag);
    Ok(())
}

impl Precopy<'_> {
    /// Applies a migrating guest's final state to its new process. That process has received most of the
    /// guest's memory in advance; the remaining pages follow separately. After an error, the process is
    /// unusable.
    pub(super) fn renew(
        mut self,
        moves: &Moves,
        guest: MovedGuest,
        restore: Restore,
    ) -> Result<Restore, Refusal> {
        let supervisor = &moves.supervisor;
        let MovedGuest {
            spawn,
            closed_on_execve,
            mapped,
            ties: _,
            sharers: _,
            locked,
            sigchld_disposition: of_children,
            death_signal,
            image,
        } = guest;
        let pid = spawn.pid;
        let restore = self.end_heap(moves, restore)?;
        self.refuse_changes(&spawn)?;
        let image = arrival::decode(&image, mapped.len())?;
        await_clocks(moves, pid, &image)?;
        let restore = match self.is_forked {
            true => self.adapt_fork(moves, &spawn, restore)?,
            false => restore,
        };
        arrival::note(&supervisor.calls, pid, &image, of_children, death_signal);

        // Files mapped since the pre-copy started are opened along with the guest's descriptors.
        let mut descriptors = spawn.descriptors;
        let highest = descriptors.iter().map(|descriptor| descriptor.number).max();
        let mut number = highest.map_or(3, |number| number.saturating_add(1).max(3));
        let mut objects = mapped.iter().cloned();
        let mut files = Vec::with_capacity(image.files.len());
        for file in &image.files {
            let object = (!file.memory).then(|| objects.next()).flatten();
            files.push(match (restore.descriptor_of(file), object) {
                (Some(known), _) => known,
                (None, Some(object)) => {
                    descriptors.push(Descriptor { number, object });
                    number += 1;
                    number as i32 - 1
                }
                (None, None) => -1,
            });
        }
        if number > self.first {
            return Err(Refusal::new("it has many more files open than before"));
        }
        let renewal = PrecopyState {
            channel: self.number,
            unused: (0..number)
                .filter(|number| !descriptors.iter().any(|descriptor| descriptor.number == *number))
                .collect(),
            count: number,
            closed_on_execve,
            umask: spawn.umask,
            files,
        };
        send_descriptors(moves, pid, descriptors, self.channel)?;
        sharing::note_mapped(&supervisor.proxies, &moves.files, pid, &mapped)?;
        let renewed = supervisor
            .tracer
            .run(move |tracer| tracer.migrations.finish_precopy(pid, restore, image, &renewal))?;
        arrival::note_locks(&supervisor.context, &supervisor.tree, pid, &locked);
        renewed
    }

    /// Discards the inherited pages that are not the guest's, and leaves a template for its siblings if that helps.
    fn end_heap(&mut self, moves: &Moves, mut restore: Restore) -> Result<Restore, Refusal> {
        let Some(heap) = self.heap.take() else {
            return Ok(restore);
        };
        let (tracer, pid) = (&moves.supervisor.tracer, self.spawn.pid);

        if let Some(received) = heap.received() {
            let discarded = tracer.run(move |_| restore.discard_except(&received).map(|()| restore))?;
            restore = discarded.map_err(|error| error.to_string())?;
        }

        let Some(pages) = heap.template_pages() else {
            return Ok(restore);
        };
        let (template, restore) =
            tracer.run(move |tracer| (tracer.migrations.fork_template(pid, &mut restore), restore))?;
        match template {
            Ok(template) => heap.leave(template, pages, &self.spawn, &self.seekable),
            Err(refusal) => debug!("{pid} leaves no template: {refusal}"),
        }
        Ok(restore)
    }

    /// Makes up for the seccomp filter of a fork, which was made for its sibling.
    fn adapt_fork(&self, moves: &Moves, spawn: &Spawn, mut restore: Restore) -> Result<Restore, Refusal> {
        let pid = spawn.pid;
        if !self.misses_seeks(spawn) {
            return Ok(restore);
        }
        let installed = moves.supervisor.tracer.run(move |tracer| {
            let installed =
                tracer
                    .migrations
                    .install_filter(&mut tracer.tracees, pid, &mut restore, Watch::Seeks);
            installed.map(|()| restore)
        });
        Ok(installed??)
    }

    /// Returns whether the guest has a file whose offset home keeps, and whose `lseek` the filter would not intercept.
    fn misses_seeks(&self, now: &Spawn) -> bool {
        now.descriptors.iter().any(|descriptor| {
            matches!(descriptor.object, Inherited::Handle { stream: false, .. })
                && !self.seekable.contains(&descriptor.number)
        })
    }

    /// Checks that the process prepared for a migrating guest still matches the guest. The guest kept running
    /// while its memory was copied. Some changes made meanwhile cannot be applied, such as a new working
    /// directory, user IDs or resource limits.
    fn refuse_changes(&self, now: &Spawn) -> Result<(), Refusal> {
        let then = &self.spawn;
        let changed = |what: &str| Err(Refusal::new(format!("it has changed {what} meanwhile")));
        if now.directory != then.directory {
            return changed("its working directory");
        }
        if now
            .descriptors
            .iter()
            .any(|open| matches!(open.object, Inherited::Memory(_)))
        {
            return changed("its shared memory");
        }
        if now.ids != then.ids {
            return changed("its ids");
        }
        if now.devices != then.devices {
            return changed("its program");
        }
        if now.limits != then.limits {
            return changed("its limits");
        }
        match !self.is_forked && self.misses_seeks(now) {
            true => changed("files whose offset home keeps"),
            false => Ok(()),
        }
    }
}
