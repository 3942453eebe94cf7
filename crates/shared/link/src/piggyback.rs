//! Sends updates, such as cache invalidations, as extra frames immediately before or after another frame. The
//! updates are generated under the link's send lock, so that no unrelated frame can come in between.

use std::fmt;

use crate::frame::{Frame, Kind};
use crate::resume::Congestion;

/// Updates, such as cache invalidations, to send just before another frame. Each non-empty payload becomes a
/// frame of its own.
#[derive(Debug, Default)]
pub struct PiggybackFrames {
    /// Invalidations for the node's caches, to send as an [`Invalidate`](Kind::Invalidate) frame.
    pub changes: Vec<u8>,
    /// The changed states of terminals, to send as a [`Streams`](Kind::Streams) frame.
    pub terminals: Vec<u8>,
    /// Replies that were queued before `changes` were collected.
    pub replies: Vec<Frame>,
    /// Socket and pipe state updates and read-ahead data, to send as a [`Streams`](Kind::Streams) frame.
    pub streams: Vec<u8>,
    /// If set, the most read-ahead data for which the link has capacity.
    pub room_bytes: Option<usize>,
}

impl PiggybackFrames {
    /// Returns the kind, id and payload of each extra frame to send, such as a cache invalidation. The frames are
    /// in sending order, and empty ones are skipped.
    pub(crate) fn frames(&self) -> impl Iterator<Item = (Kind, u64, &[u8])> {
        std::iter::once((Kind::Invalidate, 0, &self.changes[..]))
            .chain([(Kind::Streams, 0, &self.terminals[..])])
            .chain(
                self.replies
                    .iter()
                    .map(|reply| (reply.kind, reply.id, &reply.payload[..])),
            )
            .chain([(Kind::Streams, 0, &self.streams[..])])
            .filter(|(.., payload)| !payload.is_empty())
    }
}

/// Hook that supplies updates, such as cache invalidations, to send ahead of each frame. It runs under the
/// lock that orders frames, so it must not write to any link and should be quick.
pub trait Piggyback: Send + Sync + fmt::Debug {
    /// Adds to `news` the updates, such as cache invalidations, to send ahead of an outgoing frame.
    ///
    /// If the frame carries file data, `about` is that file's inode id. The implementation must not
    /// invalidate that file merely as a precaution. Otherwise fetching one page would evict the others, and a
    /// guest that needs several mapped pages at once would livelock.
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames);
}

/// Callback that supplies cache invalidations to send immediately after a frame. It runs once that frame has
/// been queued or written, before any other frame can follow. It appends an
/// [`Invalidate`](crate::frame::Kind::Invalidate) payload to the given buffer.
pub type Trailer<'a> = dyn FnMut(&mut Vec<u8>) + 'a;

/// Inputs for generating the cache invalidations that accompany a reply from home. The invalidations are sent
/// to the node just before and just after the reply.
pub struct ReplyContext<'a> {
    /// The inode id of the file whose contents this reply carries, if any. The id is passed to
    /// [`Piggyback::piggyback`].
    pub file: Option<u64>,
    /// Callback that produces the cache invalidations to send to the node immediately after the frame being
    /// written.
    pub trailer: &'a mut Trailer<'a>,
}

/// Callbacks that supply extra frames to send immediately before and after an outgoing frame. The extra
/// frames carry updates such as cache invalidations.
pub(crate) struct FrameHooks<'a> {
    pub piggyback: Option<&'a dyn Piggyback>,
    pub answer: Option<ReplyContext<'a>>,
}

impl FrameHooks<'_> {
    /// Collects the updates, such as cache invalidations, that must precede the frame being sent.
    pub fn before(&self, link: Option<Congestion>) -> PiggybackFrames {
        let mut news = PiggybackFrames {
            room_bytes: link.map(|link| link.room_bytes),
            ..PiggybackFrames::default()
        };
        let about = self.answer.as_ref().and_then(|answer| answer.file);
        if let Some(piggyback) = self.piggyback {
            piggyback.piggyback(about, &mut news);
        }
        news
    }

    /// Collects the encoded cache invalidations, if any, that must immediately follow the frame being sent.
    pub fn after(&mut self) -> Option<Vec<u8>> {
        let mut payload = Vec::new();
        (self.answer.as_mut()?.trailer)(&mut payload);
        (!payload.is_empty()).then_some(payload)
    }
}
