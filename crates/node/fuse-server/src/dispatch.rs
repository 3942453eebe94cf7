//! Dispatches the FUSE requests of the node's kernel.
//!
//! Each request is dispatched to a module by its inode ID:
//!
//! | IDs | module | inodes |
//! |---|---|---|
//! | below [`PROC`] | [`crate::home`] | home's tree; requests are forwarded to home |
//! | [`PROC`] | [`crate::proc`] | `/proc` entries that depend on the caller |
//! | [`SPECIAL`] | [`afield_proxies`], created by [`crate::dev`] | FIFOs and devices in home's tree, opened by the deputy |
//! | [`HANDLE`], [`HIDDEN`] | [`afield_proxies`] | the objects behind inherited descriptors, and their directory |
//!
//! The server has several FUSE mounts ([`afield_fuse_device::connections`]), because home has several file systems. [`afield_file_client`]
//! manages the node's caches of home's files.
//!
//! **Closed files.** Home must close a guest's files before it handles the guest's exit. Otherwise locks
//! would stay held, and newly written programs could not be executed. The kernel sends `RELEASE`
//! asynchronously, so the `readers` keep its order, and queued requests are sent home ahead of the
//! exit. Home closes locked or writable files in the order received.
//!
//! **Working directories.** A deputy has the same working directory as its guest. Home changes the deputy's
//! directory before answering the last FUSE request of a `chdir`. The node answers `getcwd` itself only if
//! home watches every component of the path for changes. `chroot` runs in the deputy first, so that home's
//! kernel checks the permission.
//!
//! **Inspecting processes.** A thread that serves FUSE requests must not read `stat`, `maps`, `exe` or `fd/N`
//! in `/proc/PID` if that process may be in `execve`. The read could deadlock: `execve` blocks such reads
//! while it closes descriptors, and each close waits for the FUSE server. The `deferred` module does such
//! reads on another thread. A reader may do them only without a turn, and while another reader is free.

use std::sync::Arc;

use afield_abi::fuse::{
    CopyRangeRequest, EXPIRE_ONLY_MINOR, InitReply, InitRequest, InterruptRequest, Opcode, ROOT_INODE,
    RequestHeader, VERSION_MAJOR, VERSION_MINOR, init_flag,
};
use afield_context::pacing;
use afield_file_client::request::{Request, data_reply, error_reply};
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::grafts::Verdict;
use afield_fuse_device::write_coalescing::WRITE_HEAD_BYTES;
use afield_fuse_device::{HANDLE, HIDDEN, PROC, RESERVED_BITS, SPECIAL, TRANSFER_BYTES_MAX};
use afield_guests::GuestThread;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::frame::FILE_ID;
use afield_linux::{Errno, Pid};
use afield_proxies::{Outcome, hidden_entry};
use zerocopy::IntoBytes;

use crate::{FuseServer, home, mount_points};

/// The capabilities that the server requests in its `FUSE_INIT` reply.
const FLAGS: u64 = init_flag::ASYNC_READ
    | init_flag::POSIX_LOCKS
    | init_flag::ATOMIC_O_TRUNC
    | init_flag::BIG_WRITES
    | init_flag::DONT_MASK
    | init_flag::FLOCK_LOCKS
    | init_flag::AUTO_INVALIDATE_DATA
    | init_flag::DO_READDIRPLUS
    | init_flag::READDIRPLUS_AUTO
    | init_flag::ASYNC_DIRECT_IO
    | init_flag::PARALLEL_DIRECTORY_OPERATIONS
    // Home's kernel clears set-ID bits and file capabilities. With `V2`, the node's kernel does not query
    // capabilities on every write.
    | init_flag::HANDLE_KILLPRIV
    | init_flag::HANDLE_KILLPRIV_V2
    | init_flag::MAX_PAGES
    | init_flag::SETXATTR_EXTENDED
    | init_flag::INIT_EXTENDED
    | init_flag::DIRECT_IO_ALLOW_MMAP;

