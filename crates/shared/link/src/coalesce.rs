//! Holds outgoing frames back briefly, so that they share one write to the socket, and so that more data can be merged into
//! the last one.
//!
//! Writing any other frame sends the held ones first, so the order of frames is unchanged. Holding a frame never waits for
//! the socket: what accumulates during one write goes out with the next.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_meter::LockTime;
use afield_sync::{Mutex, rank};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use crate::frame::Frame;

/// Maximum time for which a [scheduled](Coalescer::schedule) frame is held.
const DELAY_MAX: Duration = Duration::from_millis(1);

/// The total size of held frames from which waiting for more saves nothing.
const BATCH_BYTES: usize = 128 << 10;

/// Maximum total size of the held frames. It lets each of several threads hold a large one, and release its locks before the write.
const HELD_BYTES_MAX: usize = 16 << 20;

static SENDING_TIME: LockTime = LockTime::new("sending file requests");

/// The held frames of one link.
#[derive(Debug, Default)]
pub struct Coalescer {
    /// Whether frames are held or being sent. Modified only under the `state` lock.
    has_frames: AtomicBool,
    /// Held while frames are sent, so that no other frame overtakes them.
    sending: Mutex<(), rank::LinkSending>,
    state: Mutex<State>,
    /// Wakes the background thread. Most frames leave with another one, and then cost no wake-up. Set under `state`.
    timer: OnceLock<OwnedFd>,
}

#[derive(Debug, Default)]
struct State {
    held: Vec<Frame>,
    held_bytes: usize,
    is_scheduled: bool,
    has_flusher: bool,
    is_ended: bool,
}

impl Coalescer {
    /// Passes the held frames, if any, to `send`. Concurrent callers block until they have been sent.
    pub fn release(&self, send: impl FnOnce(&[Frame])) {
        if !self.has_frames.load(Ordering::SeqCst) {
            return;
        }

        let sending = (self.sending.lock(), SENDING_TIME.held());
        let frames = {
            let mut state = self.state.lock();
            state.held_bytes = 0;
            std::mem::take(&mut state.held)
        };
        send(&frames);

        let mut state = self.state.lock();
        self.has_frames.store(!state.held.is_empty(), Ordering::SeqCst);
        drop(sending);
        if state.held.is_empty() && std::mem::take(&mut state.is_scheduled) && !state.is_ended {
            self.set_timer(Duration::ZERO);
        }
    }

    /// Lets `extend` append data to the last held frame. Returns false if there is none, or if `extend` does.
    pub fn extend(&self, extend: impl FnOnce(&mut Frame) -> bool) -> bool {
        let state = &mut *self.state.lock();
        let Some(frame) = state.held.last_mut() else {
            return false;
        };

        let before = frame.payload.len();
        let is_extended = extend(frame);
        state.held_bytes += frame.payload.len().saturating_sub(before);
        is_extended
    }

    /// Holds a frame until the next [`release`](Self::release). Returns it if the caller must send it.
    pub fn hold(&self, frame: Frame) -> Result<(), Frame> {
        let mut state = self.state.lock();
        let bytes = state.held_bytes + size_of::<Frame>() + frame.payload.len();
        if !state.has_flusher || state.is_ended || bytes > HELD_BYTES_MAX {
            return Err(frame);
        }

        state.held.push(frame);
        state.held_bytes = bytes;
        self.has_frames.store(true, Ordering::SeqCst);
        Ok(())
    }

    pub fn has_full_batch(&self) -> bool {
        self.state.lock().held_bytes >= BATCH_BYTES
    }

    /// Makes the background thread release the held frames shortly.
    pub fn schedule(&self) {
        let mut state = self.state.lock();
        if !state.held.is_empty() && !std::mem::replace(&mut state.is_scheduled, true) {
            self.set_timer(DELAY_MAX);
        }
    }

