//! Sends updates, such as cache invalidations, as extra frames immediately before or after another frame.
//! They are generated while that frame is given its place in the sending order, so that no other frame can
//! come in between.

use std::fmt;

use crate::frame::Kind;

/// Updates, such as cache invalidations, to send just before another frame. Each non-empty payload becomes a
/// frame of its own.
#[derive(Debug, Default)]
pub struct PiggybackFrames {
    /// Invalidations for the node's caches, to send as an [`Invalidate`](Kind::Invalidate) frame.
    pub changes: Vec<u8>,
    /// Socket and pipe state updates and read-ahead data, to send as a [`Streams`](Kind::Streams) frame.
    pub streams: Vec<u8>,
    /// Payload of a [`DirectMessages`](Kind::DirectMessages) frame, which reports mailbox messages that
    /// guests read without going through home.
    pub passed: Vec<u8>,
}

impl PiggybackFrames {
    /// Returns the frame kind and payload of each non-empty update, in sending order.
    pub(crate) fn frames(&self) -> impl Iterator<Item = (Kind, &[u8])> {
        [
            (Kind::DirectMessages, &self.passed[..]),
            (Kind::Invalidate, &self.changes[..]),
            (Kind::Streams, &self.streams[..]),
        ]
        .into_iter()
        .filter(|(.., payload)| !payload.is_empty())
    }
}

/// Hook that supplies updates, such as cache invalidations, to send ahead of each frame. It runs under the
/// lock that orders frames, so it must not write to any link and should be quick.
pub trait Piggyback: Send + Sync + fmt::Debug {
    /// Adds to `news` the updates, such as cache invalidations, that must precede the frame being sent.
    ///
    /// If that frame carries file contents, `about` is the file's inode id. The hook must not invalidate
    /// earlier parts of that file merely because more of it is being sent.
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames);
}

/// Callback invoked right after a frame has been given its place in the sending order. Any bytes it appends
/// are sent in an [`Invalidate`](crate::frame::Kind::Invalidate) frame that follows immediately.
pub type Trailer<'a> = dyn FnMut(&mut Vec<u8>) + 'a;

/// The inputs for generating the cache invalidations that are sent just before and after a reply frame.
pub struct ReplyContext<'a> {
    /// The file whose contents the frame carries, passed to [`Piggyback::piggyback`].
    pub file: Option<u64>,
    /// Callback that produces the cache invalidations to send immediately after this reply.
    pub trailer: &'a mut Trailer<'a>,
}

/// The callbacks that supply extra frames, such as cache invalidations, to send just before and after one
/// frame.
pub(crate) struct FrameHooks<'a> {
    pub piggyback: Option<&'a dyn Piggyback>,
    pub answer: Option<ReplyContext<'a>>,
}

impl FrameHooks<'_> {
    /// Collects the updates, such as cache invalidations, that must precede the frame being sent.
    pub fn before(&self) -> PiggybackFrames {
        let mut news = PiggybackFrames::default();
        let about = self.answer.as_ref().and_then(|answer| answer.file);
        if let Some(piggyback) = self.piggyback {
            piggyback.piggyback(about, &mut news);
        }
        news
    }

    /// Returns the invalidation payload to send after the frame, if any.
    pub fn after(&mut self) -> Option<Vec<u8>> {
        let mut payload = Vec::new();
        (self.answer.as_mut()?.trailer)(&mut payload);
        (!payload.is_empty()).then_some(payload)
    }
}
