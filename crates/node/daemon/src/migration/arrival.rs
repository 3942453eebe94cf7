//! The target side of a migration: creates a process with the guest's pid and descriptors, and restores the
//! guest into it.

use std::ffi::CString;
use std::io;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_fuse_server::programs;
use afield_guests::SigchldDisposition;
use afield_guests::descriptors::{DescriptorKind, classify_link};
use afield_guests::sys::credentials;
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_image::{Clocks, Image, MappedFile};
use afield_intercept::Calls;
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::{Descriptor, Spawn};
use afield_linux::Pid;
use afield_proxies::Proxies;
use afield_rpc::Answer;
use afield_sync::mpsc::{Receiver, channel};
use afield_trace::Order;
use afield_tree::Tree;
use tracing::debug;

use super::departure::{PAUSE_TIMEOUT, POLL_INTERVAL_MIN};
use super::{Moves, Step, renewal, reply, sharing};
use crate::admission::refuse_memory;
use crate::spawner::Task;

/// Timeout for creating the process into which a migrating guest is restored. This includes opening the
/// guest's memory-mapped files, which takes round trips to home.
const START_TIME_MAX: Duration = Duration::from_mins(1);

/// Restores a guest that is migrating to this node, by executing the `steps` that home requests. With
/// `precopy`, the guest's memory arrives while it still runs elsewhere, and its remaining state follows
/// later. Returns `false` once home has cancelled the move.
pub(super) fn arrive(
    moves: &Moves,
    guest: MovedGuest,
    precopy: bool,
    steps: &Receiver<Step>,
    answer: Answer<Result<(), String>>,
) -> bool {
    let (supervisor, pid) = (&moves.supervisor, guest.spawn.pid);
    // Guest memory arrives in large frames.
    afield_linux::process::keep_freed_memory();
    let attributes = afield_sharing::pending_attributes(&guest.spawn.descriptors);
    let begun = match precopy {
        true => renewal::prepare(moves, guest).map(|(restore, precopy)| (restore, Some(precopy))),
        false => begin(moves, guest).map(|restore| (restore, None)),
    };
    let (restore, mut precopy) = match begun {
        Ok(begun) => {
            reply(answer, &Ok(()));
            begun
        }
        Err(refusal) => {
            reply(answer, &Err(refusal.to_string()));
            steps.iter().for_each(|step| step.refuse(&refusal.why));
            return false;
        }
    };
    let filler = restore.filler();
    let mut restore = Some(restore);
    let (mut filled, mut buffer) = (Ok(()), Vec::new());
    let failed = |error: io::Error| format!("writing its memory: {error}");
    for step in steps {
        let mut heap = precopy.as_mut().and_then(|precopy| precopy.heap.as_mut());
        match step {
            Step::Fill(_) | Step::FillStored(_) if filled.is_err() => {}
            Step::Fill(piece) => {
                let recorded = heap.map_or(Ok(()), |heap| heap.record_unstored(&piece));
                filled = recorded.and_then(|()| filler.fill(&piece)).map_err(failed);
            }
            Step::FillStored(chunks) => {
                let fill = |chunk| match &mut heap {
                    Some(heap) => heap.fill(filler, &moves.pages, chunk, &mut buffer),
                    None => {
                        moves
                            .pages
                            .lock()
                            .expand(chunk, &mut buffer, |_| true)
                            .map_err(io::Error::other)?;
                        filler.fill(&buffer)
                    }
                };
                filled = chunks.iter().try_for_each(fill).map_err(failed);
            }
            Step::Filled(answer) => reply(answer, &filled),
            Step::Renew(guest, answer) => {
                let renewed = match (restore.take(), precopy.take()) {
                    // A template must have all the pages that were received.
                    (Some(restore), Some(precopy)) if filled.is_ok() => precopy.renew(moves, *guest, restore),
                    _ => Err(Refusal::new("no process was prepared for it")),
                };
                let renewed = renewed.map(|renewed| restore = Some(renewed));
                reply(answer, &renewed.map_err(|refusal| refusal.to_string()));
            }
            // A fork of a template still has another process's pages.
            Step::Complete(answer) if precopy.is_some() => {
                reply(answer, &Err("its final state has not arrived".to_owned()));
            }
            Step::Complete(answer) => {
                // Refuse now, while the guest is still intact at the source, instead of killing it later.
                let refusal = moves
                    .memory_bytes
                    .and_then(|most| refuse_memory(&supervisor.context.guests, most));
                let seal = || {
                    let sealed = afield_sharing::set_attributes(
                        supervisor.context.guests.leader_of(pid)?,
                        &attributes,
                    );
                    sealed.err().map(|error| format!("sealing its memfd: {error}"))
                };
                if let Some(why) = refusal.or_else(seal) {
                    reply(answer, &Err(why));
                    continue;
                }
                let completed = restore.take().map(|mut restore| {
                    restore.adapt_to_cpu().map_err(|error| error.to_string())?;
                    supervisor
                        .tracer
                        .run(move |tracer| {
                            tracer
                                .migrations
                                .finish_restore(&mut tracer.tracees, pid, restore)
                        })?
                        .map_err(String::from)
                });
                let completed = completed.unwrap_or_else(|| Err("it is complete".to_owned()));
                reply(answer, &completed);
            }
            Step::Run(answer) => {
                poll_again(&supervisor.context, &supervisor.proxies, pid);
                let started = supervisor.tracer.run(move |tracer| tracer.run_here(pid));
                moves.set_priority_boost(pid, false);
                reply(answer, &started.and_then(|started| started).map_err(String::from));
                return true;
            }
            other => other.refuse("it has not arrived yet"),
        }
    }
    false
}

