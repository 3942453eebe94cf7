//! Handles system calls that concern a guest's user and group ids, and its capabilities.
//!
//! Many such calls set the ids to their current values, for example in every child of `make`. The node
//! executes these no-op calls itself. Forwarding one would cost a round trip. Home would also assume that the
//! guest had changed user, and would restrict the caching of path lookups.

use std::fs;
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_context::facts::FactQuery;
use afield_guests::GuestThread;
use afield_guests::sys::seccomp::Answer;
use afield_guests::sys::{credentials, memory};
use afield_linux::{Errno, Pid, proc};
use afield_trace::{Handle, Order};

use super::{calls, waits};
use crate::Calls;
use crate::forward::Forwarder;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};

/// The id -1, which means "leave unchanged" in calls that set several ids.
const UNCHANGED: u32 = u32::MAX;

/// The current version of the arguments of `capget` and `capset`, and the size of its sets.
const PREFERRED_VERSION: u32 = 0x2008_0522;
const CAPABILITY_SETS_BYTES: usize = 24;

/// Arranges to drop `CAP_IPC_OWNER` on the node if a guest's system call, such as `setuid`, may give it
/// up at home. This is needed because the node's kernel checks access to System V IPC objects.
pub(super) fn track_ipc_owner(context: &Context, tracer: &Handle, call: &InterceptedCall) {
    /// The capability number of `CAP_IPC_OWNER`.
    const CAP_IPC_OWNER: u64 = 15;
    if !context.is_privileged() {
        return;
    }
    let [first, second, ..] = call.arguments;
    let gives_up = match call.number {
        nr::SETUID => first as u32 != 0,
        nr::SETREUID | nr::SETRESUID => !matches!(second as u32, 0 | UNCHANGED),
        nr::CAPSET => {
            let mut effective = [0; 4];
            memory::read(call.tid, second, &mut effective).is_ok()
                && !credentials::keeps_ipc(u32::from_ne_bytes(effective))
        }
        nr::PRCTL => first as i32 == libc::PR_CAPBSET_DROP && second == CAP_IPC_OWNER,
        _ => false,
    };
    if gives_up && credentials::owns_ipc(call.tid) {
        let tid = call.tid;
        tracer.send(Order::DropIpcOwner { tid });
    }
}

/// Answers a guest's `capget` for itself from the cache, or else fills the cache from home's reply.
pub(super) fn get_capabilities(
    context: &Context,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    let ([header, place, ..], GuestThread { tid, pid }) = (call.arguments, call.caller());
    if call.number != nr::CAPGET || place == 0 {
        return Ok(None);
    }
    let mut words = [[0; 4]; 2];
    memory::read(tid, header, words.as_flattened_mut())?;
    let [version, target] = words.map(u32::from_ne_bytes);
    if version != PREFERRED_VERSION || ![0, pid.get()].contains(&target) {
        return Ok(None);
    }

    let facts = &context.facts;
    if let Some(cached) = facts.get(pid, FactQuery::Capabilities) {
        memory::write(tid, place, &cached.data)?;
        return Ok(Some(Verdict::Answer(Answer::Result(cached.result))));
    }

    let effect = facts.begin_query(FactQuery::Capabilities);
    let then = move |calls: &Arc<Calls>, call: Call, mut reply: Reply| {
        // The reply begins with the header. Home must not choose how much is written to the guest.
        if let (0, Some(sets)) = (reply.result, reply.data.last_chunk::<CAPABILITY_SETS_BYTES>()) {
            calls.context.facts.replied(pid, effect, 0, sets);
        }
        if reply.result == 0
            && let Err(errno) = calls::write_outputs(&call, &reply.data)
        {
            reply.result = errno.negated();
        }
        calls.complete(call, &reply);
    };
    forwarder
        .forward(call, ReplyAction::Continue(Box::new(then)))
        .map(Some)
}

/// Handles `setuid` and related system calls. They run both at home and on the node, or only on the node
/// if they change no id.
pub(super) fn change_user(calls: &Calls, call: &InterceptedCall) -> Option<Verdict> {
    if changes_nothing(&calls.context, call.tid, call.number, &call.arguments) {
        return Some(EXECUTE);
    }
    if matches!(call.number, nr::SETUID | nr::SETREUID | nr::SETRESUID) {
        waits::change_user(calls, call.pid);
    }
    None
}

/// Handles `setfsuid` and `setfsgid`, which return the previous id whether or not they succeed.
pub(super) fn change_file_user(forwarder: &mut Forwarder, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let id = file_id(call.tid, call.number).ok_or(Errno::ESRCH)?;
    let then = move |calls: &Arc<Calls>, mut call: Call, mut reply: Reply| {
        match reply.result {
            0.. => call.then = ReplyAction::Execute,
            // The caller does not see a refusal as an error.
            _ => reply.result = id.into(),
        }
        calls.complete(call, &reply);
    };
    forwarder.forward(call, ReplyAction::Continue(Box::new(then)))
}

