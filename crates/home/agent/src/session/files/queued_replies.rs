//! The replies to file requests that home has executed in order, until they are written to the link.
//!
//! They precede whichever frame is written next, so their order is kept. Those of one turn share a check for changed files
//! and a write, for which the next turn does not wait.

use std::sync::{Arc, Weak};

use afield_file_service::files::{FileService, Validity};
use afield_link::frame::{Frame, Kind};
use afield_link::piggyback::PiggybackFrames;
use afield_link::stream::{LinkError, Writer};
use afield_sync::Mutex;

use crate::session::link::turn;

/// Maximum size of a queued reply. Piggybacked frames do not wait for free space on the link.
pub(crate) const BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct QueuedReplies {
    /// Weak, because the file service refers to the link.
    files: Weak<FileService>,
    replies: Mutex<Vec<(Frame, Option<Validity>)>>,
}

impl QueuedReplies {
    pub(crate) fn new(files: &Arc<FileService>) -> Self {
        Self {
            files: Arc::downgrade(files),
            replies: Mutex::default(),
        }
    }

    pub(crate) fn push(&self, id: u64, payload: Vec<u8>, validity: Option<Validity>) {
        debug_assert!(
            turn::is_held(),
            "replies must be queued in the order of their requests"
        );
        debug_assert!(
            payload.len() <= BYTES_MAX,
            "the reply would not wait for free space"
        );

        let kind = Kind::FileReply;
        self.replies.lock().push((Frame { kind, id, payload }, validity));
    }

    /// Writes the replies. Blocks while the link is full.
    pub(crate) fn send(&self, writer: &Writer) -> Result<(), LinkError> {
        let is_empty = self.replies.lock().is_empty();
        if is_empty || writer.try_flush_piggyback()? {
            return Ok(());
        }
        writer.write_frame(Kind::Invalidate, 0, &[])
    }

    /// Moves the replies to `news`. `add_updates` adds what must precede them; its flag is true if there are any.
    pub(crate) fn piggyback(
        &self,
        news: &mut PiggybackFrames,
        add_updates: impl FnOnce(&mut PiggybackFrames, bool),
    ) {
        let replies = std::mem::take(&mut *self.replies.lock());
        add_updates(news, !replies.is_empty());

        for (reply, validity) in replies {
            let (kind, mut payload) = (Kind::Invalidate, Vec::new());
            if let Some(files) = self.files.upgrade() {
                files.cache.trailer(validity, &mut payload);
            }
            news.replies.extend([reply, Frame { kind, id: 0, payload }]);
        }
    }
}
