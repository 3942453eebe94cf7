//! Answers reads of home's cgroup limit files with the CPU and memory limits of this node ([`LimitFile`]).

use std::collections::HashMap;
use std::sync::{Mutex, OnceLock};

use afield_abi::fuse::{Opcode, OpenReply, ReadRequest, ReleaseRequest, RequestHeader, open_reply_flag};
use afield_guests::status::resident_bytes;
use afield_link::cgroup::{Groups, LimitFile, Memory};
use zerocopy::FromBytes;

use crate::fs::{Request, data_reply, lock};
use crate::session::Shared;

/// The cgroup files for CPU and memory limits that guests have open. Reads of them return the node's values.
#[derive(Debug, Default)]
pub struct LimitFiles {
    /// The open cgroup limit files by home's file handle, each with its contents as of the last read at
    /// offset 0.
    open: Mutex<HashMap<u64, (LimitFile, String)>>,
    /// The memory limit for this home's guests, if the node enforces one by means other than a cgroup.
    memory_bytes: OnceLock<u64>,
}

impl LimitFiles {
    /// Records the memory limit that the node enforces by means other than a control group.
    pub fn limit_memory(&self, bytes: u64) {
        self.memory_bytes.get_or_init(|| bytes);
    }

    fn limits(&self, shared: &Shared) -> (Option<f64>, Option<Memory>) {
        let groups = Groups::of("self");
        let own = self.memory_bytes.get().map(|&limit_bytes| {
            let resident = shared
                .guests
                .leaders()
                .into_iter()
                .map(|(_, leader)| resident_bytes(leader));
            Memory {
                limit_bytes,
                used_bytes: limit_bytes.min(resident.sum()),
            }
        });
        (
            groups.cpus(),
            groups.memory().into_iter().chain(own).reduce(Memory::within),
        )
    }

    /// Starts tracking a newly opened file and makes it bypass the page cache, if home's reply identifies it
    /// as a cgroup limit file.
    pub(super) fn opened(&self, reply: &mut OpenReply) {
        if let Some(file) = LimitFile::from_code(std::mem::take(&mut reply.backing)) {
            reply.open_flags = open_reply_flag::DIRECT_IO;
            lock(&self.open).insert(reply.handle, (file, String::new()));
        }
    }

    /// Inspects a FUSE request on its way home. If it reads a cgroup limit file, returns a reply with the
    /// node's values.
    pub(super) fn intercept(&self, shared: &Shared, request: &mut Request<'_>) -> Option<Vec<u8>> {
        match request.opcode {
            Opcode::Lookup => {
                let file = LimitFile::named(request.name().ok()?)?;
                let (cpus, memory) = self.limits(shared);
                if file.is_required(cpus, memory) {
                    RequestHeader::mut_from_prefix(request.bytes).ok()?.0.padding =
                        LimitFile::LOOKUP_REQUIRED;
                }
                None
            }
            Opcode::Release => {
                lock(&self.open).remove(&request.record::<ReleaseRequest>().ok()?.handle);
                None
            }
            Opcode::Read => {
                let read: ReadRequest = request.record().ok()?;
                let (file, mut text) = lock(&self.open).get(&read.handle)?.clone();
                if read.offset == 0 || text.is_empty() {
                    let (cpus, memory) = self.limits(shared);
                    text = file.contents(cpus, memory);
                    lock(&self.open).insert(read.handle, (file, text.clone()));
                }
                let rest = text.as_bytes().get(read.offset as usize..).unwrap_or_default();
                Some(data_reply(
                    request.header.unique,
                    &[&rest[..rest.len().min(read.size as usize)]],
                ))
            }
            _ => None,
        }
    }
}