/// Serves a FUSE request that was postponed earlier.
pub(crate) fn serve_again(server: &Arc<FuseServer>, bytes: &mut [u8]) {
    if let Some(request) = Request::parse(bytes) {
        let (opcode, header) = (request.opcode, request.header);
        let outcome = server.lanes.run(None, || serve_one(server, request));
        complete(server, opcode, &header, outcome);
    }
}

/// Makes the system calls that serving a request has left. They need no turn.
pub(crate) fn complete(
    server: &Arc<FuseServer>,
    opcode: Opcode,
    header: &RequestHeader,
    outcome: Result<Outcome, Errno>,
) {
    use Opcode::{Access, Open, OpenDirectory, Read, Release, SetLock, SetLockWait};

    // Requests for which no guest waits can share a write with later ones.
    let is_awaited = match opcode {
        Release => server.tree.has_locks(),
        Access | Open | OpenDirectory | Read | SetLock | SetLockWait => true,
        _ => matches!(outcome, Ok(Outcome::Later)),
    };
    match is_awaited || server.context.writer.has_full_batch() {
        true => home::send_held(server),
        false => server.context.writer.schedule_held(),
    }

    match outcome {
        Ok(Outcome::Reply(reply)) => reply_paced(server, header, reply),
        Ok(Outcome::Later) => {}
        Ok(Outcome::Close(closing)) => closing.postpone(&server.proxies),
        Err(errno) => server.reply(&error_reply(header.unique, errno)),
    }
}

/// Serves a FUSE request from the node's kernel.
///
/// Must not wait for home, because other requests wait for this one. Must not access guest memory,
/// because a page fault could be one of those.
///
/// # Errors
/// Returns the positive errno to reply with.
pub(crate) fn serve_one(server: &Arc<FuseServer>, request: Request<'_>) -> Result<Outcome, Errno> {
    let (grafts, header) = (&server.tree.grafts, request.header);
    let body = match grafts.examine_removed(request.opcode, &header, request.body()) {
        None => grafts.answer(request.opcode, &header, request.body()),
        Some(Verdict::Reply(body)) => Some(body),
        Some(Verdict::Wait) => return Ok(Outcome::Later),
        Some(Verdict::Creation(path, creation)) => return server.create_volume(header, path, creation),
    };
    if let Some(body) = body {
        return Ok(Outcome::Reply(data_reply(header.unique, &[&body?])));
    }

    if request.opcode == Opcode::Read && request.header.inode & (HANDLE | SPECIAL) != 0 {
        home::note_receive(server);
    }
    if request.opcode == Opcode::Write && request.header.inode & (HANDLE | SPECIAL) == 0 {
        server.proxies.note_file_write(&request.header);
    }
    match request.opcode {
        Opcode::Init => initialise(server, &request),
        Opcode::Interrupt => {
            interrupt(server, &request);
            Ok(Outcome::Later)
        }
        Opcode::Destroy => Ok(Outcome::Later),
        Opcode::SetExtended if server.home.has_short_setxattr() => Err(Errno::EOPNOTSUPP),
        // These may cover inodes of several modules, but only home keeps lookup counts.
        Opcode::Forget | Opcode::BatchForget => {
            home::forget(server, &request);
            Ok(Outcome::Later)
        }
        _ if server.revalidation.wants(&request) => server.answer_revalidation(&request),
        // The roots of additional connections are synthetic directories, in which init looks up what to
        // mount.
        _ if mount_points::wants(&server.tree.mounts, &request) => mount_points::request(server, request),
        Opcode::Lookup
            if request.header.inode == ROOT_INODE && request.name()? == HIDDEN_DIRECTORY.as_bytes() =>
        {
            Ok(Outcome::Reply(hidden_entry(request.header.unique)))
        }
        Opcode::Lookup if server.proc.wants(server, &request) => server.proc.request(server, request),
        // Home can copy only between files in its tree. On `EXDEV` the kernel does the copy itself.
        Opcode::CopyRange | Opcode::CopyRange64 if copies_own(&request)? => Err(Errno::EXDEV),
        _ if request.header.inode & (HANDLE | HIDDEN | SPECIAL) != 0 => serve_proxy(server, &request),
        _ if request.header.inode & PROC != 0 => server.proc.request(server, request),
        _ => server.home.request(server, request),
    }
}

