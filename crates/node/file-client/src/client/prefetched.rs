//! Answers FUSE requests with prefetched replies, which home sends before the kernel asks.
//!
//! The node caches at most 16 Ki replies and 16 MiB, for 30 seconds. The replies are processed like ordinary
//! ones, in the order sent.
//!
//! A prefetched reply is discarded if the node has already processed newer replies. It might otherwise report
//! a file as missing that a guest has since created.
//!
//! After a guest writes to a file without waiting for home, prefetched replies about that file may be stale.
//! The node rejects them until home confirms a deferred change after which the file was left alone, or the kernel
//! forgets the inode.

use std::time::Duration;

use afield_abi::fuse::{
    AttributesReply, EntryReply, Opcode, OpenReply, ReadRequest, RequestHeader, StatxReply, open_reply_flag,
};
use afield_fuse_device::RESERVED_BITS;
use afield_link::contents;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::prefetch::{self, Item};
use afield_link::shortcuts::Shortcut;
use afield_link::wire::WireError;
use afield_linux::Errno;
use zerocopy::FromBytes;

use super::stages::{Exchange, Step};
use super::{Client, HomeReply};
use crate::caches::listing::Listing;
use crate::caches::opens::OpenKey;
use crate::caches::prefetch::{Answer, HomeResource, PrefetchKey};
use crate::contents::Reader;
use crate::request::{data_reply, error_reply, is_special};
use crate::table::Forwarded;

/// Maximum length of a symbolic link's target on Linux.
const LINK_BYTES_MAX: usize = 4096;

/// The time after `ESTALE` in which a lookup may be the kernel's retry.
const RETRY_TIME: Duration = Duration::from_secs(1);

impl Client {
    /// Records that a guest takes a lock or reads a message, from which it may learn of another client's change to a shared
    /// file system. Its next `open` must show that change, so the prefetched opens there are dropped.
    pub fn handle_synchronization(&mut self) {
        let opens = self.caches.prefetched.drop_single_use();
        self.release(opens);
    }

    /// Handles a [`Prefetch`](afield_link::frame::Kind::Prefetch) frame with ID `id`.
    ///
    /// # Errors
    /// Fails if the frame is malformed.
    pub fn handle_prefetch(&mut self, id: u64, payload: &[u8]) -> Result<(), WireError> {
        let source = Shortcut::from_id(id).ok_or(WireError::Malformed("kind of prefetch"))?;
        let is_late = self.gate.is_behind();
        let mut unused = Vec::new();

        self.caches.prefetched.set_source(Some(source));
        for item in prefetch::decode(payload)? {
            match item {
                Item::Answer { request, result } => {
                    let key = PrefetchKey::from_wire(&request);
                    let (mut answer, resource) = checked(&key, result)?;
                    if is_late {
                        unused.push(resource);
                        continue;
                    }
                    if let (PrefetchKey::Open(OpenKey { inode, .. }), Ok(body)) = (&key, &mut answer) {
                        self.reload_contents(*inode, body);
                        self.register_contents(*inode, body)?;
                    }
                    unused.extend(self.caches.prefetched.hold(key, answer, resource));
                }
                Item::Listing { inode, full, entries } => {
                    let listing = Listing::parse(entries, full).filter(|_| inode & RESERVED_BITS == 0);
                    let listing = listing.ok_or(WireError::Malformed("prefetched listing"))?;
                    match is_late {
                        true => unused.extend(listing.inodes().map(HomeResource::Inode)),
                        false => unused.extend(self.caches.prefetched.hold_listing(inode, listing)),
                    }
                }
                Item::Source(source) => self.caches.sources.insert(source, !is_late, self.now),
                Item::Held { .. } if is_late => {}
                Item::Held { request, directory } => {
                    self.hold_ahead(request, directory)?;
                    self.count(Shortcut::Removals);
                }
                Item::Chunks { .. } if is_late || !self.uses(Shortcut::Contents) => {}
                Item::Chunks { inode, first, end } => self.prefetch_chunks(inode, first.into()..end.into()),
            }
        }
        self.caches.prefetched.set_source(None);

        self.release(unused);
        Ok(())
    }

    /// Moves the data or hashes from the `body` of a prefetched reply to `OPEN` into the content cache. Only the size
    /// and the path stay.
    fn register_contents(&mut self, inode: u64, body: &mut Vec<u8>) -> Result<(), WireError> {
        let encoded = body.split_off(size_of::<OpenReply>());
        if encoded.is_empty() {
            return Ok(());
        }

        let cache = self
            .contents
            .as_mut()
            .ok_or(WireError::Malformed("prefetched reply"))?;
        let told = contents::decode(&encoded)?;
        let chunks = cache.opened(inode, &told, None);
        self.save(chunks);
        contents::append(body, &told.without_data());
        Ok(())
    }

    fn prefetch_chunks(&mut self, inode: u64, pieces: std::ops::Range<u64>) {
        let Some(contents) = &mut self.contents else {
            return;
        };
        let Some(handle) = self.caches.prefetched.open_file(inode) else {
            // Another program has opened the file, and may have needed other parts of it.
            return contents.postpone(inode, pieces);
        };

        let reader = Reader {
            header: RequestHeader {
                opcode: Opcode::Read as u32,
                inode,
                ..RequestHeader::default()
            },
            record: ReadRequest {
                handle,
                ..ReadRequest::default()
            },
            job: afield_linux::Pid::NONE,
        };
        for fetch in contents.reserve_pieces(inode, pieces) {
            self.fetch(fetch, reader, true);
        }
    }

