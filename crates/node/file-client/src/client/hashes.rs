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
        if let Some(contents) = &mut self.contents {
            let queries = contents.await_hashes(query, waiter);
            self.send_queries(queries, header, handle);
        }
    }

    pub(super) fn send_queries(&mut self, queries: Vec<Query>, header: RequestHeader, handle: u64) {
        let header = RequestHeader {
            pid: Pid::NONE,
            extension_length: 0,
            ..header
        };

        for query in queries {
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
