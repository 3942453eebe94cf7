//! Executes the reads and writes that the node has already completed for its guests.

use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

use afield_linux::{Errno, Pid};
use tracing::{debug, warn};

use super::{Holder, OutputKind, StreamTable, Streams};
use crate::flow::{CreditExceeded, Flow};

impl Streams {
    /// Consumes `count` bytes of input from the open file `handle` at home. Home sends input to the node in
    /// advance, but leaves it queued until a guest has read it. Returns true if the node may need an update
    /// on the file's state.
    pub fn consume(&self, handle: u64, count: u64) -> bool {
        self.with_flow(&mut self.table.lock(), handle, |flow| {
            let result = usize::try_from(count).map_err(|_| Errno::EINVAL);
            result
                .and_then(|count| flow.consume(count))
                .unwrap_or_else(|errno| {
                    // Either the node is wrong, or a process at home has read the guest's data.
                    debug!(handle, ?errno, "data that a guest has read is missing at home");
                    flow.disable();
                    true
                })
        })
    }

    /// Returns the pipe's name if [`consume`](Self::consume) has found that another process got the same data. The caller must
    /// report that.
    pub fn take_conflict(&self, handle: u64) -> Option<std::path::PathBuf> {
        let mut table = self.table.lock();
        let flow = table.entries.get_mut(&handle)?.flow.as_mut()?;
        std::mem::take(&mut flow.input.as_mut()?.has_conflict)
            .then(|| afield_home_sys::proc::shown_path(flow.file.as_fd()))
    }

    /// Writes `data` to the open file `handle`, or buffers it for later. The node has already told the guest
    /// `writer` that the write succeeded. `reader` is the handle that the node expects the data to reach, or 0.
    /// Returns true if the node may need an update on the file's state.
    ///
    /// # Errors
    ///
    /// Fails if the node has sent far more data than home agreed to buffer.
    pub fn append(
        &self,
        handle: u64,
        writer: Option<Pid>,
        reader: u64,
        data: &[u8],
    ) -> Result<bool, CreditExceeded> {
        // The reader's updates must reflect the count and the data together.
        let known = &mut *self.table.lock();
        if let Some(reader) = known.entries.get_mut(&reader) {
            reader.appended += 1;
        }
        self.write(known, handle, writer, data)
    }

    /// Like [`append`](Self::append), for data that the node has already given to `reader`.
    pub fn append_delivered(
        &self,
        handle: u64,
        writer: Option<Pid>,
        reader: u64,
        data: &[u8],
    ) -> Result<bool, CreditExceeded> {
        let known = &mut *self.table.lock();
        if let Some(reader) = known
            .entries
            .get_mut(&reader)
            .and_then(|entry| entry.flow.as_mut())
        {
            reader.delivered(data.len());
        }
        self.write(known, handle, writer, data)
    }

    fn write(
        &self,
        known: &mut StreamTable,
        handle: u64,
        writer: Option<Pid>,
        data: &[u8],
    ) -> Result<bool, CreditExceeded> {
        known.expect_output(handle, data.len());
        let queue = known.queue_of(handle);
        if queue != handle
            && let [Some(own), Some(other)] = known.entries.get_disjoint_mut([&handle, &queue])
            && let (Some(own), Some(other)) = (&mut own.flow, &mut other.flow)
        {
            other.writers.extend(writer);
            return own.divert(other, data).map(|()| false);
        }

        let (mut result, mut is_taken) = (Ok(()), false);
        let tells = self.with_flow(known, handle, |flow| {
            is_taken = true;
            let tells = flow.append(data).unwrap_or_else(|error| {
                result = Err(error);
                false
            });
            if !flow.is_drained() {
                flow.writers.extend(writer);
            }
            tells
        });

        // Writes of a guest that home has killed may still arrive, so this must not end the session.
        if let (false, Some(pid)) = (is_taken, writer) {
            warn!(
                %pid,
                handle,
                bytes = data.len(),
                "a write is lost: home has no buffer for it"
            );
        }
        result.map(|()| tells)
    }

    /// Returns the path and errno if the last [`append`](Self::append) to a regular file has failed. The caller
    /// must report the error.
    pub fn take_lost_write(&self, handle: u64) -> Option<(std::path::PathBuf, Errno)> {
        let mut table = self.table.lock();
        let flow = table.entries.get_mut(&handle)?.flow.as_mut()?;
        flow.output.as_ref().filter(|output| output.has_failed)?;

        let errno = flow.take_failure()?;
        Some((afield_home_sys::proc::shown_path(flow.file.as_fd()), errno))
    }

    /// Returns true if home has no writes or reads left to execute for any socket, pipe, terminal or file that guest
    /// `pid` has open.
    pub fn are_drained(&self, pid: Pid) -> bool {
        if self.is_empty() {
            return true;
        }
        let known = self.table.lock();
        let mut its = known.entries.values().filter(|entry| {
            entry.holders.contains(&Holder::Guest(pid))
                || entry
                    .flow
                    .as_ref()
                    .is_some_and(|flow| flow.output.is_some() && flow.writers.contains(&pid))
        });
        its.all(|entry| {
            entry
                .flow
                .as_ref()
                .is_none_or(|flow| flow.is_drained() && !flow.lags())
        })
    }

    /// Returns what `handle` refers to, if it is streamed. A socket counts as a pipe.
    pub fn output_kind(&self, handle: u64) -> Option<OutputKind> {
        let known = self.table.lock();
        let flow = known.entries.get(&handle)?.flow.as_ref()?;
        Some(
            flow.output
                .as_ref()
                .map_or(OutputKind::Pipe, |output| output.sort),
        )
    }

    fn with_flow(&self, known: &mut StreamTable, handle: u64, work: impl FnOnce(&mut Flow) -> bool) -> bool {
        let flow = known
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.flow.as_mut());
        let tells = flow.is_some_and(|flow| work(flow));
        if tells {
            known.dirty.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
        }
        tells
    }
}
