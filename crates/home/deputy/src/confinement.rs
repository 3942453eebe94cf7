//! The deputy's part in enforcing its job's access rules, such as `--hide`.
//!
//! The agent checks the guest's forwarded calls and opens a descriptor for each path argument. The deputy
//! uses those descriptors instead of the paths, never widens a descriptor's access mode, and runs under
//! Landlock.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{SetAttributesRequest, set_flag};
use afield_confine::targets::{self, Purpose, Target, UNIX_FAMILY};
use afield_home_sys::call::Prepared;
use afield_home_sys::interrupt::Flag;
use afield_link::frame::{Frame, Kind};
use afield_link::identity::Anchor;
use afield_link::wire::HandleOp;
use afield_linux::Errno;
use afield_sync::{Mutex, rank};
use afield_view::View;
use rustix::fs::{self, FileType, OFlags};
use zerocopy::FromBytes;

use crate::channel::Channel;
use crate::open_files::OpenFiles;
use crate::operations::Operation;
use crate::resolved::ResolvedPath;

/// Maximum number of socket addresses that a deputy remembers for `getsockname`.
const ADDRESSES_MAX: usize = 1024;

/// The deputy's confinement state, or `None` if it is not confined. Children inherit it, like Landlock's
/// rules. Only the main thread locks it, so it is never locked during a fork.
static STATE: Mutex<Option<State>, rank::DeputyCall> = Mutex::new(None);

/// Whether this deputy's job has access limits or other isolation settings. Worker threads read this flag
/// because only the main thread may lock `STATE`.
static IS_CONFINED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct State {
    view: View,
    /// The access rules that this deputy last passed to Landlock, kept so that they are not applied twice.
    enforced: View,
    has_landlock: bool,
    /// The addresses that the guest passed to `bind`, each with its UNIX socket's inode number. The deputy
    /// really bound these sockets through paths in `/proc`, but `getsockname` must report the guest's
    /// address.
    addresses: Vec<(u64, Vec<u8>)>,
}

/// Returns whether this deputy has ever served a guest with isolation settings, such as file access limits.
/// If so, the deputy must not `execve` the job's program at home, because the program would escape that
/// isolation.
pub fn is_confined() -> bool {
    IS_CONFINED.load(Ordering::Relaxed)
}

/// Returns the isolation settings for starting a job, normally `requested`. A restarted job instead keeps the
/// settings of its earlier run, so that the access limits of its earlier nodes still apply. The assigned
/// devices always come from `requested`.
pub(crate) fn effective_view(requested: &View) -> View {
    let earlier = STATE.lock().as_ref().map(|state| state.view.clone());
    View {
        // A job that has queued again may have been assigned other devices.
        devices: requested.devices.clone(),
        ..earlier.unwrap_or_else(|| requested.clone())
    }
}

/// Saves the job's access rules (`view`) in the deputy, for use if the job restarts. Also forbids this deputy
/// to execute the job's program natively at home.
pub(crate) fn remember(view: View) {
    STATE.lock().get_or_insert_default().view = view;
    IS_CONFINED.store(true, Ordering::Relaxed);
}

/// Permanently applies the job's access rules in `view` to this deputy, using Landlock if available.
pub(crate) fn confine(channel: &Channel, open_files: &OpenFiles, dump_directory: &Path, view: View) {
    let mut state = STATE.lock();
    let state = state.get_or_insert_default();
    IS_CONFINED.store(true, Ordering::Relaxed);
    if state.enforced != view && view.confines() {
        state.enforced = view.clone();
        let files: Vec<_> = open_files.lock().regular_files().cloned().collect();
        let open: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        let result = afield_confine::kernel::restrict_self(&view, &open, dump_directory);
        state.has_landlock = result
            .inspect_err(|error| channel.log(format!("Landlock: {error}")))
            .unwrap_or(false);
    }
    state.view = view;
}

/// Replaces the path arguments in a guest's forwarded call with `/proc/self/fd` links. The agent has
/// already checked each path and sent the deputy a descriptor for it. If a descriptor is missing, fails
/// the call and returns `false`.
pub(crate) fn substitute_paths(channel: &Channel, open_files: &OpenFiles, frame: &mut Frame) -> bool {
    let result = match (&mut *STATE.lock(), frame.kind) {
        (Some(state), Kind::Call | Kind::Handle) => channel.resolved.with(frame.id, |paths| {
            let mut paths = paths.iter();
            targets::rewrite(frame.kind, &frame.payload, &mut |target| {
                substitute(open_files, state, target, paths.next().ok_or(Errno::EACCES)?)
            })
        }),
        (None, Kind::Call | Kind::Handle) => {
            let link_to = |anchor| link_to(channel, open_files, anchor, frame.id);
            crate::indirect_paths::check(channel, frame, link_to).and_then(|()| match frame.kind {
                Kind::Call => {
                    targets::rewrite_anchor(&frame.payload, |anchor| link_to(anchor).ok_or(Errno::ENOENT))
                }
                _ => Ok(None),
            })
        }
        _ => return true,
    };

    match result {
        Ok(None) => return true,
        Ok(Some(payload)) => {
            frame.payload = payload;
            return true;
        }
        Err(errno) if frame.kind == Kind::Call => channel.fail_call(frame.id, errno),
        Err(errno) => channel.answer_operation(frame.id, Err(errno), &[]),
    }
    false
}

