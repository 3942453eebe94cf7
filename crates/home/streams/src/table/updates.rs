//! Tells a node when guests' sockets, pipes and terminals at home have new data or can accept more.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::sync::Weak;
use std::sync::atomic::Ordering;

use afield_link::piggyback::PiggybackFrames;
use afield_link::streams;
use afield_linux::{Limit, Pid};
use rustix::event::{Timespec, epoll};

use super::{Holder, OutputKind, StreamTable, Streams, TRANSFERS_MIN};
use crate::flow::{Guests, UpdateBuffer, allowance, unknown};
use crate::output;

/// Maximum number of messages that one call to `send_updates` sends to a node. The messages carry the new
/// state of guests' open files, such as read-ahead data and poll readiness. The event loop sends any that
/// remain.
const ROUNDS_MAX: Limit = Limit::new(16, 1);

/// Maximum bytes of socket and pipe read-ahead sent to a remote node at once. This data is sent before other
/// messages, so the limit bounds their delay. If there is more data, the node is only notified that it is
/// available.
pub(super) const AHEAD_BYTES: usize = 60 << 10;

const EVENTS: usize = 64;

impl Streams {
    /// Schedules a recalculation of the write credit for a guest's inherited files. The credit is how much
    /// the guest may write without waiting for home. Call when the guest's file size limit may have changed.
    pub fn recheck_outputs(&self, pid: Pid) {
        if self.is_empty() {
            return;
        }
        let mut known = self.table.lock();
        let known = &mut *known;
        for (&handle, entry) in &known.entries {
            if entry.inherited && entry.holders.contains(&Holder::Guest(pid)) {
                known.dirty.entry(handle).or_default();
            }
        }
    }

    /// Schedules a check of what changes without an event: the free space for regular files, and `TOSTOP` for terminals.
    pub fn recheck_files(&self) {
        self.recheck(&mut self.table.lock(), &[OutputKind::File, OutputKind::Terminal]);
    }

    /// Call before forwarding `signal`. The user may have set `TOSTOP` while the job was stopped.
    pub fn note_signal(&self, signal: i32) {
        if signal == libc::SIGCONT {
            self.recheck(&mut self.table.lock(), &[OutputKind::Terminal]);
        }
    }

    pub(super) fn recheck(&self, table: &mut StreamTable, kinds: &[OutputKind]) {
        for (&handle, entry) in &table.entries {
            let output = entry.flow.as_ref().and_then(|flow| flow.output.as_ref());
            if output.is_some_and(|output| kinds.contains(&output.sort)) {
                table.dirty.entry(handle).or_default();
                self.unfinished.store(true, Ordering::Release);
            }
        }
    }

