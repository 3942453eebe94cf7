//! Migrates memory that several guests share; see `afield_sharing`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use afield_context::Context;
use afield_fuse_device::HANDLE;
use afield_fuse_server::{FuseServer, mapped};
use afield_guests::GuestThread;
use afield_guests::{Guests, descriptors};
use afield_image::{Image, MappedFile, Pages};
use afield_link::migration::Refusal;
use afield_link::sharing::{ObjectId, ReadMapping, SharedDescriptors, Sharers};
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::{Pid, memory, ptrace};
use afield_proxies::Proxies;
use afield_sharing::{OpenFile, Process, Survey, may_share};
use afield_tree::Backing;
use afield_tree::Tree;

use super::Moves;
use super::common::descriptors_of;

use super::common::inode_of;

/// Returns true if guest `pid` must migrate together with any guests that share its memory. Returns false if
/// the guest is still being set up or has already left. Also returns false if the guest migrates only to call
/// `execve`, like a debugger's `vfork` child: a copy of the memory is enough for that.
fn takes_part(guests: &Guests, pid: Pid) -> bool {
    let register = guests.lock();
    register
        .process(pid)
        .is_some_and(|process| process.executed && !process.has_left && !process.moves_for_exec)
}

fn processes(guests: &Guests) -> Vec<Process> {
    let leaders = guests
        .leaders()
        .into_iter()
        .filter(|leader| takes_part(guests, leader.pid));
    leaders
        .map(|GuestThread { pid, tid }| Process {
            pid,
            tid,
            may_join: true,
        })
        .collect()
}

/// Only [`describe`] has to fail with this error: it repeats the survey, and refuses the move if an earlier one
/// missed anything.
fn survey(guests: &Guests, seeds: &[Pid]) -> std::io::Result<Survey> {
    Survey::take(&processes(guests), seeds)
}

pub fn read_mappings(guests: &Guests, pids: &[Pid]) -> Vec<ReadMapping> {
    let (mut all, order) = (
        afield_sharing::read_mappings(&processes(guests), pids),
        RandomState::new(),
    );
    all.sort_by_cached_key(|mapping| order.hash_one(mapping.inode));
    all.truncate(ReadMapping::COUNT_MAX);
    all
}

/// Returns the guests that share memory with the guests in `seeds` and so must migrate with them. Also
/// returns the group's POSIX shared memory objects.
pub fn sharers(guests: &Guests, seeds: &[Pid]) -> Sharers {
    let survey = survey(guests, seeds).unwrap_or_default();
    let posix = survey.objects().into_iter().filter(|object| object.is_posix());
    Sharers {
        pids: survey.members(),
        posix_objects: posix.map(|object| (object.path.clone(), object.id.1)).collect(),
    }
}

/// Checks that a stopped guest has an address space of its own.
pub(super) fn check_address_space(
    guests: &Guests,
    GuestThread { tid: leader, pid }: GuestThread,
) -> Result<(), Refusal> {
    let others = guests
        .leaders()
        .into_iter()
        .filter(|leader| takes_part(guests, pid) && takes_part(guests, leader.pid));
    afield_sharing::check_address_space(leader, others.map(|other| (other.pid, other.tid)))
}

/// Returns true if a departing guest may share memory with other guests. The target node then needs a
/// description of that memory, which [`describe`] builds.
pub(super) fn is_involved(context: &Context, GuestThread { tid: leader, pid }: GuestThread) -> bool {
    takes_part(&context.guests, pid) && may_share(leader)
}

fn carried<'a>(tree: &Tree, survey: &'a Survey, pid: Pid) -> Vec<&'a OpenFile> {
    let mut files = survey.carried(pid);
    // Locks on files are in home's kernel, where the survey does not see them.
    let is_unlocked = |node| !tree.cached().locks.has_inode(node);
    files.retain(|file| {
        file.object.is_memory || inode_of(tree, file.tid, file.number).is_some_and(is_unlocked)
    });
    files
}

/// Returns a migrating guest's descriptors that refer to shared memory. They are sent to the target machine
/// after the other descriptors, once every guest sharing the memory has stopped (see [`describe`]).
pub(super) fn deferred(
    context: &Context,
    tree: &Tree,
    GuestThread { tid: leader, pid }: GuestThread,
) -> Vec<u32> {
    if !is_involved(context, GuestThread { tid: leader, pid }) {
        return Vec::new();
    }
    let survey = survey(&context.guests, &[pid]).unwrap_or_default();
    carried(tree, &survey, pid)
        .iter()
        .map(|file| file.number)
        .collect()
}