fn serve_proxy(server: &FuseServer, request: &Request<'_>) -> Result<Outcome, Errno> {
    let outcome = server.proxies.serve(request);

    // An inherited descriptor may be a file. Figures that are requested from now on follow the write.
    if request.opcode == Opcode::Write && server.tree.cached().free_space.is_tracked() {
        server.tree.client().free_space.forget();
    }
    outcome
}

/// Returns whether either file of a FUSE `copy_file_range` is a synthetic inode. The node creates such inodes
/// itself, for example to represent a descriptor inherited from home.
fn copies_own(request: &Request<'_>) -> Result<bool, Errno> {
    let copy: CopyRangeRequest = request.record()?;
    Ok((request.header.inode | copy.inode_out) & RESERVED_BITS != 0)
}

fn initialise(server: &FuseServer, request: &Request<'_>) -> Result<Outcome, Errno> {
    // Before Linux 5.17, the request ends after `flags`.
    let mut asked = InitRequest::default();
    let length = request.body().len().min(size_of::<InitRequest>());
    asked.as_mut_bytes()[..length].copy_from_slice(&request.body()[..length]);
    if asked.major != VERSION_MAJOR {
        return Err(Errno::EPROTO);
    }

    let offered = u64::from(asked.flags) | u64::from(asked.flags2) << 32;
    // Link targets are immutable except in `/proc` and similar file systems, so cache them only if those are
    // on other connections.
    let has_fixed_links = connection_of(request.header.unique) == 0
        && server
            .tree
            .mounts
            .have_own_connections(server.context.kernel.count());
    let links = if has_fixed_links {
        init_flag::CACHE_SYMLINKS
    } else {
        0
    };
    let flags = (FLAGS | links) & offered;
    server
        .home
        .set_kernel(&server.tree, flags, asked.minor >= EXPIRE_ONLY_MINOR);

    let reply = InitReply {
        major: VERSION_MAJOR,
        minor: VERSION_MINOR.min(asked.minor),
        max_readahead: asked.max_readahead,
        flags: flags as u32,
        flags2: (flags >> 32) as u32,
        // `RELEASE` is a background request. It must not be throttled, or later requests would overtake it.
        max_background: u16::MAX,
        congestion_threshold: u16::MAX,
        max_write: TRANSFER_BYTES_MAX as u32,
        // Each piece of a `writev` takes a page of the request, so larger pages must not lower this number.
        // `max_write` and the mount's `max_read` limit the bytes.
        max_pages: (TRANSFER_BYTES_MAX as u64 / afield_linux::arch::PAGE_BYTES_MIN) as u16,
        time_granularity: 1,
        ..InitReply::default()
    };
    Ok(Outcome::Reply(data_reply(
        request.header.unique,
        &[reply.as_bytes()],
    )))
}

/// Handles `FUSE_INTERRUPT`. If the interrupted FUSE request was forwarded to home and may block there, asks
/// home to cancel it.
fn interrupt(server: &Arc<FuseServer>, request: &Request<'_>) {
    let Ok(InterruptRequest { unique }) = request.record() else {
        return;
    };
    let operation = server.proxies.interrupt(unique);
    if operation.unwrap_or_else(|| server.tree.client().handle_interrupt(unique)) {
        server.proxies.cancel(unique | FILE_ID);
    }
}

/// Gives the kernel the node's own `reply` to a request.
fn reply_paced(server: &Arc<FuseServer>, request: &RequestHeader, reply: Vec<u8>) {
    let bytes = (request.length as usize).saturating_sub(WRITE_HEAD_BYTES);
    // Writeback has no caller, and other guests' requests wait for it.
    if request.opcode == Opcode::Write as u32
        && request.pid != Pid::NONE
        && let Some(link) = pacing::congestion(&server.context, bytes)
        && !server.home.retained.has(request.inode)
        && let Some(GuestThread { pid, .. }) = server.context.guests.find_inner(request.pid)
    {
        let own = Arc::clone(server);
        return pacing::pace(
            &server.context,
            link,
            pid,
            bytes,
            Box::new(move || own.reply(&reply)),
        );
    }
    server.reply(&reply);
}
