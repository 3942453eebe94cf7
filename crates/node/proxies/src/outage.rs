//! The operations on descriptors that the node completes during an outage.
//!
//! `fstat` of an inherited terminal or output pipe returns what home has last reported. That of a file with
//! spooled writes waits, because home's kernel sets its times, and the offsets of appends, only when they
//! arrive.

use std::sync::Arc;

use afield_abi::fuse::WriteReply;
use afield_file_client::request::{data_reply, error_reply};
use afield_link::frame::FILE_ID;
use afield_link::wire::{HandleOp, Variant};
use afield_linux::Pid;
use zerocopy::IntoBytes;

use crate::ObjectKind;
use crate::pending::{OperationKind, PendingOperation};
use crate::{Operation, Proxies, replies, terminals};

impl PendingOperation {
    fn spoolable(&self) -> Option<&[u8]> {
        match &self.kind {
            OperationKind::Write { spoolable, .. } => spoolable.as_deref(),
            _ => None,
        }
    }
}

/// Returns the result and data of a query that need not wait. While home is away, that includes its last answer to `fstat` of a
/// terminal or pipe. A regular file has none, since home's kernel sets its times only when the writes arrive.
pub(super) fn known_answer(proxies: &Proxies, query: &PendingOperation) -> Option<(i64, Vec<u8>)> {
    match query.kind {
        // Without `correct`, the operation may be a change.
        OperationKind::Attributes { correct: true, .. } | OperationKind::Statx { correct: true, .. }
            if proxies.context.spool.is_open() =>
        {
            Some((0, proxies.handles.streams.last_status(query.handle)?))
        }
        OperationKind::Ioctl { .. } | OperationKind::Poll { .. } => terminals::known_answer(proxies, query),
        _ => None,
    }
}

/// Completes a query with its [known answer](known_answer).
pub(super) fn answer(
    proxies: &Arc<Proxies>,
    unique: u64,
    query: &PendingOperation,
    (result, data): &(i64, Vec<u8>),
) {
    let result = replies::succeeded(proxies, unique, query, *result, data);
    debug_assert!(result.is_ok(), "the sizes were checked on arrival");
}

impl Proxies {
    /// Answers the writes that wait for home and fit into the spool. Home may have executed any part of them, so they are sent
    /// again as [repetitions](Variant::Repeated).
    pub fn spool_waiting_writes(&self) {
        let mut writes: Vec<_> = self
            .operations
            .lock()
            .iter()
            .filter_map(|(unique, write)| Some((*unique, write.handle, write.spoolable()?.len())))
            .collect();

        writes.sort_unstable();
        for (unique, handle, bytes) in writes {
            let id = unique | FILE_ID;
            self.handles.streams.spool_again(self, handle, id, bytes, || {
                let write = self.take(unique)?;
                let repetition = Operation {
                    variant: Variant::Repeated,
                    offset: id as i64,
                    data: write.spoolable().unwrap_or_default(),
                    ..Operation::new(HandleOp::Append, handle)
                };
                let sent = repetition.send(self, write.pid, 0);
                self.handles.advance(handle, bytes as i64);

                let reply = WriteReply {
                    size: bytes as u32,
                    padding: 0,
                };
                self.reply(&match sent {
                    Ok(()) => data_reply(unique, &[reply.as_bytes()]),
                    Err(errno) => error_reply(unique, errno),
                });
                Some(())
            });
        }
    }

    /// Answers the queries that were sent before the outage was noticed. Home's replies to them are ignored.
    pub fn answer_waiting_queries(self: &Arc<Self>) {
        let known: Vec<_> = self
            .operations
            .lock()
            .iter()
            .filter_map(|(unique, query)| Some((*unique, known_answer(self, query)?)))
            .collect();

        for (unique, data) in known {
            if let Some(query) = self.take(unique) {
                answer(self, unique, &query, &data);
            }
        }
    }

    /// Returns the threads that wait for a deputy, except those that wait for the user to type.
    pub fn waiting_threads(&self) -> Vec<Pid> {
        let all: Vec<_> = self
            .operations
            .lock()
            .iter()
            .filter(|(unique, operation)| operation.waiting(**unique).is_some())
            .filter(|(unique, _)| !self.handles.streams.is_withheld(*unique | FILE_ID))
            .map(|(_, it)| {
                (
                    it.tid,
                    it.handle,
                    matches!(it.kind, OperationKind::Read { .. } | OperationKind::NextKey),
                )
            })
            .collect();

        let is_terminal = |handle| {
            self.handles
                .get(handle)
                .is_some_and(|known| known.kind == ObjectKind::Terminal)
        };
        all.into_iter()
            .filter(|&(_, handle, reads)| !(reads && is_terminal(handle)))
            .map(|(tid, ..)| tid)
            .collect()
    }
}