/// Removes the process of a cancelled move. Home's `kill` misses it if that arrives before the process is created.
pub(super) fn discard(moves: &Moves, pid: Pid) {
    let guests = &moves.supervisor.context.guests;
    if guests.process(pid) == Some(false) {
        sharing::disown_mutexes(guests, pid);
    }

    let discarded = moves
        .supervisor
        .tracer
        .run(move |tracer| tracer.migrations.discard(&mut tracer.tracees, pid));
    if let Err(refusal) = discarded {
        debug!("discarding the copy of {pid}: {refusal}");
    }
}

/// Chooses clocks for an arriving guest that are behind neither home's nor its own.
pub(super) fn set_clocks(spawn: &mut Spawn, image: &Image) {
    spawn.clocks_ns = image.clocks.later(Clocks(spawn.clocks_ns)).0;
    crate::sandbox::clocks::to_offsets(spawn);
}

/// Decodes the checkpoint image of a migrating guest. `mapped` is the expected number of memory-mapped files,
/// excluding shared memory; an image with a different number is refused.
pub(super) fn decode(image: &[u8], mapped: usize) -> Result<Image, Refusal> {
    let image = Image::decode(image).map_err(|error| Refusal::new(format!("its image: {error}")))?;
    match image.files.iter().filter(|file| !file.memory).count() == mapped {
        true => Ok(image),
        false => Err(Refusal::new("its image does not fit")),
    }
}

/// Creates the process into which a migrating guest will be restored. Sends `task` to the thread that starts
/// guests, and waits for the result. On return, the calling thread has the new process's fsuid and fsgid,
/// which are needed to write to that process's memory.
pub(super) fn start(moves: &Moves, pid: Pid, task: Task) -> Result<(), Refusal> {
    let supervisor = &moves.supervisor;
    // The copy of an earlier move has been killed, but may still have the pid.
    let until = Instant::now() + PAUSE_TIMEOUT;
    while supervisor.context.guests.process(pid).is_some() {
        if Instant::now() >= until {
            return Err(Refusal::new("another process on the node has its pid"));
        }
        std::thread::sleep(POLL_INTERVAL_MIN);
    }

    // The guest may be paused while init waits for a CPU.
    moves.set_priority_boost(pid, true);
    let (sender, started) = channel();
    supervisor.tracer.note_arrival(pid, sender);
    supervisor.tracer.send(Order::ExpectMoved { pid });
    // The spawner lives as long as the session.
    let _ = moves.spawner.send(task);
    started
        .recv_timeout(START_TIME_MAX)
        .map_err(|_| Refusal::new("its process does not start"))?
        .map_err(|error| Refusal::new(error.to_string()))?;
    moves.set_priority_boost(pid, true);
    if let Some(leader) = supervisor.context.guests.leader_of(pid) {
        credentials::assume_fs_ids(leader)?;
    }
    Ok(())
}