/// Returns the deputy's own path to the open file at which the path of call `id` starts.
fn link_to(channel: &Channel, open_files: &OpenFiles, anchor: Anchor, id: u64) -> Option<Vec<u8>> {
    let number = match anchor {
        Anchor::Handle(handle) => open_files.get(handle)?.file.as_raw_fd(),
        Anchor::Inode(_) => channel
            .resolved
            .with(id, |paths| Some(paths.first()?.0.as_raw_fd()))?,
    };
    Some(format!("/proc/self/fd/{number}").into_bytes())
}

fn substitute(
    open_files: &OpenFiles,
    state: &mut State,
    target: Target<'_>,
    (file, name): &ResolvedPath,
) -> Result<Vec<u8>, Errno> {
    let link = format!("/proc/self/fd/{}", file.as_raw_fd()).into_bytes();
    let Some(name) = name else {
        return Ok(link);
    };

    if let Purpose::Bind(handle) = target.purpose {
        // Peers see the path that is bound, so keep it where possible. Changing a link in it after this check can
        // at most create a socket file elsewhere, and Landlock keeps that within a node's grant.
        if (state.has_landlock || !state.view.is_restricted()) && leads_to(target.path, file, name) {
            return Ok(target.path.to_vec());
        }
        let socket = open_files
            .get(handle)
            .and_then(|handle| inode(handle.file.as_fd()))
            .ok_or(Errno::EBADF)?;
        state
            .addresses
            .insert(0, (socket, [&UNIX_FAMILY, target.path, b"\0"].concat()));
        state.addresses.truncate(ADDRESSES_MAX);
    }
    Ok([&link[..], b"/", name].concat())
}

fn inode(file: BorrowedFd<'_>) -> Option<u64> {
    Some(fs::fstat(file).ok()?.st_ino)
}

/// Returns whether home's kernel resolves `path` to the entry `name` of `directory`.
fn leads_to(path: &[u8], directory: &OwnedFd, name: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    let identity = |status: fs::Stat| (status.st_dev, status.st_ino);
    path.file_name().map(OsStr::as_bytes) == Some(name)
        && fs::stat(path.with_file_name(".")).map(identity) == fs::fstat(directory).map(identity)
}

/// Executes `getsockname`. If the deputy bound the socket through a path in `/proc`, reports the address that
/// the guest passed to `bind` instead.
pub(crate) fn socket_name(call: &mut Prepared) -> i64 {
    let (result, socket, state) = (
        call.execute(&Flag::default()),
        call.file().and_then(inode),
        STATE.lock(),
    );
    let bound = state
        .iter()
        .flat_map(|state| &state.addresses)
        .find(|(inode, _)| Some(*inode) == socket);
    if let Some((_, address)) = bound {
        for (index, value) in [(1, &address[..]), (2, &(address.len() as u32).to_ne_bytes())] {
            let padded = value.iter().chain(std::iter::repeat(&0));
            call.memory(index)
                .into_iter()
                .flatten()
                .zip(padded)
                .for_each(|(to, from)| *to = *from);
        }
    }
    result
}

/// Returns whether a descriptor's access mode allows a guest to perform `op`. The kernel checks only the
/// user's permissions, so it would let a guest reopen a read-only descriptor for writing.
///
/// Only `Reopen` and `SetAttributes` are checked, and only for guests with access limits.
pub(crate) fn is_within_mode(op: HandleOp, operation: &Operation) -> bool {
    if !matches!(op, HandleOp::Reopen | HandleOp::SetAttributes) || !is_confined() {
        return true;
    }
    let (Ok(held), Ok(status)) = (fs::fcntl_getfl(operation.file()), fs::fstat(operation.file())) else {
        return false;
    };

    let (mode, kind) = (held & OFlags::RWMODE, FileType::from_raw_mode(status.st_mode));
    if op == HandleOp::Reopen {
        let wanted = OFlags::from_bits_retain(operation.offset() as u32);
        return kind == FileType::RegularFile
            && !held.contains(OFlags::PATH)
            && (mode == OFlags::RDWR || mode == wanted & OFlags::RWMODE)
            && (mode != OFlags::RDONLY || !wanted.contains(OFlags::TRUNC));
    }

    let lends_rights = SetAttributesRequest::read_from_prefix(operation.data()).is_ok_and(|(request, _)| {
        request.valid & set_flag::MODE != 0 && request.mode & (libc::S_ISUID | libc::S_ISGID) != 0
    });
    mode != OFlags::RDONLY && kind != FileType::CharacterDevice && !lends_rights
}