    /// Completes a request with a prefetched reply, as if that had just arrived.
    pub(super) fn use_prefetched(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (request, context) = (&exchange.request, &*exchange.context);
        let needs_home = context.is_mounter || context.note.is_some();
        if needs_home || self.gate.is_behind() || !self.has_service_credentials(&request.header) {
            return None;
        }

        let answer = match request.opcode {
            Opcode::ReadDirectory | Opcode::ReadDirectoryPlus => {
                let ReadRequest { offset, size, .. } = request.record().ok()?;
                let plus = request.opcode == Opcode::ReadDirectoryPlus;
                Ok(self
                    .caches
                    .prefetched
                    .list(exchange.inode(), offset, size as usize, plus)?)
            }
            // The kernel retries only once. Home keeps a file reachable after a guest's lookup, but not after a prefetched one.
            Opcode::Lookup if self.stale_at.is_some_and(|then| self.now < then + RETRY_TIME) => return None,
            // Its prefetched error stands for an empty list.
            Opcode::ListExtended => return None,
            // This is `SEEK_END`, which home may refuse.
            Opcode::GetAttributes
                if request.handle().is_some() && self.inode(exchange.inode()).is_generated() =>
            {
                return None;
            }
            _ => {
                let key = PrefetchKey::of(request, self.open_key(request))?;
                self.caches.prefetched.take(&key)?
            }
        };
        self.count_prefetched();
        self.complete_prefetched(exchange, answer)
    }

    pub(super) fn complete_prefetched(
        &mut self,
        exchange: &mut Exchange<'_, '_>,
        answer: Answer,
    ) -> Option<Step> {
        let unique = exchange.unique();
        let bytes = answer.map_or_else(
            |errno| error_reply(unique, errno),
            |body| data_reply(unique, &[&body]),
        );
        let forwarded = Forwarded {
            is_prefetched: true,
            ..*exchange.forwarded.take()?
        };
        self.caches.note_order(false);
        match HomeReply::parse(unique, bytes).and_then(|reply| self.complete(forwarded, reply, false)) {
            Ok(()) => Some(Step::Taken),
            Err(_) => exchange.fail(Errno::EIO),
        }
    }

    pub(super) fn count_prefetched(&mut self) {
        if let Some(source) = self.caches.prefetched.last_source() {
            self.count(source);
        }
    }
}

/// Validates a FUSE reply that home sent before the kernel asked for it. Returns the reply together with any
/// inode reference or open file that home holds for it. The reference or file must be released if no guest
/// uses the reply.
fn checked(
    question: &PrefetchKey,
    result: Result<&[u8], Errno>,
) -> Result<(Answer, HomeResource), WireError> {
    let malformed = || WireError::Malformed("prefetched reply");
    if question.inode() & RESERVED_BITS != 0 {
        return Err(malformed());
    }

    let (mut answer, mut resource) = (result.map(<[u8]>::to_vec), HomeResource::Nothing);
    let lasts = |valid, mode| valid == FOREVER_SECONDS && !is_special(mode);
    let is_usable = match (question, &mut answer) {
        (PrefetchKey::Name(..) | PrefetchKey::MountName(..), Ok(body)) => {
            let entry = EntryReply::read_from_bytes(body).map_err(|_| malformed())?;
            if entry.inode != 0 {
                resource = HomeResource::Inode(entry.inode);
            }
            let is_lasting = lasts(entry.entry_valid, entry.attributes.mode)
                && (entry.inode == 0 || entry.attributes_valid == FOREVER_SECONDS);
            (is_lasting || matches!(question, PrefetchKey::MountName(..))) && entry.inode & RESERVED_BITS == 0
        }
        (PrefetchKey::MountName(..), Err(errno)) => matches!(*errno, Errno::ENOENT | Errno::EACCES),
        (PrefetchKey::Link(_), Ok(body)) => (1..=LINK_BYTES_MAX).contains(&body.len()),
        (PrefetchKey::Status(_), Ok(body)) => {
            // Home omits trailing zero bytes.
            body.resize(body.len().max(size_of::<StatxReply>()), 0);
            StatxReply::read_from_bytes(body).is_ok_and(|it| lasts(it.valid, it.statx.mode.into()))
        }
        (PrefetchKey::Attributes(_), Ok(body)) => {
            AttributesReply::read_from_bytes(body).is_ok_and(|it| lasts(it.valid, it.attributes.mode))
        }
        (PrefetchKey::Open(key), Ok(body)) => {
            let (open, encoded) = OpenReply::read_from_prefix(body).map_err(|_| malformed())?;
            resource = HomeResource::Open(open.handle, OpenKey::plain(key.inode, key.directory));
            open.open_flags & open_reply_flag::KEEP_CACHE != 0 && (!key.directory || encoded.is_empty())
        }
        (PrefetchKey::Query(_, query), Ok(body)) => {
            body.is_empty() && query.is_cacheable_result(Errno::SUCCESS)
        }
        (PrefetchKey::Query(_, query), Err(errno)) => query.is_cacheable_result(*errno),
        _ => false,
    };
    is_usable.then_some((answer, resource)).ok_or_else(malformed)
}
