//! The stages that read files, and the content cache's tasks.

use std::time::Duration;

use afield_abi::fuse::{ReadRequest, ReplyHeader};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;

use super::outbox::for_home;
use super::stages::{Exchange, Step};
use super::{Client, Event};
use crate::contents::{
    self, Ahead, CachedRead, Chunks, Departure, Digest, DueFetch, Fetch, Load, LoadPurpose, Reader, Waiter,
};
use crate::read_ahead;
use crate::request::Request;
use crate::table::{Entry, Forwarded, Purpose};

impl Client {
    pub(super) fn read_retained(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let reply = exchange.context.retained_reply.take()?;
        Some(self.answer_read(exchange, reply))
    }

    pub(super) fn read_written(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, read) = (exchange.inode(), exchange.request.record().ok()?);
        let data = self
            .caches
            .written
            .read(inode, self.caches.written_range(inode, &read, self.now)?)?;
        Some(self.answer_read(exchange, data.to_reply(exchange.unique())))
    }

    fn answer_read(&mut self, exchange: &Exchange<'_, '_>, reply: Vec<u8>) -> Step {
        if let Some(fill) = self.snapshots.filling(&exchange.request) {
            self.snapshots.filled(fill, &reply[size_of::<ReplyHeader>()..]);
        }
        Step::Reply(reply)
    }

    /// Sends a read of pages that may be mapped home, so that their snapshots are taken from the reply.
    pub(super) fn fill_mapped_pages(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        exchange.forwarded.as_mut()?.purpose = Purpose::Fill(self.snapshots.filling(&exchange.request)?);
        self.forward(exchange)
    }

    pub(super) fn read_ahead(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (caches, inode) = (&self.caches, exchange.inode());
        let is_unmodified = |since| caches.is_fresh(inode, since);
        match self
            .read_ahead
            .read(&mut exchange.request, (caches.changes, self.now), is_unmodified)?
        {
            read_ahead::ReadPlan::Reply(reply) => Some(Step::Reply(reply)),
            read_ahead::ReadPlan::Enlarged(read) => {
                exchange.forwarded.as_mut()?.purpose = Purpose::Enlarged(read);
                self.forward(exchange)
            }
        }
    }

    /// Serves a read from the content cache, or fetches the data so that it can be cached.
    pub(super) fn read_contents(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (is_used, looks_ahead) = (self.uses(Shortcut::Contents), self.uses(Shortcut::ChunksAhead));
        let contents = self.contents.as_mut().filter(|_| is_used)?;
        let mut read = contents.begin_read(&exchange.request)?;
        if let Some(bytes) = contents.take_warning(exchange.inode()) {
            let pid = exchange.pid();
            self.events.push(Event::TooLarge { pid, bytes });
        }

        let reader = Reader {
            header: exchange.request.header,
            record: exchange.request.record().ok()?,
            job: exchange.context.caller.map_or(Pid::NONE, |caller| caller.job),
        };
        read.job = reader.job;
        let forwarded = exchange.forwarded.take()?;
        contents.schedule.adopt(read.version(), reader.job);
        let ahead = if looks_ahead {
            contents.look_ahead(&read)
        } else {
            Ahead::default()
        };

        let request = for_home(&exchange.request, exchange.pid());
        self.advance_read(exchange.unique(), forwarded, read, request, None);
        self.send_queries(ahead.queries, reader.header, reader.record.handle);
        for (fetches, wants_data) in [(ahead.next, true), (ahead.likely, false)] {
            for fetch in fetches {
                self.count(Shortcut::ChunksAhead);
                self.fetch(fetch, reader, wants_data);
            }
        }
        Some(Step::Taken)
    }

    /// Answers a read, queues it or sends it home. `load` is what the disk has had for it.
    fn advance_read(
        &mut self,
        unique: u64,
        mut forwarded: Box<Forwarded>,
        read: CachedRead,
        mut request: Vec<u8>,
        load: Option<&Load>,
    ) -> Option<()> {
        let contents = self.contents.as_mut()?;
        let step = match load {
            // The node's file may be a copy instead.
            Some(Load {
                direct: Some(direct), ..
            }) if direct.data.is_none() => contents.step(&read),
            Some(load) => contents
                .reply_from(&read, load)
                .map_or(contents::Step::Ask, contents::Step::Reply),
            None => contents.step(&read),
        };

        match step {
            contents::Step::Reply(reply) => {
                self.count(Shortcut::Contents);
                self.reply(reply);
            }
            contents::Step::Ask => {
                forwarded.purpose = Purpose::Chunks(contents.widen(read, &mut Request::parse(&mut request)?));
                self.send(unique, forwarded, request);
            }
            waits => {
                match waits {
                    contents::Step::Load(mut load) => {
                        load.job = read.job;
                        self.events.push(Event::Load(load));
                    }
                    contents::Step::Query(query) => {
                        let parsed = Request::parse(&mut request)?;
                        let handle = parsed.record::<ReadRequest>().ok()?.handle;
                        self.request_hashes(query, parsed.header, handle, Waiter::Read(unique));
                    }
                    _ => {}
                }
                forwarded.purpose = Purpose::Queued { read, request };
                self.table.insert(unique, Entry::Forwarded(forwarded));
            }
        }
        Some(())
    }

    pub(super) fn resume_read(&mut self, unique: u64, load: Option<&Load>) -> Option<()> {
        self.table
            .forwarded(unique)
            .filter(|read| matches!(read.purpose, Purpose::Queued { .. }))?;
        let mut forwarded = self.table.take_forwarded(unique)?;
        let Purpose::Queued { read, request } = std::mem::take(&mut forwarded.purpose) else {
            return None;
        };
        self.advance_read(unique, forwarded, read, request, load)
    }

    /// Continues the reads whose chunks have arrived, or will not.
    pub(super) fn resume_reads(&mut self) {
        for unique in self
            .contents
            .as_mut()
            .map(|it| it.take_woken())
            .unwrap_or_default()
        {
            self.resume_read(unique, None);
        }
    }

    /// Gets chunks from home, unless they are on the node's disk.
    pub(super) fn fetch(&mut self, fetch: Fetch, reader: Reader, wants_data: bool) {
        if let Some(query) = self.contents.as_ref().and_then(|it| it.query_for_fetch(&fetch)) {
            let waiter = Waiter::Fetch {
                fetch,
                reader,
                wants_data,
            };
            return self.request_hashes(query, reader.header, reader.record.handle, waiter);
        }

        match self
            .contents
            .as_mut()
            .and_then(|it| it.search_disk(&fetch, reader, wants_data))
        {
            Some(load) => self.events.push(Event::Load(load)),
            None => self.queue_fetch(fetch, reader),
        }
    }

    fn queue_fetch(&mut self, fetch: Fetch, reader: Reader) {
        if let Some(contents) = &mut self.contents {
            contents.enqueue(fetch, reader);
        }
    }

    /// Sends the queued fetches for which the link has capacity.
    pub(super) fn send_fetches(&mut self) {
        while let Some(DueFetch { fetch, reader, sent }) =
            self.contents.as_mut().and_then(|it| it.poll_fetch(self.now))
        {
            let unique = self.table.new_id();
            self.outbox.push_back(fetch.request(reader, unique));
            self.table.insert(unique, Entry::Fetch(fetch, sent));
        }
    }

    /// Ends a read-ahead, with home's `reply` if its data may be cached.
    pub(super) fn fetched(&mut self, fetch: Fetch, sent: Departure, reply: Option<Vec<u8>>) {
        let Some(contents) = &mut self.contents else {
            return;
        };
        contents.answered(&fetch, sent, reply.as_ref().map(Vec::len), self.now);

        let (from, _) = fetch.range();
        self.digest((fetch, from), reply);
    }

    pub(super) fn digest(&mut self, (fetch, from): (Fetch, u64), reply: Option<Vec<u8>>) {
        let digest = self
            .contents
            .as_mut()
            .and_then(|it| it.received(fetch, from, reply));
        self.events.extend(digest.map(Event::Digest));
    }

    pub(super) fn save(&mut self, chunks: Chunks) {
        if !chunks.is_empty() {
            self.events.push(Event::Save(chunks));
        }
    }

    pub fn handle_loaded(&mut self, load: &Load) {
        let missing = self
            .contents
            .as_mut()
            .map(|it| it.loaded(load))
            .unwrap_or_default();
        match load.purpose {
            LoadPurpose::Read(unique) => drop(self.resume_read(unique, Some(load))),
            LoadPurpose::Fetch { reader, .. } => missing
                .into_iter()
                .for_each(|fetch| self.queue_fetch(fetch, reader)),
        }
    }

    /// Looks on the disk again for the chunks that wait for the link, because a download has stored some.
    pub fn handle_downloaded(&mut self) {
        let queued = self.contents.as_mut().map(|it| it.schedule.take_queued());
        for (fetch, reader) in queued.unwrap_or_default() {
            self.fetch(fetch, reader, false);
        }
    }

    pub fn handle_digested(&mut self, digest: Digest) {
        let chunks = self.contents.as_mut().map(|it| it.digested(digest));
        self.save(chunks.unwrap_or_default());
    }

    /// Sets the size limit of the disk cache.
    pub fn set_cache_size(&mut self, bytes: u64) {
        if let Some(contents) = &mut self.contents {
            contents.cache_bytes = bytes;
        }
    }

    /// Records the shortest round trip of the link.
    pub fn set_round_trip(&mut self, trip: Duration) {
        if let Some(contents) = &mut self.contents {
            contents.schedule.set_round_trip(trip);
        }
    }

    /// Records that the disk cache accepts no more chunks.
    pub fn handle_disk_full(&mut self) {
        self.contents
            .iter_mut()
            .for_each(|contents| contents.is_full = true);
    }
}
