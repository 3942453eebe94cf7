//! Home's side of a node's [store of memory pages](afield_link::page_cache).

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_link::frame::Kind;
use afield_link::page_cache::{Batch, HashedChunk, PageIndex};
use afield_link::stream::Writer;
use afield_sync::{Mutex, rank};

use crate::session::error::SessionError;

/// Time after the last move at which the node frees the pages.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// The pages that a node has, and the time of their last use. Frames are written under the lock, to keep their order.
#[derive(Debug, Default)]
pub struct SentPages(Arc<Mutex<Option<(PageIndex, Instant)>, rank::SessionTask>>);

/// Sends one process's memory. The store is not cleared while a sender exists, because its batch refers to stored pages.
pub struct PageSender {
    sent: SentPages,
    batch: Batch,
    bytes_max: u64,
}

impl PageSender {
    /// Sends or buffers a chunk of the memory of `pid`. Returns whether a frame was written.
    ///
    /// `await_capacity` runs under the lock, so that no other sender takes the link's free space first.
    pub fn send<E: From<SessionError>>(
        &mut self,
        writer: &Writer,
        pid: u64,
        chunk: &[u8],
        await_capacity: impl FnOnce() -> Result<(), E>,
    ) -> Result<bool, E> {
        let chunk = HashedChunk::new(chunk);

        let mut sent = self.sent.0.lock();
        await_capacity()?;
        let (index, used) = sent.get_or_insert_with(|| (PageIndex::new(self.bytes_max), Instant::now()));
        *used = Instant::now();
        let Some(payload) = index.encode(&chunk, &mut self.batch) else {
            return Ok(false);
        };
        writer
            .write_frame(Kind::CachedMemory, pid, &[&payload])
            .map_err(SessionError::from)?;
        Ok(true)
    }

    /// Sends the buffered chunks.
    pub fn flush(&mut self, writer: &Writer, pid: u64) -> Result<(), SessionError> {
        if let Some(payload) = self.batch.take() {
            writer.write_frame(Kind::CachedMemory, pid, &[&payload])?;
        }
        Ok(())
    }
}

impl SentPages {
    /// `bytes_max` limits the store if that is empty.
    pub fn sender(&self, bytes_max: u64) -> PageSender {
        PageSender {
            sent: Self(Arc::clone(&self.0)),
            batch: Batch::default(),
            bytes_max,
        }
    }

    /// Clears the store if no move has used it lately.
    pub fn expire(&self, writer: &Writer) -> Result<(), SessionError> {
        if let Some(mut sent) = self.0.try_lock()
            && Arc::strong_count(&self.0) == 1
            && sent
                .take_if(|(_, used)| used.elapsed() >= IDLE_TIME_MAX)
                .is_some()
        {
            writer.write_frame(Kind::CachedMemory, 0, &[])?;
        }
        Ok(())
    }
}