/// Creates the process into which an arriving guest is restored, with its mappings ready to receive pages.
fn begin(moves: &Moves, guest: MovedGuest) -> Result<afield_image::Restore, Refusal> {
    let supervisor = &moves.supervisor;
    let MovedGuest {
        mut spawn,
        closed_on_execve,
        ties: _,
        mapped,
        sharers,
        locked,
        sigchld_disposition: of_children,
        death_signal,
        image,
    } = guest;
    let pid = spawn.pid;
    let image = decode(&image, mapped.len())?;
    set_clocks(&mut spawn, &image);
    // Mapped files are opened at numbers above the guest's own descriptors.
    let highest = spawn.descriptors.iter().map(|descriptor| descriptor.number).max();
    let first = highest.map_or(3, |number| number.saturating_add(1).max(3));
    let (mut numbers, mut objects) = (first.., mapped.iter().cloned());
    let mut open = |(index, file): (usize, &MappedFile)| {
        let object = match file.memory {
            true => afield_sharing::mapped_memory(&image, index),
            false => objects.next(),
        };
        let opened = object.zip(numbers.next());
        // The restore creates memory that is mapped only privately.
        opened.map_or(-1, |(object, number)| {
            spawn.descriptors.push(Descriptor { number, object });
            number as i32
        })
    };
    let files: Vec<i32> = image.files.iter().enumerate().map(&mut open).collect();
    moves.join(pid, &sharers, &mut spawn.descriptors);
    let program = files.get(image.executable as usize).copied();
    programs::adopt(&moves.files, pid, program, || {
        start(moves, pid, Task::Start(Box::new(spawn), Vec::new()))
    })?;
    sharing::note_mapped(&supervisor.proxies, &moves.files, pid, &mapped)?;
    note(&supervisor.calls, pid, &image, of_children, death_signal);
    note_locks(&supervisor.context, &supervisor.tree, pid, &locked);
    supervisor.tracer.run(move |tracer| {
        tracer
            .migrations
            .begin_restore(pid, image, &files, &closed_on_execve)
    })?
}

/// Marks an arriving guest's files as possibly locked. `locked` lists the descriptors through which guest
/// `pid` may hold file locks.
pub(super) fn note_locks(context: &Context, tree: &Tree, pid: Pid, locked: &[u32]) {
    let Some(leader) = context.guests.leader_of(pid) else {
        return;
    };
    for number in locked {
        let path = CString::new(format!("/proc/{leader}/fd/{number}")).unwrap_or_default();
        if let Some(FuseInode { inode: node, .. }) = fuse_inode(&path) {
            tree.client().locks.add_inode(node);
        }
    }
}

/// Records an arriving guest's `SIGCHLD` disposition and whether it has a parent-death signal. The guest is
/// also conservatively assumed to have timers and duplicate descriptors.
pub(super) fn note(calls: &Calls, pid: Pid, image: &Image, of_children: (bool, u32), death_signal: bool) {
    // A timer that was armed on another machine must interrupt forwarded calls too.
    if !image.timers.is_empty() || image.interval_timers != [(0, 0); 3] {
        calls.note_timer(pid);
    }

    if let Some(process) = calls.context.guests.lock().process_mut(pid) {
        process.sigchld = SigchldDisposition {
            ignored: of_children.0,
            flags: of_children.1,
        };
        process.death_signal = death_signal;
        process.timers = true;
        process.is_parted_from_pipes = true;
        process.duplicates.add_any();
    }
}

/// Makes the kernel poll the descriptors of a newly arrived guest again. Applies only to descriptors held at
/// home. Readiness events may have been missed: while a process migrates from home, it has no deputy yet to
/// report them.
fn poll_again(context: &Context, proxies: &Proxies, pid: Pid) {
    let descriptors = match context.guests.leader_of(pid).map(super::common::descriptors_of) {
        Some(Ok(descriptors)) => descriptors,
        Some(Err(error)) => return tracing::warn!("guest {pid} may miss a readiness event: {error}"),
        None => return,
    };

    for (_, link) in descriptors {
        if let DescriptorKind::Handle(handle) = classify_link(&link) {
            proxies.wake(handle);
        }
    }
}
