//! Handles the `chown` family in a sandbox that maps only one user and group.
//!
//! The node's kernel rejects any other ID before it asks the FUSE server. Such a call is therefore forwarded to the deputy, and home's
//! kernel decides whether it is allowed. The node's own files, as in a volume, cannot have such an owner, so there it fails with `EPERM`.

use afield_abi::fuse::{SetAttributesRequest, set_flag};
use afield_abi::syscalls::nr;
use afield_fuse_device::owners::Owner;
use afield_guests::descriptors::look_up;
use afield_link::wire::HandleOp;
use afield_linux::Errno;
use afield_proxies::Operation;
use zerocopy::IntoBytes;

use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::locate::{self, CWD, read_path};
use crate::{Calls, Descriptors};

/// The ID with which `chown` leaves the user or the group as it is.
const UNCHANGED: u32 = u32::MAX;

/// The file that a call names.
struct Target {
    directory: u32,
    /// Empty for `directory` itself.
    path: Vec<u8>,
    follows: bool,
}

impl Target {
    /// Returns `None` if the call is invalid whatever its owner.
    fn of(call: &InterceptedCall) -> Option<Self> {
        let [first, second, .., fifth, _] = call.arguments;
        let (directory, path, flags) = match call.number {
            nr::CHOWN => (CWD, read_path(call.tid, first).ok()?, 0),
            nr::LCHOWN => (CWD, read_path(call.tid, first).ok()?, libc::AT_SYMLINK_NOFOLLOW),
            nr::FCHOWN => {
                look_up(call.tid, first as u32).filter(|file| file.flags & libc::O_PATH as u64 == 0)?;
                (first as u32, Vec::new(), libc::AT_EMPTY_PATH)
            }
            _ => (first as u32, read_path(call.tid, second).ok()?, fifth as i32),
        };

        let is_valid = flags & !(libc::AT_SYMLINK_NOFOLLOW | libc::AT_EMPTY_PATH) == 0
            && (!path.is_empty() || flags & libc::AT_EMPTY_PATH != 0);
        is_valid.then_some(Self {
            directory,
            follows: path.is_empty() || flags & libc::AT_SYMLINK_NOFOLLOW == 0,
            path,
        })
    }
}

pub(super) fn change_owner(
    calls: &Calls,
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let place = if call.number == nr::FCHOWNAT { 2 } else { 1 };
    let owner @ (uid, gid) = (call.arguments[place] as u32, call.arguments[place + 1] as u32);
    if calls.context.owners().is_none_or(|ids| ids.are_mapped(owner)) {
        return Ok(EXECUTE);
    }

    // The kernel reports a bad path, descriptor or flag before a bad owner.
    let Some(target) = Target::of(call) else {
        return Ok(EXECUTE);
    };
    let Ok(location) = locate::locate(
        descriptors,
        call.tid,
        target.directory,
        &target.path,
        target.follows,
    ) else {
        return Ok(EXECUTE);
    };
    if location.in_node_directory == Some(false) {
        return Ok(EXECUTE);
    }
    if let Some(handle) = location.handle() {
        return change_at_deputy(calls, call, handle, owner);
    }

    // An open file may lose its name before the call arrives, or be a symbolic link that its name must not follow.
    let (path, follows) = match location.anchored.clone().filter(|_| target.path.is_empty()) {
        _ if location.is_local => (None, false),
        Some(anchored) => (Some(anchored), true),
        None => (location.path(), target.follows && !target.path.is_empty()),
    };
    let Some(path) = path else {
        forwarder.report(call.pid, call.number, Errno::EPERM);
        return Err(Errno::EPERM);
    };

    let flags = if follows { 0 } else { libc::AT_SYMLINK_NOFOLLOW };
    let arguments = [CWD.into(), 0, uid.into(), gid.into(), flags as u64, 0];
    forwarder.forward_named(
        &call.replaced_by(nr::FCHOWNAT, arguments),
        &[path],
        ReplyAction::Answer,
    )
}

/// Changes the owner of a file that the deputy holds open, such as a redirected standard output.
fn change_at_deputy(
    calls: &Calls,
    call: &InterceptedCall,
    handle: u64,
    (uid, gid): Owner,
) -> Result<Verdict, Errno> {
    let flag = |id, flag| if id == UNCHANGED { 0 } else { flag };
    let request = SetAttributesRequest {
        valid: flag(uid, set_flag::UID) | flag(gid, set_flag::GID),
        uid,
        gid,
        ..SetAttributesRequest::default()
    };

    let operation = Operation {
        data: request.as_bytes(),
        ..Operation::for_call(HandleOp::SetAttributes, handle)
    };
    calls.operate(call, operation, (ReplyAction::Answer, Vec::new()))
}
