//! Prepares inherited outputs for an outage, and completes the writes that one has interrupted.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Streams;

/// The time after which an output gets write-behind although it is unused. Most programs have exited by then.
const UNUSED_TIME_MAX: Duration = Duration::from_millis(300);

impl Streams {
    /// Takes the inherited handles that have stayed unused. Their first write may come during an outage, so the caller should
    /// [begin](Self::begin) write-behind on the outputs among them.
    pub fn take_unused(&self) -> Vec<u64> {
        let table = &mut *self.table.lock();
        let due = table
            .new_inherited
            .partition_point(|(since, _)| since.elapsed() >= UNUSED_TIME_MAX);
        let room = self.most_flows.saturating_sub(self.flows.load(Ordering::Acquire));

        let is_unused = |handle: &u64| {
            table
                .entries
                .get(handle)
                .is_some_and(|entry| entry.own && !entry.wanted)
        };
        let handles = table.new_inherited.drain(..due).map(|(_, handle)| handle);
        handles.filter(is_unused).take(room).collect()
    }

    /// Records that a deputy has written `count` bytes for request `id`. Call before [`answered`](Self::answered).
    pub fn note_written(&self, id: u64, count: usize) {
        let table = &mut *self.table.lock();
        let entry = table
            .asked
            .get(&id)
            .and_then(|handle| table.entries.get_mut(handle));
        if let Some(flow) = entry.and_then(|entry| entry.flow.as_mut()) {
            flow.note_written(id, count);
        }
    }

    /// Returns the part of `data` that the cancelled write `id` has not written, or `None` while that is in progress.
    pub fn unwritten<'a>(&self, handle: u64, id: u64, data: &'a [u8]) -> Option<&'a [u8]> {
        let table = &mut *self.table.lock();
        if table.asked.contains_key(&id) || table.passing.is_some_and(|(passing, _)| passing == id) {
            return None;
        }

        let flow = table
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.flow.as_mut());
        Some(flow.map_or(data, |flow| flow.unwritten(id, data)))
    }
}
