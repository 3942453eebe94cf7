//! User and group ids of processes.
//!
//! Many calls set a process's ids to what they are: `make` has each of its children make two.
//!
//! At home each would be a round trip, and from the first on home would have to take guests for different users, for whom not all names hold.

use std::fs;
use std::sync::Arc;

use afield_abi::syscalls::nr;

use super::handlers::{EXECUTE, Notified};
use super::notify::{Door, Verdict};
use super::{calls, waits};
use crate::Doors;
use crate::forwarded::{Call, Reply, Then};
use crate::sys::{credentials, errno, memory};
use crate::trace::{Order, Task, Tracer};

/// "Leave it", in the calls that set several ids.
const SAME: u32 = u32::MAX;

impl Door {
    /// A call may take the right to use all System V objects from its thread, which the node's kernel has to know.
    pub(super) fn note_ownership(&self, call: &Notified) {
        /// `CAP_IPC_OWNER`
        const OWNS_IPC: u64 = 15;
        if !self.doors.mount.files.home.is_privileged() {
            return;
        }
        let [first, second, ..] = call.arguments;
        let gives_up = match call.number {
            nr::SETUID => first as u32 != 0,
            nr::SETREUID | nr::SETRESUID => !matches!(second as u32, 0 | SAME),
            nr::CAPSET => {
                let mut effective = [0; 4];
                memory::read(call.tid, second, &mut effective).is_ok()
                    && !credentials::keeps_ipc(u32::from_ne_bytes(effective))
            }
            nr::PRCTL => first as i32 == libc::PR_CAPBSET_DROP && second == OWNS_IPC,
            _ => false,
        };
        if gives_up && credentials::owns_ipc(call.tid) {
            let tid = call.tid;
            let give_up = move |tracer: &mut Tracer| tracer.gives_up_ownership(tid);
            self.doors.tracer.give(Order::Do(Task(Box::new(give_up))));
        }
    }

    /// `setuid` and the like: by both kernels, unless nothing changes.
    pub(super) fn change_user(&self, call: &Notified) -> Option<Verdict> {
        if changes_nothing(&self.doors, call.tid, call.number, &call.arguments) {
            return Some(EXECUTE);
        }
        if matches!(call.number, nr::SETUID | nr::SETREUID | nr::SETRESUID) {
            waits::change_user(&self.doors, call.pid);
        }
        None
    }

    /// `setfsuid` and `setfsgid`, which return the id that there was, whatever comes of them.
    pub(super) fn change_file_user(&mut self, call: &Notified) -> Result<Verdict, i32> {
        let id = file_id(call.tid, call.number).ok_or(libc::ESRCH)?;
        let then = move |doors: &Arc<Doors>, mut call: Call, mut reply: Reply| {
            match reply.result {
                0.. => call.then = Then::Execute,
                // A refusal is no error to the caller.
                _ => reply.result = id.into(),
            }
            calls::settle(doors, call, &reply);
        };
        self.forward_on(call, Then::Continue(Box::new(then)))
    }
}

/// Whether a call sets ids, and all are the same already. The kernel here may then have it.
fn changes_nothing(doors: &Doors, tid: i32, number: u32, arguments: &[u64; 6]) -> bool {
    let (kind, count) = match number {
        nr::SETUID => ("uid", 1),
        nr::SETREUID => ("uid", 2),
        nr::SETRESUID => ("uid", 3),
        nr::SETGID => ("gid", 1),
        nr::SETREGID => ("gid", 2),
        nr::SETRESGID => ("gid", 3),
        _ => return false,
    };
    // Where the world cannot show ids, a guest of home's root has others than it seems.
    let home = &doors.mount.files.home;
    if home.is_privileged() && home.owners().is_some() {
        return false;
    }
    let wanted = arguments.map(|argument| argument as u32);
    only_id(tid, kind).is_some_and(|id| is_id(id, &wanted[..count]))
}

