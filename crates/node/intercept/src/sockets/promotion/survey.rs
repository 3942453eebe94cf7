//! Finds guests' references to a pipe, socket or file that is about to be replaced by an equivalent at home.
//! The replacement is refused if the search may have missed a reference.
//!
//! The search reads `/proc`, which shows descriptor tables, epoll interest lists, and the number of
//! descriptors queued on each socket. This suffices because guests cannot use `io_uring`, and `pidfd_getfd`
//! waits until the replacement is over.

use std::collections::BTreeSet;

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_fuse_device::HANDLE;
use afield_guests::descriptors::{Descriptor, has_queued_descriptors, look_up, open_file_limit, try_look_up};
use afield_linux::kcmp::{self, other_open_file, same_open_file};
use afield_linux::proc::{Census, FdInfo, FileClass, MapsEntry, empty_if_gone};
use afield_linux::{Errno, Pid, ThreadFd};

use super::Refusal;
use super::cpu_snapshot::CpuSnapshot;
use crate::in_flight::DescriptorsInFlight;

/// A pipe, socket pair or other open file that afield must replace in guests' descriptor tables. For example,
/// when a guest passes a pipe to a process at home, a pipe in home's kernel replaces the one in the node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Object {
    /// A pipe, identified by inode.
    Pipe(u64),
    /// An eventfd or timerfd, identified by its descriptor number in the guest that is passing it.
    Counter(u32, FileClass),
    /// One open file of a memfd whose contents are sealed, identified likewise. Its mappings and other open files can stay.
    Sealed(u32),
    /// A socket pair, identified by the inodes of its ends, with 0 for a closed end.
    Pair([u64; 2]),
    /// A memfd, identified by inode.
    Memory(u64),
    /// An open file on home's file system, which a guest is passing to another process. The fields are the
    /// guest's descriptor number and the FUSE inode id.
    File(u32, u64),
}

impl Object {
    /// Returns whether both are the same object of thread `sender`.
    pub(super) fn is_same(self, other: Self, sender: Pid) -> bool {
        match (self, other) {
            (Self::Counter(one, _), Self::Counter(other, _))
            | (Self::Sealed(one), Self::Sealed(other))
            | (Self::File(one, _), Self::File(other, _)) => {
                same_open_file(ThreadFd::new(sender, one), ThreadFd::new(sender, other))
            }
            _ => self == other,
        }
    }

    /// Returns whether an asynchronous request can keep using the original, as it names its own offset.
    fn tolerates_requests(self) -> bool {
        matches!(self, Self::Sealed(_)) || matches!(self, Self::File(_, inode) if inode & HANDLE == 0)
    }
}

/// A guest's descriptor that must be replaced, usually because its pipe, socket or file is being moved to
/// home.
#[derive(Debug, Clone, Copy)]
pub(super) struct DescriptorRef {
    pub(super) pid: Pid,
    pub(super) leader: Pid,
    pub(super) number: u32,
    pub(super) cloexec: bool,
    /// File status flags, without `O_CLOEXEC`.
    pub(super) flags: u32,
    /// The index of this descriptor's pipe, socket or file among those that the node is replacing, usually
    /// with equivalents at home.
    pub(super) object: usize,
    pub(super) end: usize,
}

/// A guest's epoll registration that must be recreated because the node is replacing the watched descriptor.
/// This happens, for example, when a pipe moves from the node to home.
#[derive(Debug, Clone, Copy)]
pub(super) struct Watch {
    pub(super) pid: Pid,
    leader: Pid,
    pub(super) epoll: u32,
    /// The guest's descriptor number for the watched file.
    pub(super) number: u32,
    pub(super) events: u32,
    pub(super) data: u64,
}

/// A guest's shared mapping of a memfd.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mapping {
    pub(super) pid: Pid,
    pub(super) object: usize,
    pub(super) start: u64,
    pub(super) length: u64,
    /// File offset of the mapping.
    pub(super) offset: u64,
    /// Memory protection (`PROT_*`).
    pub(super) protection: u32,
}

