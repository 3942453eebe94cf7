//! Lets compilers close cached read-only files without waiting for the FUSE server (`FOPEN_NOFLUSH`).
//!
//! With that flag, record locks are released when the last reference to the open file goes away, rather than
//! on every `close`. This matters only if a locked file's descriptor is duplicated, inherited or mapped. The
//! server cannot foresee that at `open`, so it sets the flag only for known compilers, which do not use
//! locked files in those ways.

use std::collections::HashMap;
use std::sync::Mutex;

use afield_abi::fuse::{
    FileLock, LOCK_ASYNC, LockRequest, Opcode, OpenReply, ReleaseRequest, RequestHeader, open_reply_flag,
};
use afield_link::frame::{FILE_ID, Kind};
use tracing::debug;
use zerocopy::IntoBytes;

use super::Home;
use crate::fs::coherent::cache_flags;
use crate::fs::{Request, data_reply, lock};
use crate::session::Shared;

/// Returns whether a command name is that of a compiler that opens hundreds of headers.
pub fn is_compiler(name: &[u8]) -> bool {
    let mut parts = name.split(|byte| *byte == b'-');
    matches!(
        parts.next(),
        Some(b"cc1" | b"cc1plus" | b"cc1obj" | b"cc1objplus" | b"f951" | b"clang" | b"clang++")
    ) && parts.all(|version| version.iter().all(u8::is_ascii_digit))
}

/// The `OPEN` request header of each file opened with `NO_FLUSH`, by FUSE file handle. The header identifies
/// the guest whose record locks must be released on the file's last close.
pub(super) type UnflushedFiles = Mutex<HashMap<u64, RequestHeader>>;

impl Home {
    /// Fast path for a compiler's FUSE `OPEN` and `RELEASE` of a cached file, typically a C header. Returns
    /// the reply, or `None` if the request needs the usual checks.
    pub(super) fn answer_unflushed(&self, shared: &Shared, request: &Request<'_>) -> Option<Vec<u8>> {
        let RequestHeader { unique, node, .. } = request.header;
        match request.opcode {
            Opcode::Open => self.open_unflushed(shared, request),
            Opcode::Release if !self.may_be_locked(node) => {
                let ReleaseRequest { handle, .. } = request.record().ok()?;
                lock(&self.unflushed).remove(&handle)?;
                shared.files.coherent.release_cached(shared, node, handle);
                Some(data_reply(unique, &[]))
            }
            _ => None,
        }
    }

    /// Answers a compiler's FUSE `OPEN` with a cached file handle, and tells the kernel to send no `FLUSH` on
    /// close.
    ///
    /// Omitting `FLUSH` can delay the release of record locks, so this is done only for compilers known to be
    /// unaffected.
    fn open_unflushed(&self, shared: &Shared, request: &Request<'_>) -> Option<Vec<u8>> {
        let RequestHeader {
            unique, node, pid, ..
        } = request.header;
        // Only a main thread's ID is a pid, and these compilers read their input on that thread.
        let is_compiler = shared.guests.lock().process(pid)?.is_compiler;
        if !is_compiler || self.may_be_locked(node) {
            return None;
        }
        let handle = shared.files.coherent.open_cached(request)?;
        lock(&self.unflushed).insert(handle, request.header);
        let reply = OpenReply {
            handle,
            open_flags: cache_flags(false) | open_reply_flag::NO_FLUSH,
            backing: 0,
        };
        Some(data_reply(unique, &[reply.as_bytes()]))
    }

    /// Releases a guest's POSIX record locks on the last close of a `NO_FLUSH` file. A FUSE `FLUSH` normally
    /// releases them, but the kernel sends none for such a file. The locks are assumed to belong to the guest
    /// that opened it.
    pub(super) fn release_unflushed(&self, shared: &Shared, node: u64, release: &ReleaseRequest) {
        let opener = lock(&self.unflushed).remove(&release.handle);
        let Some(RequestHeader { pid, uid, gid, .. }) = opener.filter(|_| self.may_be_locked(node)) else {
            return;
        };
        // A guest that has moved away keeps its locks, and the deputy of one that has exited releases them.
        let is_here = shared
            .guests
            .lock()
            .process(pid)
            .is_some_and(|process| !process.has_left);
        let is_closed = is_here && !lock(&self.replacing).contains(&pid);
        let Some(handle) = shared
            .files
            .coherent
            .home_handle(release.handle)
            .filter(|_| is_closed)
        else {
            return;
        };
        let header = RequestHeader {
            length: (size_of::<RequestHeader>() + size_of::<LockRequest>()) as u32,
            opcode: Opcode::SetLock as u32,
            unique: shared.files.coherent.new_request_id(),
            node,
            pid,
            uid,
            gid,
            ..RequestHeader::default()
        };
        let unlock = LockRequest {
            handle,
            lock: FileLock {
                end: i64::MAX as u64,
                kind: libc::F_UNLCK as u32,
                ..FileLock::default()
            },
            flags: LOCK_ASYNC,
            ..LockRequest::default()
        };
        let parts = [header.as_bytes(), unlock.as_bytes()];
        if let Err(error) = shared
            .writer
            .write_frame(Kind::File, header.unique | FILE_ID, &parts)
        {
            debug!("unlocking: {error}");
        }
    }
}
