//! Reads the descriptors of a stopped process from `/proc` and checks that they can be migrated. Home and
//! nodes apply the same rules.

use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;
use std::{fs, io};

use afield_abi::state::{Row, descriptors as rows};
use afield_linux::proc::Stat;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{ClockId, Timespec, clock_gettime};

use crate::migration::Refusal;
use crate::sys::compare::{is_watched, other_table, same_table};

/// Age in seconds below which a process counts as just forked. If such a process prevents a move by sharing
/// an open file, the move is worth retrying. The process will probably call `execve` or close its inherited
/// descriptors soon.
const YOUNG_SECONDS: u64 = 2;

/// A registration of an epoll instance: descriptor, events and user data.
pub type Registration = (u32, u32, u64);

/// The numeric entries of a directory of `/proc`, ascending.
pub fn numbers_in(directory: &str) -> io::Result<Vec<u32>> {
    let entries = fs::read_dir(directory)?;
    let mut numbers: Vec<u32> = entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// A thread's descriptors, ascending, each with the target of its link in `/proc/TID/fd`.
pub fn links(tid: i32) -> io::Result<Vec<(u32, Vec<u8>)>> {
    let mut links = Vec::new();
    for number in numbers_in(&format!("/proc/{tid}/fd"))? {
        match fs::read_link(format!("/proc/{tid}/fd/{number}")) {
            Ok(link) => links.push((number, link.into_os_string().into_vec())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(links)
}

/// The text of `/proc/TID/fdinfo/NUMBER`.
#[derive(Debug, Default)]
pub struct Info(String);

impl Info {
    /// Reads `/proc/TID/fdinfo/NUMBER`.
    pub fn read(tid: i32, number: u32) -> io::Result<Self> {
        let bytes = fs::read(format!("/proc/{tid}/fdinfo/{number}"))?;
        Ok(Self(String::from_utf8_lossy(&bytes).into_owned()))
    }

    fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        let value = move |line: &'a str| Some(line.strip_prefix(key)?.strip_prefix(':')?.trim());
        self.0.lines().filter_map(value)
    }

    /// Parses the `fdinfo` field `key` as a number in the given radix.
    pub fn number(&self, key: &str, radix: u32) -> Option<u64> {
        u64::from_str_radix(self.values(key).next()?, radix).ok()
    }

    /// The file status flags, and `O_CLOEXEC`.
    pub fn flags(&self) -> u32 {
        self.number("flags", 8).unwrap_or_default() as u32
    }

    /// The types of the locks held through this open file: `POSIX`, `FLOCK`, `OFDLCK`, `LEASE` and so on.
    pub fn locks(&self) -> impl Iterator<Item = &str> {
        self.values("lock")
            .filter_map(|lock| lock.split_ascii_whitespace().nth(1))
    }

    /// Returns the entries of an epoll instance's interest list. Several entries can have the same descriptor
    /// number. So each comes with the count of earlier entries that have its number.
    pub fn registrations(&self) -> Vec<(Registration, u32)> {
        let mut counts = std::collections::HashMap::new();
        // `5 events:       19 data:                5  pos:0 ino:61af sdev:7`
        let parse = |line: &str| {
            let mut words = line.split_ascii_whitespace();
            let number: u32 = words.next()?.parse().ok()?;
            let events = u32::from_str_radix(words.nth(1)?, 16).ok()?;
            let data = u64::from_str_radix(words.nth(1)?, 16).ok()?;
            let index = *counts.entry(number).and_modify(|index| *index += 1).or_insert(0);
            Some(((number, events, data), index))
        };
        self.values("tfd").filter_map(parse).collect()
    }
}

/// Builds an error saying that descriptor `number` prevents a migration. `row` describes the kind of
/// unsupported state, and `link` is the descriptor's link target in `/proc`.
pub fn refuse(row: Row, number: u32, link: &[u8]) -> Refusal {
    let link = String::from_utf8_lossy(link);
    Refusal::new(row.refusal(format_args!("descriptor {number} ({link})")))
}

/// Another process that may share descriptors with a migrating process, as `(pid, tid)`. `pid` is shown in
/// error messages. `tid` identifies any of the process's threads on this machine.
pub type Other = (u32, i32);

/// Builds the error that refuses a move because two processes share an open file. The error is marked
/// temporary if either process has just been forked.
pub fn refuse_shared(row: Row, (tid, number): (i32, u32), (pid, other): Other) -> Refusal {
    Refusal {
        why: row.refusal(format_args!("descriptor {number}, with process {pid}")),
        is_temporary: [tid, other]
            .into_iter()
            .any(|tid| age_of(tid).is_none_or(|age| age.as_secs() < YOUNG_SECONDS)),
        may_be_temporary: false,
    }
}

/// Returns the time since a process started, rounded down to clock ticks.
pub fn age_of(tid: i32) -> Option<Duration> {
    let start: u64 = Stat::of(tid).ok()?.field(22)?;
    let start = Duration::from_secs(start + 1) / rustix::param::clock_ticks_per_second() as u32;
    Some(
        Duration::try_from(clock_gettime(ClockId::Boottime))
            .ok()?
            .saturating_sub(start),
    )
}

/// Checks that all threads of a process use the same descriptor table, and that no process in `others` shares
/// it.
pub fn check_table(leader: i32, others: impl IntoIterator<Item = Other>) -> Result<(), Refusal> {
    let threads = numbers_in(&format!("/proc/{leader}/task"))?;
    if threads.iter().any(|&tid| other_table(leader, tid as i32)) {
        return Err(rows::THREAD_TABLE.refusal("").into());
    }
    let shares = |&(_, tid): &Other| tid != leader && same_table(leader, tid);
    match others.into_iter().find(shares) {
        Some((pid, _)) => Err(rows::SHARED_TABLE.refusal(format_args!("process {pid}")).into()),
        None => Ok(()),
    }
}

/// Returns the interest list of a migrating process's epoll instance.
///
/// Refuses the move if another process shares the instance; the callback `sharer` looks for one. Sharing is
/// tolerated if the descriptor has `FD_CLOEXEC`, because forked children such as pool workers often inherit
/// an instance and never use it. The list then covers only the files that the migrating process has open.
pub fn epoll_registrations(
    (tid, epoll): (i32, u32),
    sharer: impl FnOnce() -> Option<Other>,
) -> Result<Vec<Registration>, Refusal> {
    let info = Info::read(tid, epoll)?;
    let is_open = |&((number, ..), index): &(Registration, u32)| {
        is_watched((tid, number), (tid, epoll), (number, index))
    };
    let (open, stale): (Vec<_>, Vec<_>) = info.registrations().into_iter().partition(is_open);
    let is_inheritable = info.flags() & libc::O_CLOEXEC as u32 == 0;
    if is_inheritable || !stale.is_empty() {
        match (sharer(), stale.first()) {
            (Some(other), _) if is_inheritable => {
                return Err(refuse_shared(rows::SHARED_EPOLL, (tid, epoll), other));
            }
            (None, Some(((number, ..), _))) => {
                let detail = format!("descriptor {epoll} watches the former descriptor {number}");
                return Err(rows::STALE_EPOLL.refusal(detail).into());
            }
            _ => {}
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_fdinfo_is_parsed_and_truncation_invents_nothing() {
        let mut state = 0x9e37_79b9_7f4a_7c15_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state.rotate_left(24)
        };
        for _ in 0..50 {
            let flags = random() as u32;
            let mut text =
                format!("pos:\t0\nflags:\t0{flags:o}\nlock:\t1: FLOCK  ADVISORY  READ 7 fe:00:9 0 EOF\n");
            let mut expected: Vec<(Registration, u32)> = Vec::new();
            for _ in 0..random() % 8 {
                let (number, events, data) = (random() as u32 % 4, random() as u32, random());
                text +=
                    &format!("tfd: {number:8} events: {events:8x} data: {data:16x}  pos:0 ino:61af sdev:7\n");
                let index = expected.iter().filter(|(other, _)| other.0 == number).count();
                expected.push(((number, events, data), index as u32));
            }
            for cut in 0..text.len() {
                let mut found = Info(text[..cut].to_owned()).registrations();
                found.pop();
                assert!(expected.starts_with(&found), "{text}");
            }
            let info = Info(text);
            assert_eq!((info.flags(), info.registrations()), (flags, expected));
            assert!(info.locks().eq(["FLOCK"]));
        }
    }
}
