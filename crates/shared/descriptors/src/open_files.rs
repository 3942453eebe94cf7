//! Checks that the descriptors of a stopped process can be migrated, and carries its epoll registrations.

use std::os::fd::BorrowedFd;

use afield_abi::state::{Row, descriptors as rows};
use afield_link::migration::{Refusal, Tie};
use afield_linux::kcmp::{is_watched, other_table, same_table};
use afield_linux::proc::{self, Doubt, FdInfo, FileClass, Reference, Registration, age_of};
use afield_linux::{Pid, ThreadFd};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::Timespec;

/// Age in seconds below which a process counts as just forked. If such a process prevents a move by sharing
/// an open file, the move is worth retrying. The process will probably call `execve` or close its inherited
/// descriptors soon.
const YOUNG_SECONDS: u64 = 2;

/// Builds an error saying that descriptor `number` prevents a migration. `row` describes the kind of
/// unsupported state, and `link` is the descriptor's link target in `/proc`.
pub fn refuse(row: Row, number: u32, link: &[u8]) -> Refusal {
    let link = String::from_utf8_lossy(link);
    Refusal::new(row.refusal(format_args!("descriptor {number} ({link})")))
}

/// Another process that may share descriptors with a migrating process, as `(pid, tid)`. `pid` is shown in
/// error messages. `tid` identifies any of the process's threads on this machine.
pub type Other = (Pid, Pid);

/// Builds the error that refuses a move because two processes share an open file. The error is marked
/// temporary if either process has just been forked.
fn refuse_shared(row: Row, ThreadFd { tid, number }: ThreadFd, (pid, other): Other) -> Refusal {
    Refusal {
        why: row.refusal(format_args!("descriptor {number}, with process {pid}")),
        is_temporary: [tid, other]
            .into_iter()
            .any(|tid| age_of(tid).is_none_or(|age| age.as_secs() < YOUNG_SECONDS)),
        may_be_temporary: false,
    }
}

/// Builds the error that postpones a move because the holders of descriptor `number` are unknown.
pub fn refuse_unknown(number: u32, doubt: Doubt) -> Refusal {
    Refusal::temporary(format!(
        "another process may share its descriptor {number}: {doubt}"
    ))
}

/// Checks that all threads of a process use the same descriptor table, and that no process in `others` shares
/// it.
pub fn check_table(leader: Pid, others: impl IntoIterator<Item = Other>) -> Result<(), Refusal> {
    let threads = proc::threads(leader)?;
    if threads.iter().any(|&tid| other_table(leader, tid)) {
        return Err(rows::THREAD_TABLE.refusal("").into());
    }
    let shares = |&(_, tid): &Other| tid != leader && same_table(leader, tid);
    match others.into_iter().find(shares) {
        Some((pid, _)) => Err(rows::SHARED_TABLE.refusal(format_args!("process {pid}")).into()),
        None => Ok(()),
    }
}

/// Describes the other holders of a directory, signalfd or `epoll` instance, given a census's `references` and `doubt`. Returns `None` if there are none.
pub fn tie<'a>(
    own: ThreadFd,
    class: FileClass,
    references: impl IntoIterator<Item = &'a Reference>,
    doubt: Option<Doubt>,
) -> Option<Tie> {
    let row = match class {
        FileClass::Epoll => rows::SHARED_EPOLL,
        FileClass::Signalfd => rows::SHARED_SIGNALFD,
        _ => rows::SHARED_DIRECTORY,
    };
    let mut others: Vec<_> = references
        .into_iter()
        .filter(|other| doubt.is_none() && other.may_share(own, class))
        .collect();
    others.dedup_by_key(|other| other.pid);

    Some(Tie {
        number: own.number,
        refusal: match others.last() {
            Some(other) => refuse_shared(row, own, (other.pid, other.tid)),
            None => refuse_unknown(own.number, doubt?),
        },
        holders: others.iter().map(|other| (other.pid, other.number)).collect(),
        is_whole: true,
    })
}

/// Returns the registrations of an epoll instance whose files the migrating process has open, and completes its `tie`.
///
/// A shared instance without `FD_CLOEXEC` is refused, since all its holders are likely to change it.
pub fn epoll_registrations(
    ThreadFd { tid, number: epoll }: ThreadFd,
    tie: Option<&mut Tie>,
    signalfds: &[u32],
) -> Result<Vec<Registration>, Refusal> {
    let info = FdInfo::of(tid, epoll)?;
    let is_open = |&((number, ..), index): &(Registration, u32)| {
        is_watched(
            ThreadFd::new(tid, number),
            ThreadFd::new(tid, epoll),
            number,
            index,
        )
    };
    let (open, stale): (Vec<_>, Vec<_>) = info.registrations().into_iter().partition(is_open);

    match (tie, stale.first()) {
        (Some(tie), _) if info.flags() & libc::O_CLOEXEC as u32 == 0 => return Err(tie.refusal.clone()),
        // The registration of a signalfd belongs to the process that made it, which is unknown.
        (Some(tie), _) if open.iter().any(|((number, ..), _)| signalfds.contains(number)) => {
            tie.holders.clear()
        }
        (Some(tie), _) => tie.is_whole = stale.is_empty(),
        (None, Some(((number, ..), _))) => {
            let detail = format!("descriptor {epoll} watches the former descriptor {number}");
            return Err(rows::STALE_EPOLL.refusal(detail).into());
        }
        (None, None) => {}
    }
    Ok(open.into_iter().map(|(registration, _)| registration).collect())
}

/// Adds `registrations` to an empty epoll instance. `file` maps each registered descriptor number to a
/// descriptor of the calling process.
pub fn register<'a>(
    instance: BorrowedFd<'_>,
    registrations: &[Registration],
    file: impl Fn(u32) -> BorrowedFd<'a>,
) -> Result<(), Errno> {
    // `epoll_ctl` always enables `EPOLLERR` and `EPOLLHUP`. A one-shot registration that has fired lacks
    // them, and only firing removes them again. These come first, so that no other event is consumed.
    let has_fired = |&&(_, events, _): &&Registration| events & EventFlags::ERR.bits() == 0;
    for &(number, events, data) in registrations.iter().filter(has_fired) {
        let (events, data) = (EventFlags::from_bits_retain(events), EventData::new_u64(data));
        epoll::add(
            instance,
            file(number),
            data,
            events | EventFlags::IN | EventFlags::OUT,
        )?;
        let mut fired = [std::mem::MaybeUninit::uninit()];
        if epoll::wait(instance, &mut fired[..], Some(&Timespec::default()))?
            .0
            .is_empty()
        {
            epoll::modify(instance, file(number), data, events)?;
        }
    }
    for &(number, events, data) in registrations.iter().filter(|entry| !has_fired(entry)) {
        let events = EventFlags::from_bits_retain(events);
        epoll::add(instance, file(number), EventData::new_u64(data), events)?;
    }
    Ok(())
}
