//! Sends the content cache's requests for hashes, and continues what has waited for them.

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::contents::Segment;
use afield_linux::Pid;
use zerocopy::IntoBytes;

use super::Client;
use crate::contents::{Query, Waiter};
use crate::table::{Entry, Purpose};

impl Client {
    pub(super) fn request_hashes(
        &mut self,
        query: Query,
        header: RequestHeader,
        handle: u64,
        waiter: Waiter,
    ) {
        let Some(contents) = &mut self.contents else {
            return;
        };
        let header = RequestHeader {
            pid: Pid::NONE,
            extension_length: 0,
            ..header
        };

        for query in contents.await_hashes(query, waiter) {
            let unique = self.send_own(header, Opcode::Read, query.record(handle).as_bytes());
            self.table.insert(unique, Entry::Hashes(query));
        }
    }

    /// Ends a request for hashes, with the `body` of home's reply if that may be cached.
    pub(super) fn hashed(&mut self, query: Query, body: Option<&[u8]>) {
        let Some(contents) = &mut self.contents else {
            return;
        };
        if let Some(body) = body {
            contents.add_segment(query, Segment::decode(body, query.segment));
        }

        for waiter in contents.take_waiters(query) {
            match waiter {
                Waiter::Read(unique) => {
                    // An invalidation may wait for this read, so another reply could not be cached either.
                    if let Some(Entry::Forwarded(request)) = self.table.get_mut(unique)
                        && let Purpose::Queued { read, .. } = &mut request.purpose
                    {
                        read.forgoes_hashes |= body.is_none();
                    }
                    self.resume_read(unique, None);
                }
                Waiter::Fetch {
                    fetch,
                    reader,
                    wants_data,
                } if body.is_some() => self.fetch(fetch, reader, wants_data),
                Waiter::Fetch { fetch, .. } => {
                    if let Some(contents) = &mut self.contents {
                        contents.abandon(&fetch);
                    }
                }
            }
        }
    }
}
