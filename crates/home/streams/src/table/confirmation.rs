//! Keeps a guest's output from overtaking the calls that its deputy has yet to execute.

use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_linux::Pid;

use super::{StreamTable, Streams};
use crate::flow::Flow;
use crate::output::Output;

impl Streams {
    /// Delays a guest's output to a pipe, terminal or UNIX socket until the deputy has executed the guest's earlier
    /// asynchronous operations. A process that reads the output may expect those operations to have taken
    /// effect.
    ///
    /// `writer` is the deputy's pid. Returns the sequence number of the last operation to wait for, or `None`
    /// if the output need not wait.
    ///
    /// Output to a regular file is never delayed, because another guest could open the file and find the data
    /// missing.
    pub fn awaits(
        &self,
        handle: u64,
        writer: Pid,
        last_unconfirmed: impl FnOnce() -> Option<u64>,
    ) -> Option<u64> {
        let mut known = self.table.lock();
        let handle = known.queue_of(handle);
        let flow = known
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.flow.as_mut());
        let has_reader =
            |flow: &Flow| flow.local.is_some() || flow.output.as_ref().is_some_and(Output::is_pollable);
        // Read under the lock, so that a concurrent confirmation cannot miss the new entry.
        let (flow, order) = flow.filter(|flow| has_reader(flow)).zip(last_unconfirmed())?;
        let awaited = (writer, order);
        if !flow.awaited.contains(&awaited) {
            flow.awaited.push(awaited);
        }
        Some(order)
    }

    /// Waits, with a timeout, until guest `writer`'s buffered output may be written to the open file
    /// `handle`.
    ///
    /// Home holds the output back until the deputy has executed the guest's earlier system calls. Without
    /// this wait, a later call such as `kill` could overtake the output. Returns false after `timeout`.
    #[must_use]
    pub fn wait_for_confirmation(&self, handle: u64, writer: Pid, timeout: Duration) -> bool {
        let is_delayed = |table: &mut StreamTable| {
            let flow = table
                .entries
                .get(&table.queue_of(handle))
                .and_then(|entry| entry.flow.as_ref());
            flow.is_some_and(|flow| flow.awaited.iter().any(|&(pid, _)| pid == writer))
        };
        // After a timeout, the output stays buffered until the confirmation arrives.
        let (_table, result) = self
            .confirmed
            .wait_timeout_while(self.table.lock(), timeout, is_delayed);
        !result.timed_out()
    }

    /// Records that `deputy` has executed its guest's requests up to sequence number `last`. Home delays a
    /// guest's output until the earlier requests have taken effect, so this may release some output.
    pub fn confirm(&self, deputy: Pid, last: Option<u64>) {
        self.retain_awaited(|&(pid, order)| pid != deputy || Some(order) > last);
    }

    /// Releases the guest output that is waiting for deputy `pid`. Home normally delays a guest's output
    /// until the deputy confirms that it has executed the guest's earlier requests. Call when the deputy has
    /// exited or been stopped, and so cannot confirm them.
    pub fn stop_awaiting(&self, pid: Pid) {
        self.retain_awaited(|(other, _)| *other != pid);
    }

    /// Releases guests' buffered output that no longer has to wait for a deputy.
    ///
    /// Home delays a guest's output until the deputy has executed the guest's earlier requests. `is_left`
    /// receives a deputy's pid and a request's sequence number, and returns true if that request is still
    /// pending.
    fn retain_awaited(&self, is_left: impl Fn(&(Pid, u64)) -> bool) {
        let mut known = self.table.lock();
        let known = &mut *known;
        for (&handle, entry) in &mut known.entries {
            let Some(flow) = &mut entry.flow else { continue };
            let before = flow.awaited.len();
            flow.awaited.retain(&is_left);
            if flow.awaited.len() == before {
                continue;
            }
            self.confirmed.notify_all();
            if flow.is_drained() {
                known.free.push_back(handle);
            }
            known.dirty.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
            self.wake_event_loop();
        }
    }
}