/// Guests' descriptors, epoll registrations and memory mappings that refer to a set of pipes, sockets or
/// files. These references must be updated when the objects are replaced, for example to move a pipe to home.
#[derive(Debug, Default)]
pub(super) struct References {
    pub(super) holdings: Vec<DescriptorRef>,
    pub(super) watches: Vec<Watch>,
    pub(super) mappings: Vec<Mapping>,
    /// The guests to pause while afield replaces their descriptors, for example to move a pipe to home. A
    /// running guest could observe the replacement.
    pub(super) pids: BTreeSet<Pid>,
}

/// Finds guests' descriptors, epoll registrations and mappings that refer to `things`. These pipes, sockets
/// or files are about to move to home, so each reference must be replaced.
///
/// `still` lists the guests that are already paused. The scan fails if a paused guest has a reference that
/// cannot be replaced. A running guest can change its references at any time, so the result says which guests
/// the caller must pause before scanning again.
pub(super) fn find_references(
    context: &Context,
    in_flight: &DescriptorsInFlight,
    sender: Pid,
    things: &[Object],
    own_promises: &[u64],
    still: &BTreeSet<Pid>,
) -> Result<References, Refusal> {
    let guests = guests(context);
    let asleep = CpuSnapshot::of(guests.iter().filter(|guest| !still.contains(&guest.pid)));
    let mut found = Vec::new();
    let mut epolls = Vec::new();
    let mut unclear = BTreeSet::new();
    // Check in-flight descriptors first: any that are received meanwhile show up in a table.
    if !things.is_empty() {
        let own = context.guests.pid_of(sender);
        let relatives = guests
            .iter()
            .filter(|guest| own.is_none_or(|own| are_related(context, own, guest.pid)));
        let census = Census::of(relatives.map(|guest| (guest.pid, guest.leader)));
        census
            .doubt(|_| true)
            .or_else(|| census.in_transit())
            .map_or(Ok(()), Err)?;
        in_flight.check(own_promises, |file, link| {
            // Use the thread id: the main thread may have a different descriptor table.
            let own = ThreadFd::new(Pid::current_thread(), file);
            let class = FileClass::of(link);
            if class.is_socket() && has_queued_descriptors(own.tid, own.number) || class == FileClass::Epoll {
                return Err(Refusal::InFlight);
            }
            match things.iter().any(|thing| refers_to(*thing, sender, own, class)) {
                true => Err(Refusal::InFlight),
                false => Ok(()),
            }
        })?;
    }
    for guest in &guests {
        match scan_guest(sender, guest, things, &mut found, &mut epolls) {
            Err(refusal) if still.contains(&guest.pid) => return Err(refusal),
            Err(_) => {
                unclear.insert(guest.pid);
            }
            Ok(()) => {}
        }
    }
    let mut mappings = Vec::new();
    if things.iter().any(|thing| matches!(thing, Object::Memory(_))) {
        for guest in &guests {
            mappings.extend(listed(Census::mappings(guest.leader, |entry| {
                mapped(&entry, guest.pid, things)
            }))?);
        }
    }
    unclear.extend(asleep.ran_since());
    // Include guests created during the scan.
    let known: BTreeSet<Pid> = guests.iter().map(|guest| guest.pid).collect();
    let now = context.guests.leaders().into_iter().map(|leader| leader.pid);
    unclear.extend(now.filter(|pid| !known.contains(pid)));
    let mut pids: BTreeSet<Pid> = found.iter().map(|holding| holding.pid).collect();
    pids.extend(mappings.iter().map(|mapping| mapping.pid));
    pids.extend(unclear);
    let mut watches = Vec::new();
    if pids.is_subset(still) {
        one_file_each(&found)?;
        match self::watches(&epolls, &found) {
            Ok((found, watching)) => {
                watches = found;
                pids.extend(watching);
            }
            Err((pid, _)) if !still.contains(&pid) => {
                pids.insert(pid);
            }
            Err((_, refusal)) => return Err(refusal),
        }
    }
    Ok(References {
        pids,
        holdings: found,
        watches,
        mappings,
    })
}

/// A guest's ids, copied from the guest registry in order to scan its descriptor tables.
pub(super) struct Guest {
    pub(super) pid: Pid,
    pub(super) leader: Pid,
    /// Whether the descriptor table is shared with another process.
    shares: bool,
}

fn guests(context: &Context) -> Vec<Guest> {
    let register = context.guests.lock();
    let pids = register.pids().into_iter();
    pids.filter_map(|pid| {
        let process = register.process(pid)?;
        Some(Guest {
            pid,
            leader: process.leader,
            shares: process.shares_descriptors,
        })
    })
    .collect()
}

