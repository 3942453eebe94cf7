//! Supports restarting a program after its node is lost ([`afield_rerun`]).
//!
//! While the program runs, its I/O on inherited pipes, terminals and files is recorded. After the loss, its
//! unwritten output is discarded.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use afield_home_sys::terminal::TerminalOrigin;
use afield_linux::Pid;
use afield_rerun::streams::{Tap, file_id};

use super::{Holder, StreamDeputy, StreamTable, Streams};
use crate::flow::Flow;

impl StreamTable {
    fn deputies_of(&self, handle: u64) -> impl Iterator<Item = Arc<dyn StreamDeputy>> + Clone {
        let holders = self
            .entries
            .get(&handle)
            .into_iter()
            .flat_map(|entry| &entry.holders);
        holders.filter_map(|holder| match holder {
            Holder::Guest(pid) => self.deputies.get(pid)?.upgrade(),
            _ => None,
        })
    }

    /// Returns false if write-behind on `file` would rule out a restart, even if the program never writes.
    pub(super) fn can_record(&self, handle: u64, file: BorrowedFd<'_>) -> bool {
        let journal = self
            .deputies_of(handle)
            .find_map(|deputy| deputy.journal().cloned());
        journal.is_none_or(|journal| file_id(file).is_some_and(|id| journal.stream(id, false).is_some()))
    }

    /// Starts recording the I/O on a pipe, terminal or file that a job inherited. afield needs the recording
    /// to restart a guest whose node is lost. Does nothing unless a restartable guest has the file open.
    pub(super) fn attach_tap(&self, handle: u64, flow: &mut Flow) {
        let mut deputies = self.deputies_of(handle);
        if let Some(output) = flow.output.as_mut().filter(|output| !output.is_pollable()) {
            output.recorder = deputies.clone().find_map(|deputy| deputy.recorder());
        }

        let journal = deputies.find_map(|deputy| deputy.journal().cloned());
        let Some(journal) = journal else { return };
        if let Some(output) = &mut flow.output {
            output.tap = Tap::new(&journal, flow.file.as_fd(), false);
        }
        if let Some(input) = &mut flow.input {
            input.tap = Tap::new(&journal, flow.file.as_fd(), true);
        }
    }
}

impl Streams {
    /// Returns whether `handle` is a pipe, terminal or file that a job has inherited.
    pub fn is_inherited(&self, handle: u64) -> bool {
        self.terminal(handle)
            .is_none_or(|terminal| terminal.origin == TerminalOrigin::Inherited)
            && self
                .table
                .lock()
                .entries
                .get(&handle)
                .is_some_and(|entry| entry.inherited)
    }

    /// Discards the buffered output of a guest whose node was lost. It would otherwise mix with the restarted
    /// program's output. The requests and the exit notification queued behind that output are discarded too.
    pub fn discard(&self, pid: Pid) {
        let mut table = self.table.lock();
        table.exits.retain(|exit| exit.pid != pid);
        for entry in table.entries.values_mut() {
            if entry.holders.contains(&Holder::Guest(pid))
                && let Some(flow) = &mut entry.flow
            {
                flow.abandon();
                flow.awaited.clear();
                flow.waiting.clear();
                (flow.waiting_bytes, flow.freed) = (0, None);
                entry.holders.retain(|holder| matches!(holder, Holder::Guest(_)));
            }
        }
    }
}
