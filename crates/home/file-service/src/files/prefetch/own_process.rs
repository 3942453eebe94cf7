//! Sends a guest's `/proc/PID/cgroup` with the lookup of `/proc/PID`. Many runtimes read it in each new process.

use std::sync::atomic::Ordering;

use afield_abi::fuse::{EntryReply, Opcode, ReplyHeader};
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::round::Round;
use super::{PrefetchBatch, Prefetcher, RequestCursor};

const NAME: &[u8] = b"cgroup";

impl Prefetcher {
    /// Returns the replies to send ahead of `reply`, if an earlier guest has read that file.
    pub(super) fn own_cgroup(&self, request: &[u8], reply: &[u8]) -> Option<PrefetchBatch> {
        let mut request = RequestCursor::new(request).ok().filter(|_| !self.is_off())?;
        let header = request.header;
        if Opcode::from_wire(header.opcode)? != Opcode::Lookup {
            return None;
        }

        let is_own =
            |inode| self.path_of(inode).as_deref() == Some(format!("/proc/{}", header.pid).as_bytes());
        let name = request.component().ok()?.to_bytes();
        if name == NAME && is_own(header.inode) {
            self.reads_cgroups.store(true, Ordering::Relaxed);
        }

        let (found, _) = EntryReply::read_from_prefix(reply.get(size_of::<ReplyHeader>()..)?).ok()?;
        if !(self.reads_cgroups.load(Ordering::Relaxed)
            && name.iter().all(u8::is_ascii_digit)
            && is_own(found.inode))
        {
            return None;
        }

        let mut round = Round::new(self, Shortcut::Habits)?;
        let file = round.look_up(found.inode, NAME)?;
        round.open(file, Opcode::Open, false);
        Some(round.take_batch()).filter(|batch| !batch.payload.is_empty())
    }
}