/// Scans all descriptor tables of a guest. Adds descriptors that refer to `things` to `found`, and all epoll
/// instances to `epolls`.
fn scan_guest(
    sender: Pid,
    guest: &Guest,
    things: &[Object],
    found: &mut Vec<DescriptorRef>,
    epolls: &mut Vec<Epoll>,
) -> Result<(), Refusal> {
    let census = Census::of([(guest.pid, guest.leader)]);
    // The caller has checked that none of the sender's relatives is hidden.
    census.doubt(|_| false).map_or(Ok(()), Err)?;
    let Some(first) = census.references.first() else {
        return Ok(());
    };

    let (pid, before) = (guest.pid, found.len());
    let limit = open_file_limit(first.tid).unwrap_or(u64::MAX);
    for open in &census.references {
        let (leader, number, class) = (open.tid, open.number, open.class);
        let thing = things
            .iter()
            .position(|thing| refers_to(*thing, sender, ThreadFd::new(leader, number), class));
        let is_epoll = class == FileClass::Epoll;
        if thing.is_some() && guest.shares || leader != first.tid && (thing.is_some() || is_epoll) {
            return Err(Refusal::SharedTable);
        }
        epolls.extend(is_epoll.then_some(Epoll { pid, leader, number }));

        let Some(thing) = thing else { continue };
        let Some(descriptor) = listed(try_look_up(leader, number))? else {
            continue;
        };
        let flags = descriptor.flags as u32;
        let is_made = matches!(things[thing], Object::Pipe(_) | Object::Pair(_));
        if flags & libc::O_ASYNC as u32 != 0 && !is_made {
            return Err(Refusal::Signals);
        }
        if u64::from(number) >= limit {
            return Err(Refusal::BeyondLimit);
        }
        let end = match (things[thing], flags as i32 & libc::O_ACCMODE) {
            (Object::Pipe(_), libc::O_RDONLY)
            | (Object::Counter(..) | Object::Sealed(_) | Object::Memory(_) | Object::File(..), _) => 0,
            (Object::Pipe(_), libc::O_WRONLY) => 1,
            (Object::Pair([first, _]), _) => usize::from(class != FileClass::Socket(first)),
            _ => return Err(Refusal::Reopened),
        };
        found.push(DescriptorRef {
            pid,
            leader,
            number,
            cloexec: flags & libc::O_CLOEXEC as u32 != 0,
            flags: flags & !(libc::O_CLOEXEC as u32),
            object: thing,
            end,
        });
    }

    if found.len() > before
        && !things.iter().all(|thing| thing.tolerates_requests())
        && has_asynchronous(first.tid)?
    {
        return Err(Refusal::Asynchronous);
    }
    Ok(())
}

/// Checks that all descriptors for the same object share one open file description. Each end of a pipe or
/// socket pair is checked separately. Reopening an object through `/proc` makes the check fail.
fn one_file_each(found: &[DescriptorRef]) -> Result<(), Refusal> {
    for (index, holding) in found.iter().enumerate() {
        let same_end = |other: &&DescriptorRef| (other.object, other.end) == (holding.object, holding.end);
        if let Some(first) = found[..index].iter().find(same_end)
            && other_open_file(
                ThreadFd::new(first.leader, first.number),
                ThreadFd::new(holding.leader, holding.number),
            )
        {
            return Err(Refusal::Reopened);
        }
    }
    Ok(())
}

/// Returns whether a guest's descriptor refers to the pipe, socket pair or file `thing`.
fn refers_to(thing: Object, sender: Pid, descriptor: ThreadFd, class: FileClass) -> bool {
    let is_open_as = |number, own| class == own && same_open_file(ThreadFd::new(sender, number), descriptor);
    match thing {
        Object::Pipe(inode) => class == FileClass::Pipe(inode),
        Object::Pair(ends) => ends.map(FileClass::Socket).contains(&class),
        Object::Counter(number, own) => is_open_as(number, own),
        Object::Sealed(number) => is_open_as(number, FileClass::Memfd),
        Object::File(number, _) => is_open_as(number, FileClass::File),
        Object::Memory(inode) => {
            let is_it = |found: Descriptor| found.inode == inode;
            class == FileClass::Memfd && look_up(descriptor.tid, descriptor.number).is_some_and(is_it)
        }
    }
}