/// Returns whether a call only sets ids to their current values, so that it need not be forwarded.
fn changes_nothing(context: &Context, tid: Pid, number: u32, arguments: &[u64; 6]) -> bool {
    let (kind, count) = match number {
        nr::SETUID => ("Uid", 1),
        nr::SETREUID => ("Uid", 2),
        nr::SETRESUID => ("Uid", 3),
        nr::SETGID => ("Gid", 1),
        nr::SETREGID => ("Gid", 2),
        nr::SETRESGID => ("Gid", 3),
        _ => return false,
    };
    // If the sandbox cannot map home's ids, a guest that is root at home has other ids than it appears to
    // have.
    if context.is_privileged() && context.owners().is_some() {
        return false;
    }
    let wanted = arguments.map(|argument| argument as u32);
    uniform_id(tid, kind).is_some_and(|id| is_id(id, &wanted[..count]))
}

/// Returns a thread's file-system uid if `number` is `SETFSUID`, or else its file-system gid. The node uses
/// this to answer a `setfsuid` or `setfsgid` that changes nothing.
pub(super) fn file_id(tid: Pid, number: u32) -> Option<u32> {
    let kind = if number == nr::SETFSUID { "Uid" } else { "Gid" };
    let (status, map) = read(tid, kind)?;
    map_id(&map, *status.ids(kind)?.last()?)
}

/// Validates the header version of `capget` or `capset`. Like the kernel, replaces an unknown version with
/// the preferred version and fails with `EINVAL`.
pub(super) fn check_version(tid: Pid, header: u64) -> Result<(), Errno> {
    const KNOWN: [u32; 3] = [0x1998_0330, 0x2007_1026, PREFERRED_VERSION];
    let mut version = [0; 4];
    memory::read(tid, header, &mut version)?;
    if KNOWN.contains(&u32::from_ne_bytes(version)) {
        return Ok(());
    }
    memory::write(tid, header, &PREFERRED_VERSION.to_ne_bytes())?;
    Err(Errno::EINVAL)
}

fn is_id(id: u32, wanted: &[u32]) -> bool {
    match wanted {
        [wanted] => *wanted == id,
        several => several.iter().all(|wanted| [UNCHANGED, id].contains(wanted)),
    }
}

/// Returns a thread's uid or gid inside the sandbox, if its real, effective, saved and file-system ids are
/// equal.
fn uniform_id(tid: Pid, kind: &str) -> Option<u32> {
    let (status, map) = read(tid, kind)?;
    map_id(&map, parse_uniform_id(&status, kind)?)
}

/// Reads a thread's `status` and its `uid_map` or `gid_map` from `/proc`.
fn read(tid: Pid, kind: &str) -> Option<(proc::Status, String)> {
    let status = proc::Status::of(tid).ok()?;
    let map = fs::read_to_string(format!("/proc/{tid}/{}_map", kind.to_lowercase())).ok()?;
    Some((status, map))
}

/// Parses the `Uid:` or `Gid:` line of `/proc/PID/status`. Returns the id only if the real, effective, saved
/// and file-system ids are equal.
fn parse_uniform_id(status: &proc::Fields, kind: &str) -> Option<u32> {
    let ids = status.ids(kind)?;
    ids.iter().all(|id| *id == ids[0]).then_some(ids[0])
}

/// Translates a uid or gid from outside the sandbox's user namespace to its value inside. `map` is the text
/// of a guest's `uid_map` or `gid_map`.
fn map_id(map: &str, id: u32) -> Option<u32> {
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
    fn uniform_ids_are_parsed_and_mapped() {
        let status = &"Name:\tx\nUid:\t100007\t100007\t100007\t100007\nGid:\t5\t5\t6\t5\n".into();
        assert_eq!(
            (parse_uniform_id(status, "Uid"), parse_uniform_id(status, "Gid")),
            (Some(100_007), None)
        );
        let map = "         0     100000      65536\n     65536       1000          1\n";
        assert_eq!(map_id(map, 100_007), Some(7));
        assert_eq!(map_id(map, 1000), Some(65536));
        assert_eq!((map_id(map, 999), map_id(map, 165_536)), (None, None));
        let own = uniform_id(Pid::current(), "Uid");
        assert_eq!(own, Some(rustix::process::getuid().as_raw()));
    }

    #[test]
    fn unchanged_ids_are_recognized() {
        assert!(is_id(7, &[7]) && is_id(7, &[UNCHANGED, 7, UNCHANGED]) && is_id(7, &[UNCHANGED; 3]));
        assert!(!is_id(7, &[UNCHANGED]) && !is_id(7, &[7, 8]) && !is_id(0, &[1]));
    }
}
