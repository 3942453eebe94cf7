//! Holds back home's frames until the kernel has applied the invalidations that preceded them.
//!
//! An invalidation can block on a kernel lock that a guest holds while it waits for a FUSE reply, so delaying that
//! reply would deadlock. Such replies *overtake* the invalidation and the queued frames. Nothing in them is cached, and
//! the guests that receive them are stopped before they return to user mode. They resume once the queue is empty.

use std::collections::VecDeque;

use afield_fuse_device::kernel_cache::Invalidation;
use afield_link::frame::Frame;
use afield_link::wire::WireError;

/// Maximum number of queued frames. A correct home never sends this many unasked.
const WAITING_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub struct Gate {
    waiting: VecDeque<Frame>,
    /// The invalidations that have not been passed to the kernel.
    invalidations: Vec<Invalidation>,
    /// Whether the kernel is applying a batch.
    is_applying: bool,
    /// Whether a frame has been queued or has overtaken since the gate was last open.
    is_behind: bool,
}

impl Gate {
    pub fn is_invalidating(&self) -> bool {
        self.is_applying || !self.invalidations.is_empty()
    }

    /// Returns whether frames are being handled in another order than home has sent them in.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns a frame that has just arrived, unless it has to wait.
    pub fn admit(&mut self, frame: Frame, may_overtake: bool) -> Result<Option<Frame>, WireError> {
        debug_assert!(
            self.is_behind || self.waiting.is_empty(),
            "a new frame would pass the queued ones"
        );
        self.is_behind |= self.is_invalidating();
        if !self.is_behind || may_overtake {
            return Ok(Some(frame));
        }

        if self.waiting.len() >= WAITING_MAX {
            return Err(WireError::Malformed("number of frames"));
        }
        self.waiting.push_back(frame);
        Ok(None)
    }

    pub fn invalidate(&mut self, invalidations: impl IntoIterator<Item = Invalidation>) {
        self.invalidations.extend(invalidations);
    }

    /// Returns the next batch, unless the kernel is still applying one.
    pub fn next_batch(&mut self) -> Option<Vec<Invalidation>> {
        if self.is_applying || self.invalidations.is_empty() {
            return None;
        }
        self.is_applying = true;
        Some(std::mem::take(&mut self.invalidations))
    }

    pub fn applied(&mut self) {
        debug_assert!(self.is_applying, "only a batch that was taken can finish");
        self.is_applying = false;
    }

    /// Returns the next queued frame, unless an invalidation precedes it.
    pub fn next_frame(&mut self) -> Option<Frame> {
        if self.is_invalidating() {
            return None;
        }
        let frame = self.waiting.pop_front();
        self.is_behind = frame.is_some();
        frame
    }
}