/// Describes a migrating guest's shared memory descriptors for the target machine.
///
/// Guests that share memory migrate together. `order` lists their pids, and they must all be stopped. `pages`
/// is updated to say which shared pages travel with this guest. `given` lists the guest's other descriptors,
/// which have already been described.
pub(super) fn describe(
    context: &Context,
    tree: &Tree,
    pid: Pid,
    order: &[Pid],
    image: &Image,
    given: &[u32],
    pages: &mut Pages,
) -> Result<SharedDescriptors, Refusal> {
    let leader = context.guests.leader_of(pid).ok_or("it has ended")?;
    let survey = survey(&context.guests, &[pid])?;
    let files = carried(tree, &survey, pid);
    let missing = descriptors_of(leader)?
        .map(|(number, _)| number)
        .filter(|number| !given.contains(number));
    let changed = || Refusal::temporary("its shared memory changed while its group was being stopped");
    if !missing.eq(files.iter().map(|file| file.number))
        || !survey.members().iter().all(|pid| order.contains(pid))
    {
        return Err(changed());
    }
    survey.assign_pages(pid, order, image, pages)?;
    survey.describe(pid, order, &files, |file| {
        Ok((
            inode_of(tree, file.tid, file.number).ok_or_else(changed)?,
            Vec::new(),
        ))
    })
}

/// Describes how a migration's target can reopen one of the guest's memory-mapped files. A file mapped
/// through a descriptor held at home is identified by its handle, and any other file by its path.
pub(super) fn mapped_file(proxies: &Proxies, file: &MappedFile) -> Inherited {
    let flags = match file.writable {
        true => libc::O_RDWR as u32,
        false => libc::O_RDONLY as u32,
    };
    let open = descriptors::Descriptor {
        flags: flags.into(),
        ..Default::default()
    };
    let handle = (file.inode & HANDLE != 0).then(|| proxies.handles().export(file.inode & !HANDLE, &open));
    handle.flatten().unwrap_or_else(|| Inherited::File {
        node: 0,
        path: file.path.clone(),
        inode: file.inode,
        flags,
        offset: 0,
    })
}

/// Registers an arriving guest's mapped files, so that their pages can be read from home and written back. The
/// files must already be open.
pub(super) fn note_mapped(
    proxies: &Proxies,
    server: &Arc<FuseServer>,
    pid: Pid,
    files: &[Inherited],
) -> Result<(), Refusal> {
    for file in files {
        let (flags, handle) = match *file {
            Inherited::File { flags, .. } => (flags, None),
            Inherited::Handle { flags, handle, .. } => (flags, Some(handle)),
            _ => continue,
        };

        if flags as i32 & libc::O_ACCMODE == libc::O_RDWR {
            let file = handle.map_or(Backing::Unknown, Backing::Object);
            mapped::note(server, pid, file).map_err(|error| error.to_string())?;
        } else if let Some(handle) = handle {
            proxies.handles().set_mapper(handle, pid);
        }
    }
    Ok(())
}

/// Empties the robust futex lists of a process that is about to be killed.
///
/// During a migration a guest exists twice, and one copy is killed. The kernel would mark that copy's robust
/// mutexes as abandoned. For a mutex in a mapped file, the mark would reach the surviving copy, which still
/// holds the mutex.
pub(super) fn disown_mutexes(guests: &Guests, pid: Pid) {
    let threads = guests.lock().process(pid).map(|process| process.threads.clone());
    for tid in threads.unwrap_or_default() {
        if let Ok((head @ 1.., _)) = ptrace::robust_list(tid) {
            // `struct robust_list_head`: a list that points to itself, and no pending operation. A thread
            // that has ended needs nothing.
            if let Err(error) = memory::write(tid, head, [head, 0, 0].map(u64::to_ne_bytes).as_flattened())
                && error.raw_os_error() != Some(libc::ESRCH)
            {
                tracing::warn!("robust mutexes of {pid} may be marked as abandoned: {error}");
            }
        }
    }
}

/// Lists the memfds of guests that are migrating to this node. Guests that arrive later reopen these memfds
/// to share the memory again. Maps a guest's pid, and then a memfd's ID, to the descriptor number in that
/// guest.
pub(super) type Arriving = HashMap<Pid, HashMap<ObjectId, u32>>;

impl Moves {
    /// Restores memory sharing between guests that migrate to this node together. The guests in `earlier`
    /// arrived before guest `pid` and have already recreated their memfds. `descriptors` is updated so that
    /// `pid` reopens those memfds. The memfds of `pid` are in turn recorded for guests that arrive later.
    pub(super) fn join(&self, pid: Pid, earlier: &[Pid], descriptors: &mut [Descriptor]) {
        let arriving = &mut self.lock().arriving;
        let mut own = HashMap::new();
        for Descriptor { number, object } in descriptors {
            if let Inherited::Memory(file) = object {
                file.origin = earlier
                    .iter()
                    .find_map(|pid| Some((*pid, *arriving.get(pid)?.get(&file.id)?)));
                own.insert(file.id, *number);
            }
        }
        arriving.insert(pid, own);
    }
}