    /// A `delay` of zero stops the timer.
    fn set_timer(&self, delay: Duration) {
        let time = Itimerspec {
            it_interval: Default::default(),
            it_value: delay.try_into().unwrap_or_default(),
        };
        let result =
            (self.timer.get()).map(|timer| timerfd_settime(timer, TimerfdTimerFlags::empty(), &time));
        debug_assert!(
            !matches!(result, Some(Err(_))),
            "the timer and the time are valid"
        );
    }

    /// Starts the background thread, which passes due frames to `send`. Call only once.
    pub fn start_flusher(self: &Arc<Self>, send: impl Fn(&[Frame]) + Send + 'static) -> io::Result<()> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        self.timer.get_or_init(|| timer);

        let hold = Arc::clone(self);
        std::thread::Builder::new()
            .name("frame flusher".to_owned())
            .stack_size(256 << 10)
            .spawn(move || {
                while hold.wait_until_due() {
                    hold.release(&send);
                }
            })?;
        self.state.lock().has_flusher = true;
        Ok(())
    }

    /// Refuses further frames, and stops the background thread.
    pub fn end(&self) {
        let mut state = self.state.lock();
        state.is_ended = true;
        self.set_timer(DELAY_MAX);
    }

    pub fn is_ended(&self) -> bool {
        self.state.lock().is_ended
    }

    /// Returns false once the coalescer has ended.
    fn wait_until_due(&self) -> bool {
        let expires = |timer| rustix::io::retry_on_intr(|| rustix::io::read(timer, &mut [0; 8])).is_ok();
        let has_expired = self.timer.get().is_some_and(expires);

        let mut state = self.state.lock();
        state.is_scheduled = false;
        has_expired && !state.is_ended
    }
}

#[cfg(test)]
mod tests {
    use afield_sync::mpsc::channel;

    use super::*;
    use crate::frame::Kind;

    fn frame(payload: &[u8]) -> Frame {
        Frame {
            kind: Kind::File,
            id: 1,
            payload: payload.to_vec(),
        }
    }

    fn payloads(frames: &[Frame]) -> Vec<u8> {
        frames
            .iter()
            .map(|frame| &frame.payload[..])
            .collect::<Vec<_>>()
            .join(&b' ')
    }

    /// Returns a `Coalescer` that accepts frames but has no flush thread.
    fn hold() -> Coalescer {
        let hold = Coalescer::default();
        hold.state.lock().has_flusher = true;
        hold
    }

    #[test]
    fn frames_that_arrive_during_a_write_share_the_next() {
        let (hold, mut sent) = (hold(), Vec::new());
        let append = |frame: &mut Frame| {
            frame.payload.push(b'+');
            true
        };
        hold.hold(frame(b"a")).unwrap();
        hold.release(|frames| {
            assert!(!hold.extend(append));
            hold.hold(frame(b"b")).unwrap();
            hold.hold(frame(b"c")).unwrap();
            sent.push(payloads(frames));
        });

        assert!(hold.extend(append));
        hold.release(|frames| sent.push(payloads(frames)));
        hold.release(|frames| sent.push(payloads(frames)));
        assert_eq!(sent, [&b"a"[..], b"b c+"]);
    }

    #[test]
    fn frames_are_not_held_without_a_flusher_or_room() {
        assert_eq!(Coalescer::default().hold(frame(b"a")).unwrap_err().payload, b"a");
        let (hold, half) = (hold(), vec![0; HELD_BYTES_MAX / 2]);
        assert!(hold.hold(frame(&half)).is_ok() && hold.hold(frame(&half)).is_err());
        hold.end();
        assert!(hold.hold(frame(b"a")).is_err());
    }

    #[test]
    fn a_scheduled_frame_is_flushed_and_the_thread_exits() {
        let hold = Arc::new(Coalescer::default());
        let (sender, heard) = channel();
        hold.start_flusher(move |frames| sender.send(payloads(frames)).unwrap())
            .unwrap();
        for payload in [b"a", b"b"] {
            hold.hold(frame(payload)).unwrap();
            hold.schedule();
            assert_eq!(heard.recv().unwrap(), payload);
        }

        hold.end();
        // The sender is dropped when the thread exits.
        assert!(heard.recv().is_err());
    }
}
