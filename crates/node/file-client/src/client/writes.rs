//! The stages that change an open file.

use std::ops::Range;

use afield_abi::fuse::{
    Attributes, CopyRangeRequest, RequestHeader, SetAttributesRequest, WriteRequest, write_flag,
};
use afield_fuse_device::connections::connection_of;
use afield_link::contents::INLINE_BYTES_MAX;
use afield_link::shortcuts::Shortcut;
use afield_link::write_ranges;
use afield_linux::{Errno, Pid};
use zerocopy::{FromBytes, IntoBytes};

use super::Client;
use super::opens::local_handle;
use super::stages::{Exchange, Step};
use crate::attribute_changes::{attributes_after, sets_owner};
use crate::caches::effects::ReplyEffect;
use crate::caches::touched::Modifications;
use crate::inodes::{Cause, Validity};
use crate::request::{Request, basic_reply, encode, write_reply};
use crate::table::Purpose;
use crate::write_behind::WriteCompletion;

impl Client {
    /// Sends a `WRITE` home, and answers it at once if the file has a lease.
    pub(super) fn write(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        if let Some(step) = self.write_modified_ranges(exchange) {
            return Some(step);
        }

        let (inode, is_placed) = (exchange.inode(), exchange.forwarded.as_ref()?.touched.is_placed());
        match self.write_behind.write(&mut exchange.request, self.now) {
            Err(errno) => return exchange.fail(errno),
            Ok(Some(WriteCompletion::Answer(reply))) => {
                // The guest continues before home replies, so the caches must reflect the write at once.
                self.keep_data(&exchange.request, is_placed);
                self.count(Shortcut::WriteBehind);
                let sent = exchange.forwarded.take()?;
                self.send_behind(exchange, (&sent.touched, &sent.bases));
                return Some(Step::Reply(reply));
            }
            Ok(Some(WriteCompletion::Wait(point))) => {
                self.note_waiting_write(exchange);
                exchange.forwarded.as_mut()?.purpose = Purpose::Confirms(point)
            }
            Ok(None) => {}
        }

        if is_placed && is_append(&exchange.request) {
            // Home may execute later requests first.
            let touched = Modifications::by(
                &exchange.request,
                &ReplyEffect::Nothing,
                &self.caches.kernel_cache,
            );
            self.touch(&touched);
            exchange.forwarded.as_mut()?.touched = touched;
        }
        let data = placed_data(&exchange.request, false).filter(|_| self.caches.written.has(inode));
        exchange.forwarded.as_mut()?.written = data.map(|(offset, data)| (offset, data.to_vec()));
        self.forward(exchange)
    }

    /// Keeps the data of a `WRITE` that the node answers.
    fn keep_data(&mut self, request: &Request<'_>, is_placed: bool) {
        let inode = request.header.inode;
        match placed_data(request, is_placed) {
            Some((offset, data)) => self.caches.written.write(inode, offset, data),
            None => self.caches.written.forget(inode),
        }
    }

    /// Sends only the modified bytes when the kernel writes back pages of a mapping.
    fn write_modified_ranges(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (header, inode) = (exchange.request.header, exchange.inode());
        let (record, data) = WriteRequest::read_from_prefix(exchange.request.body()).ok()?;
        if record.write_flags & write_flag::CACHE == 0 || exchange.context.is_unshared {
            // Writes that bypass the page cache carry a lock owner.
            if record.write_flags & write_flag::LOCK_OWNER == 0 {
                self.snapshots.written(inode, record.offset, data);
            }
            return None;
        }

        let request = |unique, ranges: &[Range<usize>]| {
            let (pid, ranges) = (Pid::NONE, write_ranges::encode(data, ranges));
            let record = WriteRequest {
                size: ranges.len() as u32,
                write_flags: record.write_flags | write_flag::RANGES,
                ..record
            };
            encode(
                RequestHeader {
                    unique,
                    pid,
                    ..header
                },
                &[record.as_bytes(), &ranges],
            )
        };
        let Ok(mut ranges) = self.snapshots.modified_ranges(inode, record.offset, data) else {
            // Home fails this write, and ends the jobs that may have made the stores.
            let lost = request(self.table.new_id(), &[]);
            self.send_ranges(lost);
            return exchange.fail(Errno::EIO);
        };
        self.keep_data(&exchange.request, false);

        let wal_header = super::wal_headers::take_header(record.offset, data, &mut ranges);
        if !ranges.is_empty() {
            let part = request(self.table.new_id(), &ranges);
            self.send_ranges(part);
        }
        if !wal_header.is_empty() {
            let part = request(self.table.new_id(), &wal_header);
            self.withhold_header(inode, part);
        }

        Some(Step::Reply(write_reply(header.unique, record.size)))
    }

