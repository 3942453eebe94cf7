//! Delays an outgoing frame briefly so that more data can be merged into it.
//!
//! Writing any other frame sends the delayed one first, so the order of frames is unchanged. If no other
//! frame is written, the delayed one is sent after [a short delay](DELAY_MAX).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use afield_linux::lock;

use crate::frame::Frame;

/// Maximum time that a frame is delayed so that more data can be merged into it.
pub const DELAY_MAX: Duration = Duration::from_millis(1);

/// How long the frame coalescer's background thread keeps polling while it has nothing to send. After that,
/// the thread sleeps until a new frame wakes it, which costs about as much as one poll.
const IDLE_TIMEOUT: Duration = Duration::from_millis(2);

/// Briefly delays one outgoing frame so that more data can be merged into it. A background thread sends the
/// frame when the delay expires.
#[derive(Debug, Default)]
pub struct Coalescer {
    /// Whether a frame is being delayed for coalescing. Modified only under the `state` lock.
    has_frame: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The delayed outgoing frame and the time at which its delay began. More data can be merged into the
    /// frame until it is sent.
    held: Option<(Frame, Instant)>,
    /// Whether the thread that sends delayed frames has been started.
    has_flusher: bool,
    /// Whether the thread that sends delayed frames is sleeping without a timeout. If so, it must be woken
    /// when the next frame is delayed.
    sleeps: bool,
    /// Coalescing has been shut down; no more frames are accepted.
    stopped: bool,
}

impl Coalescer {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns true if a frame is being delayed so that more data can be merged into it.
    pub fn has_frame(&self) -> bool {
        self.has_frame.load(Ordering::SeqCst)
    }

    /// Sends the frame that is being delayed for coalescing, if any. Concurrent callers block until it has
    /// been sent.
    pub fn release(&self, send: impl FnOnce(Frame)) {
        if self.has_frame.load(Ordering::SeqCst) {
            self.release_locked(&mut self.lock(), send);
        }
    }

    /// Sends the frame that is being delayed for coalescing, if any. The caller holds the `state` lock
    /// throughout, so no other thread's frame can overtake this one.
    fn release_locked<T>(&self, state: &mut State, send: impl FnOnce(Frame) -> T) -> Option<T> {
        let (frame, _) = state.held.take()?;
        let sent = send(frame);
        self.has_frame.store(false, Ordering::SeqCst);
        Some(sent)
    }

    /// Merges more data into the delayed outgoing frame by calling `extend` on it. Returns false if no frame
    /// is delayed, or if `extend` returns false because it added nothing.
    pub fn extend(&self, extend: impl FnOnce(&mut Frame) -> bool) -> bool {
        if !self.has_frame.load(Ordering::SeqCst) {
            return false;
        }
        match &mut self.lock().held {
            Some((frame, _)) => extend(frame),
            None => false,
        }
    }

    /// Delays an outgoing frame so that more data can be merged into it. Only one frame can wait, so any
    /// earlier one is first passed to `send`. Returns `Err(frame)` if the thread that sends delayed frames is
    /// not running.
    pub fn hold(&self, frame: Frame, send: impl FnOnce(Frame)) -> Result<(), Frame> {
        let mut state = self.lock();
        if !state.has_flusher || state.stopped {
            return Err(frame);
        }
        self.release_locked(&mut state, send);
        state.held = Some((frame, Instant::now()));
        self.has_frame.store(true, Ordering::SeqCst);
        if state.sleeps {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Starts the thread that sends delayed frames; call only once. When a frame's coalescing delay expires,
    /// the thread passes the frame to `send`. The result of `send` is dropped only after the coalescer's lock
    /// is released.
    pub fn start_flusher<T>(self: &Arc<Self>, send: impl Fn(Frame) -> T + Send + 'static) -> io::Result<()> {
        let hold = Arc::clone(self);
        std::thread::Builder::new()
            .name("frame flusher".to_owned())
            .stack_size(256 << 10)
            .spawn(move || hold.run_flusher(send))?;
        self.lock().has_flusher = true;
        Ok(())
    }

    /// Disables frame coalescing, and stops the background thread that sends delayed frames.
    pub fn end(&self) {
        self.lock().stopped = true;
        self.changed.notify_one();
    }

    fn run_flusher<T>(&self, send: impl Fn(Frame) -> T) {
        let mut state = self.lock();
        let mut last = Instant::now();
        while !state.stopped {
            let left = match &state.held {
                Some((_, since)) => {
                    last = *since;
                    DELAY_MAX.saturating_sub(since.elapsed())
                }
                None if last.elapsed() < IDLE_TIMEOUT => DELAY_MAX,
                None => {
                    state.sleeps = true;
                    state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                    state.sleeps = false;
                    continue;
                }
            };
            match left.is_zero() {
                true => {
                    let sent = self.release_locked(&mut state, &send);
                    drop(state);
                    drop(sent);
                    state = self.lock();
                }
                false => {
                    let woken = self.changed.wait_timeout(state, left);
                    state = woken.unwrap_or_else(PoisonError::into_inner).0;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::frame::Kind;

    fn frame(payload: &[u8]) -> Frame {
        Frame {
            kind: Kind::File,
            id: 1,
            payload: payload.to_vec(),
        }
    }

    /// Returns a `Coalescer` that accepts frames but has no flush thread.
    fn hold() -> Coalescer {
        let hold = Coalescer::default();
        hold.lock().has_flusher = true;
        hold
    }

    #[test]
    fn held_frame_is_extended_and_flushed_before_the_next() {
        let hold = hold();
        let mut sent: Vec<Vec<u8>> = Vec::new();
        assert!(!hold.extend(|_| true));
        hold.hold(frame(b"a"), |_| panic!("nothing was held")).unwrap();
        for more in [b"b", b"c"] {
            assert!(hold.extend(|frame| {
                frame.payload.extend_from_slice(more);
                true
            }));
        }
        assert!(!hold.extend(|_| false));
        hold.hold(frame(b"d"), |frame| sent.push(frame.payload)).unwrap();
        hold.release(|frame| sent.push(frame.payload));
        hold.release(|frame| sent.push(frame.payload));
        assert_eq!(sent, [b"abc".to_vec(), b"d".to_vec()]);
    }

    #[test]
    fn frames_are_not_held_without_a_flusher() {
        let refused = Coalescer::default().hold(frame(b"a"), |_| ());
        assert_eq!(refused.unwrap_err().payload, b"a");
        let hold = hold();
        hold.end();
        assert!(hold.hold(frame(b"a"), |_| ()).is_err());
    }

    #[test]
    fn held_frame_is_flushed_and_the_thread_exits() {
        let hold = Arc::new(Coalescer::default());
        let (sender, heard) = channel();
        hold.start_flusher(move |frame| sender.send(frame.payload))
            .unwrap();
        for payload in [b"a", b"b"] {
            hold.hold(frame(payload), |_| ()).unwrap();
            assert_eq!(heard.recv().unwrap(), payload);
        }
        hold.end();
        // The sender is dropped when the thread exits.
        assert!(heard.recv().is_err());
    }
}