/// Describes `entry` if it is a shared mapping of a memfd in `things`.
fn mapped(entry: &MapsEntry<'_>, pid: Pid, things: &[Object]) -> Option<Mapping> {
    (entry.is_shared && FileClass::of(entry.name) == FileClass::Memfd).then_some(Mapping {
        pid,
        object: things
            .iter()
            .position(|thing| *thing == Object::Memory(entry.inode))?,
        start: entry.range.start,
        length: entry.range.end - entry.range.start,
        offset: entry.offset,
        protection: entry.protection,
    })
}

/// A guest's descriptor for an epoll instance.
#[derive(Clone, Copy)]
struct Epoll {
    pid: Pid,
    leader: Pid,
    number: u32,
}

/// A registration with an epoll instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EpollEntry {
    number: u32,
    /// Distinguishes entries with the same descriptor number.
    index: u32,
    events: u32,
    data: u64,
}

/// Returns the entries of the epoll instance at descriptor `number` of process `leader`.
fn targets(leader: Pid, number: u32) -> Result<Vec<EpollEntry>, Refusal> {
    let info = afield_linux::proc::empty_if_gone(FdInfo::of(leader, number))
        .map_err(|error| Refusal::Failed(Errno::from(&error)))?;
    let entry = |((number, events, data), index)| EpollEntry {
        number,
        index,
        events,
        data,
    };
    Ok(info.registrations().into_iter().map(entry).collect())
}

/// Finds the epoll registrations that watch the open files in `holdings`. `epolls` lists the epoll instances
/// to search. Also returns the pids of the guests that own the matching instances.
///
/// Fails if a registration could not be recreated, for example because no guest still has the file under the
/// registered descriptor number. The error includes the owning guest's pid.
fn watches(epolls: &[Epoll], holdings: &[DescriptorRef]) -> Result<(Vec<Watch>, Vec<Pid>), (Pid, Refusal)> {
    let mut ends: Vec<&DescriptorRef> = Vec::new();
    for holding in holdings {
        if !ends
            .iter()
            .any(|end| (end.object, end.end) == (holding.object, holding.end))
        {
            ends.push(holding);
        }
    }
    let mut found: Vec<(Watch, u32, bool)> = Vec::new();
    let mut pids = Vec::new();
    for &Epoll {
        pid,
        leader,
        number: epoll,
    } in epolls
    {
        for EpollEntry {
            number,
            index: which,
            events,
            data,
        } in targets(leader, epoll).map_err(|refusal| (pid, refusal))?
        {
            let is_watched = |end: &&&DescriptorRef| {
                kcmp::is_watched(
                    ThreadFd::new(end.leader, end.number),
                    ThreadFd::new(leader, epoll),
                    number,
                    which,
                )
            };
            let Some(end) = ends.iter().find(is_watched) else {
                continue;
            };
            pids.push(pid);
            // One that tells nothing any more (`EPOLLONESHOT`) could not be put there so.
            if events & libc::EPOLLERR as u32 == 0 {
                return Err((pid, Refusal::Watched));
            }
            let has = holdings.iter().any(|holding| {
                (holding.pid, holding.number) == (pid, number)
                    && (holding.object, holding.end) == (end.object, end.end)
            });
            let watch = Watch {
                pid,
                leader,
                epoll,
                number,
                events,
                data,
            };
            let same = found.iter_mut().find(|(other, other_which, _)| {
                (other.number, *other_which) == (number, which)
                    && same_open_file(
                        ThreadFd::new(other.leader, other.epoll),
                        ThreadFd::new(leader, epoll),
                    )
            });
            match same {
                Some(other) if has && !other.2 => *other = (watch, which, true),
                Some(_) => {}
                None => found.push((watch, which, has)),
            }
        }
    }
    if let Some((watch, ..)) = found.iter().find(|(_, _, has)| !has) {
        return Err((watch.pid, Refusal::Watched));
    }
    Ok((found.into_iter().map(|(watch, ..)| watch).collect(), pids))
}

/// Refuses the replacement if a list from `/proc` could not be read, since it may contain a reference.
fn listed<T: Default>(list: std::io::Result<T>) -> Result<T, Refusal> {
    empty_if_gone(list).map_err(|error| Refusal::Failed(Errno::from(&error)))
}