/// What `setfsuid` and `setfsgid` return where nothing changes: the id that there is.
pub(super) fn file_id(tid: i32, number: u32) -> Option<u32> {
    let kind = if number == nr::SETFSUID { "uid" } else { "gid" };
    let (status, map) = read(tid, kind)?;
    inside(&map, *ids_of(&status, kind)?.last()?)
}

/// `capget` and `capset` tell who asks in a version that they do not know which one they prefer, and fail.
pub(super) fn check_version(tid: i32, header: u64) -> Result<(), i32> {
    const KNOWN: [u32; 3] = [0x1998_0330, 0x2007_1026, PREFERRED];
    const PREFERRED: u32 = 0x2008_0522;
    let mut version = [0; 4];
    memory::read(tid, header, &mut version).map_err(|error| errno(&error))?;
    if KNOWN.contains(&u32::from_ne_bytes(version)) {
        return Ok(());
    }
    memory::write(tid, header, &PREFERRED.to_ne_bytes()).map_err(|error| errno(&error))?;
    Err(libc::EINVAL)
}

fn is_id(id: u32, wanted: &[u32]) -> bool {
    match wanted {
        [wanted] => *wanted == id,
        several => several.iter().all(|wanted| [SAME, id].contains(wanted)),
    }
}

/// The user or group that a thread is, as it knows it, if it is the same in all respects.
fn only_id(tid: i32, kind: &str) -> Option<u32> {
    let (status, map) = read(tid, kind)?;
    inside(&map, only(&status, kind)?)
}

/// A thread's status, and which ids of ours its world knows.
fn read(tid: i32, kind: &str) -> Option<(String, String)> {
    let status = afield_link::machine::read_proc(format!("/proc/{tid}/status")).ok()?;
    let map = fs::read_to_string(format!("/proc/{tid}/{kind}_map")).ok()?;
    Some((status, map))
}

/// The one that a status line of four has.
fn only(status: &str, kind: &str) -> Option<u32> {
    let ids = ids_of(status, kind)?;
    ids.iter().all(|id| *id == ids[0]).then_some(ids[0])
}

/// Real, effective, saved and file-system id.
pub(super) fn ids_of(status: &str, kind: &str) -> Option<[u32; 4]> {
    let named = |line: &&str| line.to_ascii_lowercase().starts_with(&format!("{kind}:"));
    let line = status.lines().find(named)?;
    let ids: Vec<u32> = line
        .split_whitespace()
        .skip(1)
        .map_while(|id| id.parse().ok())
        .collect();
    ids.try_into().ok()
}

/// What an id of ours is in a world with this map.
fn inside(map: &str, id: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u32>().ok());
        let (inside, outside, count) = (numbers.next()??, numbers.next()??, numbers.next()??);
        let offset = id.checked_sub(outside).filter(|offset| *offset < count)?;
        inside.checked_add(offset)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_found_where_they_are_one() {
        let status = "Name:\tx\nUid:\t100007\t100007\t100007\t100007\nGid:\t5\t5\t6\t5\n";
        assert_eq!((only(status, "uid"), only(status, "gid")), (Some(100_007), None));
        let map = "         0     100000      65536\n     65536       1000          1\n";
        assert_eq!(inside(map, 100_007), Some(7));
        assert_eq!(inside(map, 1000), Some(65536));
        assert_eq!((inside(map, 999), inside(map, 165_536)), (None, None));
        let own = only_id(std::process::id() as i32, "uid");
        assert_eq!(own, Some(rustix::process::getuid().as_raw()));
    }

    #[test]
    fn what_is_set_is_what_is() {
        assert!(is_id(7, &[7]) && is_id(7, &[SAME, 7, SAME]) && is_id(7, &[SAME; 3]));
        assert!(!is_id(7, &[SAME]) && !is_id(7, &[7, 8]) && !is_id(0, &[1]));
    }
}
