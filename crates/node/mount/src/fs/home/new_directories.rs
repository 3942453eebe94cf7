//! Answers a job's changes to files, and lookups of its new files, without waiting for home.

use std::sync::Arc;

use afield_abi::fuse::{CreateRequest, Opcode};
use afield_guests::descriptors::current_call;
use afield_link::frame::{FILE_ID, Kind};
use afield_linux::arch::nr;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use super::pending::{PendingOpen, PendingRequest, replied};
use crate::fs::coherent::Coherence;
use crate::fs::{Request, data_reply, error_reply, header_of};
use crate::session::Shared;

/// The system calls that change a file by path, and neither open it nor report its attributes.
#[rustfmt::skip]
const CHANGES_BY_PATH: [u32; 11] = [
    nr::UTIMENSAT, nr::CHMOD, nr::FCHMODAT, nr::CHOWN, nr::LCHOWN, nr::FCHOWNAT,
    nr::UNLINK, nr::UNLINKAT, nr::RENAME, nr::RENAMEAT, nr::RENAMEAT2,
];

/// Tries to answer a FUSE request without waiting for home. Returns `None` if the node cannot predict the reply. A
/// request that modifies files is still sent to home.
pub(super) fn answer(
    shared: &Arc<Shared>,
    request: &mut Request<'_>,
    (tid, pid): (Pid, Pid),
) -> Option<Vec<u8>> {
    let (files, unique) = (&shared.files, request.header.unique);
    if request.opcode == Opcode::Lookup {
        let is_in = |calls: &[u32]| current_call(tid).is_some_and(|call| calls.contains(&call.number));
        let new = files.coherent.look_up_new(request, || is_in(&CHANGES_BY_PATH));
        let is_mkdir = || is_in(&[nr::MKDIR, nr::MKDIRAT]);
        let entry = new.or_else(|| files.coherent.look_up_existing(request, is_mkdir))?;
        return Some(data_reply(unique, &[entry.as_bytes()]));
    }

    if !Coherence::is_deferrable(request.opcode) {
        return None;
    }
    let job = shared.guests.lock().process(pid)?.deferral;
    let body = files.coherent.defer(shared, request, pid, job)?;

    let mut reply = data_reply(unique, &[&body]);
    let id = header_of(request.bytes)?.unique | FILE_ID;
    let mut result = shared.writer.write_frame(Kind::File, id, &[request.bytes]);
    if let (Opcode::Create, Ok(CreateRequest { flags, .. })) = (request.opcode, request.record()) {
        files.home.retained.predicted(&body);
        let open = PendingRequest::Open(PendingOpen::new(Opcode::Create, 0, flags, None));
        result = result.and_then(|()| replied(shared, open, 0, &mut reply, false).map(drop));
    }
    Some(result.map_or_else(|_| error_reply(unique, Errno::EIO), |()| reply))
}