    /// Sends a request that [`Self::write_modified_ranges`] has made.
    pub(super) fn send_ranges(&mut self, mut part: Vec<u8>) {
        let completion =
            Request::parse(&mut part).map(|mut request| self.write_behind.write(&mut request, self.now));
        debug_assert!(
            matches!(completion, Some(Ok(Some(WriteCompletion::Answer(_))))),
            "writeback never waits"
        );
        // A withheld header is sent long after it has touched the caches.
        self.caches.changes += 1;
        self.dates
            .choose(None, (self.caches.changes, part.len()), self.now);
        self.announce(true);
        self.outbox.push_back(part);
    }

    /// Makes the kernel copy a file by reading and writing, if home has sent its data with the `open`.
    pub(super) fn copy_on_node(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let copy: CopyRangeRequest = exchange.request.record().ok()?;
        let size = self.known(exchange.inode())?.size;
        let is_here = local_handle(&exchange.request).is_some()
            && self.contents.is_some()
            && size <= INLINE_BYTES_MAX as u64;
        (is_here && self.write_behind.has_lease(copy.handle_out)).then(|| exchange.fail(Errno::EXDEV))?
    }

    /// Returns a file's attributes after `set`, if that is certain to succeed. `before` may have a substitute owner.
    pub(super) fn predict_attributes(
        &self,
        caller: &RequestHeader,
        before: &Attributes,
        set: &SetAttributesRequest,
    ) -> Option<Attributes> {
        match self.real_owner(connection_of(caller.unique), before.inode) {
            // The file may be another user's, and only home's reply updates the real owner.
            Some((uid, _)) if uid != before.uid || sets_owner(set) => None,
            _ => attributes_after(caller, before, set, &self.caches.accepted_owners),
        }
    }

    /// Answers a `SETATTR` that is certain to succeed, and sends it like a write. The predicted attributes are
    /// uncacheable, so the kernel fetches the real ones when needed.
    pub(super) fn set_behind(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (request, inode) = (&exchange.request, exchange.inode());
        // The kernel takes the size from the reply, so it has to be right.
        let before = self.known(inode);
        let before = before.filter(|_| self.has_service_credentials(&request.header))?;
        let after = self.predict_attributes(&request.header, &before, &request.record().ok()?)?;
        if !self.write_behind.set(&mut exchange.request, self.now) {
            return None;
        }

        self.drop_handles(inode);
        let touched = Modifications::one(inode, Cause::SetAttributes);
        let bases = self.bases(&touched);
        self.touch(&touched);
        self.assume(inode, &after, Validity::Size);
        self.send_behind(exchange, (&touched, &bases));
        self.caches.kernel_cache.set_watched(inode, false);
        Some(Step::Reply(basic_reply(exchange.unique(), after, 0)))
    }
}

fn is_append(request: &Request<'_>) -> bool {
    request
        .record()
        .is_ok_and(|write: WriteRequest| write.flags & libc::O_APPEND as u32 != 0)
}

/// Returns the offset and data of a `WRITE`. Only home knows the offset of an append, unless that `is_placed`.
fn placed_data<'a>(request: &'a Request<'_>, is_placed: bool) -> Option<(u64, &'a [u8])> {
    let (write, data) = WriteRequest::read_from_prefix(request.body()).ok()?;
    ((is_placed || !is_append(request)) && data.len() == write.size as usize).then_some((write.offset, data))
}
