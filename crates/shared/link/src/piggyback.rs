//! Extra frames sent immediately before or after a frame. The writer generates them at the moment the frame
//! is sequenced, so that nothing can come in between.

use std::fmt;

use crate::frame::Kind;

/// Payloads of the frames to send before a frame. Empty payloads are skipped.
#[derive(Debug, Default)]
pub struct PiggybackFrames {
    /// Payload of an [`Invalidate`](Kind::Invalidate) frame.
    pub changes: Vec<u8>,
    /// Payload of a [`Streams`](Kind::Streams) frame.
    pub streams: Vec<u8>,
    /// Payload of a [`DirectMessages`](Kind::DirectMessages) frame.
    pub passed: Vec<u8>,
}

impl PiggybackFrames {
    /// The frames that are not empty, in sending order.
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

/// Hook called before each frame, under the lock that orders frames. It must not write to any link and should
/// be quick.
pub trait Piggyback: Send + Sync + fmt::Debug {
    /// Adds the payloads to send before the frame. `about` is the inode whose contents the frame carries, if
    /// any: sending more of a file must not itself invalidate the parts sent earlier.
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames);
}

/// Callback invoked right after a frame is sequenced. Any bytes it appends are sent in an
/// [`Invalidate`](crate::frame::Kind::Invalidate) frame that follows immediately.
pub type Trailer<'a> = dyn FnMut(&mut Vec<u8>) + 'a;

/// Context for a reply frame that may be followed by an invalidation.
pub struct ReplyContext<'a> {
    /// The file whose contents the frame carries, passed to [`Piggyback::piggyback`].
    pub file: Option<u64>,
    /// Produces the invalidation that follows the frame.
    pub trailer: &'a mut Trailer<'a>,
}

/// The hooks that run before and after one frame.
pub(crate) struct FrameHooks<'a> {
    pub piggyback: Option<&'a dyn Piggyback>,
    pub answer: Option<ReplyContext<'a>>,
}

impl FrameHooks<'_> {
    /// Collects the frames that precede this one.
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