/// Returns whether a process has an AIO context (`io_setup`), which may hold file references.
fn has_asynchronous(leader: Pid) -> Result<bool, Refusal> {
    let rings = Census::mappings(leader, |entry| entry.name.starts_with(b"/[aio]").then_some(()));
    Ok(!listed(rings)?.is_empty())
}

/// The system call that error messages blame when a descriptor cannot be passed to home.
pub(super) const REFUSED: u32 = nr::SENDMSG;

/// Returns whether two guests may descend from one process of this node. The descriptors that any other guest has yet to receive
/// must not obstruct a job.
pub fn are_related(context: &Context, one: Pid, other: Pid) -> bool {
    let register = context.guests.lock();
    let [one, other] = [one, other].map(|pid| Some(register.process(pid)?.deferral.0));
    one.zip(other).is_none_or(|(one, other)| one == other)
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsRawFd, OwnedFd};

    use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
    use rustix::event::{EventfdFlags, eventfd};
    use rustix::pipe::{PipeFlags, pipe_with};

    use super::*;

    fn own(file: &OwnedFd) -> ThreadFd {
        ThreadFd {
            tid: Pid::current(),
            number: file.as_raw_fd() as u32,
        }
    }

    #[test]
    fn epoll_watches_are_read_from_the_kernel() {
        let (from, to) = pipe_with(PipeFlags::CLOEXEC).unwrap();
        let counter = eventfd(0, EventfdFlags::CLOEXEC).unwrap();
        let instance = epoll::create(CreateFlags::CLOEXEC).unwrap();
        let ThreadFd { tid: own_pid, number } = own(&instance);
        assert!(targets(own_pid, number).unwrap().is_empty());
        let watch = |file: &OwnedFd, data, flags| {
            epoll::add(&instance, file, EventData::new_u64(data), flags).unwrap();
        };
        watch(&from, u64::MAX, EventFlags::IN | EventFlags::ET);
        watch(&counter, 5, EventFlags::OUT);
        let seen = targets(own_pid, number).unwrap();
        let of = |file: &OwnedFd| {
            *seen
                .iter()
                .find(|EpollEntry { number, .. }| *number == own(file).number)
                .unwrap()
        };
        let edge = (EventFlags::IN | EventFlags::ET | EventFlags::ERR | EventFlags::HUP).bits();
        assert_eq!(
            of(&from),
            EpollEntry {
                number: own(&from).number,
                index: 0,
                events: edge,
                data: u64::MAX
            }
        );
        assert_eq!(of(&counter).data, 5);
        let is_watched =
            |file: &OwnedFd, by: u32| kcmp::is_watched(own(file), ThreadFd::new(own_pid, number), by, 0);
        assert!(is_watched(&from, own(&from).number) && is_watched(&counter, own(&counter).number));
        assert!(!is_watched(&to, own(&from).number) && !is_watched(&to, own(&to).number));
    }

    #[test]
    fn only_shared_mappings_are_remapped() {
        let maps = "7f0000000000-7f0000002000 rw-s 00001000 00:01 77                         /memfd:a name (deleted)\n\
                    7f0000003000-7f0000004000 r--p 00000000 00:01 77                         /memfd:a name (deleted)\n\
                    7f0000005000-7f0000006000 r--s 00000000 00:01 78                         /memfd:a name (deleted)\n\
                    7f0000006000-7f0000007000 r--s 00000000 fe:00 77                         /file\n\
                    7f0000008000-7f0000009000 rw-p 00000000 00:00 0\n";
        let things = [Object::Pipe(77), Object::Memory(77)];
        let found: Vec<_> = maps
            .lines()
            .filter_map(|line| mapped(&MapsEntry::parse(line.as_bytes())?, Pid::new(5), &things))
            .collect();
        let [
            Mapping {
                start,
                length,
                offset,
                protection,
                object: thing,
                ..
            },
        ] = found[..]
        else {
            panic!("{found:?}");
        };
        assert_eq!((start, length, offset), (0x7f00_0000_0000, 0x2000, 0x1000));
        assert_eq!(
            (protection as i32, thing),
            (libc::PROT_READ | libc::PROT_WRITE, 1)
        );
    }
}
