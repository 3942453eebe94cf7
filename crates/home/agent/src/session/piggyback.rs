//! Collects the updates that must precede each frame to the node.

use std::sync::Arc;

use afield_link::piggyback::{Piggyback, PiggybackFrames};
use afield_streams::table::Streams;

use super::files::queued_replies::QueuedReplies;
use crate::process::facts::Facts;

/// The hook that sends pending updates ahead of each frame to a node. Cache invalidations travel this way, as
/// do read-ahead data and state changes for sockets and pipes.
#[derive(Debug)]
pub(crate) struct LinkPiggyback {
    pub replies: Arc<QueuedReplies>,
    pub facts: Arc<Facts>,
    pub files: Option<Arc<dyn Piggyback>>,
    pub streams: Arc<Streams>,
}

impl Piggyback for LinkPiggyback {
    fn piggyback(&self, about: Option<u64>, news: &mut PiggybackFrames) {
        self.streams.piggyback(news, |news| {
            self.replies.piggyback(news, |news, has_replies| {
                self.streams.write_terminals(&mut news.terminals);
                self.facts.piggyback(&mut news.changes);
                if let Some(files) = &self.files {
                    files.piggyback(about.filter(|_| !has_replies), news);
                }
            });
        });
    }
}
