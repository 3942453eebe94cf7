//! Classifies a node's FUSE requests by why they needed a round trip to home.

use afield_abi::fuse::{
    ACCESS_CHDIR, ACCESS_JOB_START, AccessRequest, EntryReply, FLUSH_ASYNC, FlushRequest, LOCK_ASYNC,
    LockRequest, OPEN_ASYNC, Opcode, OpenRequest, ReplyHeader, RequestHeader, SetAttributesRequest,
    WriteRequest, set_flag, write_flag,
};
use afield_file_service::files::FileService;
use afield_link::deferred::is_deferred;
use afield_link::lock_leases::LOCK_LEASE;
use afield_proto::trips::{Cause, Operation, RequestDetails, cause_of};
use zerocopy::FromBytes;

/// A FUSE request for which a guest has waited.
pub struct FileTrip {
    pub cause: Cause,
    pub operation: Operation,
}

/// Classifies a FUSE request for the round-trip statistics. Returns why the node had to ask home, and for
/// which operation. Returns `None` if no guest waits for the reply.
pub fn cause_of_file(files: &FileService, request: &[u8], reply: &[u8]) -> Option<FileTrip> {
    let (header, body) = RequestHeader::ref_from_prefix(request).ok()?;
    let opcode = Opcode::from_wire(header.opcode).filter(|_| !is_deferred(header))?;
    let mut facts = RequestDetails::default();
    match opcode {
        Opcode::Lookup => {
            let entry = reply.get(size_of::<ReplyHeader>()..)?;
            let entry = EntryReply::read_from_prefix(entry).ok();
            facts.known = entry.is_some_and(|(entry, _)| files.tree.was_already_known(entry.inode));
        }
        Opcode::Open => {
            let (open, _) = OpenRequest::read_from_prefix(body).ok()?;
            let access = open.flags & libc::O_ACCMODE as u32;
            facts.writes = access != libc::O_RDONLY as u32 || open.flags & libc::O_TRUNC as u32 != 0;
            facts.unawaited = open.open_flags & OPEN_ASYNC != 0;
        }
        Opcode::Access => {
            let (access, _) = AccessRequest::read_from_prefix(body).ok()?;
            facts.moves = access.mask & ACCESS_CHDIR != 0;
            facts.unawaited = access.mask & ACCESS_JOB_START != 0;
        }
        Opcode::SetAttributes => {
            let (set, _) = SetAttributesRequest::read_from_prefix(body).ok()?;
            facts.unawaited = set.valid & set_flag::BEHIND != 0;
        }
        Opcode::Flush => {
            let (flush, _) = FlushRequest::read_from_prefix(body).ok()?;
            facts.unawaited = flush.flags & FLUSH_ASYNC != 0;
        }
        Opcode::SetLock | Opcode::SetLockWait => {
            let (lock, _) = LockRequest::read_from_prefix(body).ok()?;
            facts.unawaited = lock.flags & (LOCK_ASYNC | LOCK_LEASE) != 0;
        }
        Opcode::Write => {
            let (write, _) = WriteRequest::read_from_prefix(body).ok()?;
            facts.unawaited = write.write_flags & write_flag::BEHIND != 0;
        }
        Opcode::NotifyReply => return None,
        _ => {}
    }

    let cause = match cause_of(opcode, facts)? {
        // The file is uncacheable: home's kernel generates it on each access, as in `/proc`, or does not
        // report changes.
        Cause::Miss | Cause::Revalidation if files.cache.is_uncacheable(header.inode) => Cause::HomeCall,
        cause => cause,
    };
    Some(FileTrip {
        cause,
        operation: Operation::File(header.opcode),
    })
}