    /// Appends an update to `payload` for each changed socket, pipe, terminal or file. An update gives the
    /// node read-ahead data, poll readiness and write credit. Write credit is how much guests may write
    /// without waiting for home; it is revoked for a closed file.
    pub(super) fn write_updates(&self, payload: &mut Vec<u8>, room_bytes: Option<usize>) {
        if self.flows.load(Ordering::Acquire) == 0 {
            return;
        }

        let mut known = self.table.lock();
        let known = &mut *known;
        for (handle, after, could_spool) in known.withdrawn.drain(..) {
            if could_spool {
                streams::encode(payload, allowance(handle, 0), &[]);
            }
            streams::encode(payload, unknown(handle, after), &[]);
            self.flows.fetch_sub(1, Ordering::AcqRel);
        }
        self.poll_events(known);

        // A read raises no event, and the next frame may tell a guest that it is its turn.
        for handle in &known.shared_inputs {
            let flow = known
                .entries
                .get_mut(handle)
                .and_then(|entry| entry.flow.as_mut());
            if let Some(flow) = flow.filter(|flow| flow.has_lost_input()) {
                flow.disable();
                known.dirty.entry(*handle).or_default();
            }
        }

        let dirty = std::mem::take(&mut known.dirty);
        dirty.keys().for_each(|handle| known.pair(*handle));

        let mut scratch = std::mem::take(&mut known.scratch);
        let mut notes = UpdateBuffer {
            payload,
            // Bursts that only just fill the link's window are acknowledged as a whole, and never show that it could grow.
            budget: room_bytes.map_or(AHEAD_BYTES, |room| AHEAD_BYTES.min(2 * room)),
            scratch: &mut scratch,
        };
        let mut left = HashMap::new();
        for (handle, happened) in dirty {
            let is_diverted = known.queue_of(handle) != handle;
            let Some(entry) = known.entries.get_mut(&handle) else {
                continue;
            };
            let Some(flow) = &mut entry.flow else {
                continue;
            };

            flow.is_diverted = is_diverted;
            let may_have_lagged = flow.loopback.is_some()
                && (flow.owes() || !flow.waiting.is_empty() || entry.holders.is_empty());
            flow.catch_up();
            if !flow.is_drained() && flow.flush() || may_have_lagged && !flow.lags() {
                known.free.push_back(handle);
                // The event loop forwards the deferred requests.
                self.wake_event_loop();
            }

            let holders = &entry.holders;
            let is_limited = || {
                let limits =
                    |holder: &Holder| matches!(holder, Holder::Guest(pid) if output::is_limited(*pid));
                holders.iter().any(limits)
            };

            // Until the ends are joined, the node cannot tell that a guest's close of the peer outdates its state.
            let awaits_join =
                entry.has_guest_peer && entry.transfers < TRANSFERS_MIN && flow.loopback.is_none();
            if entry.asked > 0 || awaits_join {
                // A guest that polls the stream meanwhile must ask again.
                if happened {
                    streams::encode(notes.payload, unknown(handle, entry.after), &[]);
                }
                flow.write_allowance(handle, &is_limited, notes.payload);
                continue;
            }

            let has_news = || {
                holders.iter().any(|holder| {
                    let Holder::Guest(pid) = holder else { return false };
                    let deputy = known.deputies.get(pid).and_then(Weak::upgrade);
                    deputy.is_some_and(|deputy| deputy.has_pending_events())
                })
            };
            let guests = Guests {
                has_pending_events: &has_news,
                is_limited: &is_limited,
            };
            if !flow.write_update(handle, entry.after, happened, &guests, &mut notes) {
                left.insert(handle, false);
            }
            flow.write_allowance(handle, &is_limited, notes.payload);
        }

        // Either this sees that the last sender has left, or that sender sees the flag.
        self.unfinished.store(!left.is_empty(), Ordering::SeqCst);
        if !left.is_empty() && self.active_senders.load(Ordering::SeqCst) == 0 {
            self.wake_event_loop();
        }
        (known.dirty, known.scratch) = (left, scratch);
    }

    /// Wakes home's event loop for this node. The loop then sends the node any pending updates, and forwards
    /// guest I/O that was queued behind buffered writes.
    pub fn wake_event_loop(&self) {
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Sends the node pending updates about guests' sockets, pipes and other open files. An update carries
    /// read-ahead data, poll readiness, and how much guests may write without waiting for home.
    ///
    /// `tell` sends one batch, or returns `false` if it cannot send now; it is called at most `ROUNDS_MAX`
    /// times. Returns true if updates remain for the event loop to send.
    pub fn send_updates<E>(&self, mut tell: impl FnMut() -> Result<bool, E>) -> Result<bool, E> {
        self.active_senders.fetch_add(1, Ordering::AcqRel);
        let mut result = Ok(true);
        for _ in 0..ROUNDS_MAX.get() {
            result = tell();
            if !matches!(result, Ok(true)) || !self.is_unfinished() {
                break;
            }
        }
        self.active_senders.fetch_sub(1, Ordering::SeqCst);
        if !result? {
            // Events are edge-triggered, so remember to retry.
            self.unfinished.store(true, Ordering::Release);
        }
        Ok(self.is_unfinished())
    }

    /// Collects the epoll events of guests' sockets, pipes and terminals without blocking. Each affected file
    /// is marked dirty, so that its new state is sent to the node.
    pub(super) fn poll_events(&self, known: &mut StreamTable) {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        loop {
            let Ok((events, rest)) = epoll::wait(&self.epoll, &mut events[..], Some(&now)) else {
                return;
            };
            for event in events.iter() {
                let handle = event.data.u64();
                if known.entries.contains_key(&handle) {
                    known.dirty.insert(handle, true);
                }
            }
            if !rest.is_empty() {
                return;
            }
        }
    }

    /// Collects the updates that home must send to the node before its next message.
    ///
    /// This function collects the data and readiness of sockets and pipes, and then calls `add_changes` to
    /// collect file cache invalidations. The order matters: received data may prompt a guest to read a
    /// changed file. The invalidations are therefore collected after the data, but sent before it.
    pub fn piggyback(&self, news: &mut PiggybackFrames, add_changes: impl FnOnce(&mut PiggybackFrames)) {
        self.write_updates(&mut news.streams, news.room_bytes);
        add_changes(news);
    }
}
