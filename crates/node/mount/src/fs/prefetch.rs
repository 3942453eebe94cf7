//! Answers FUSE requests with prefetched replies, which home sends before the kernel asks.
//!
//! The node caches at most 16 Ki replies and 16 MiB, for 30 seconds. The replies are processed like ordinary
//! ones, in the order sent.
//!
//! A prefetched reply is discarded if the node has already processed newer replies. It might otherwise report
//! a file as missing that a guest has since created.
//!
//! After a guest writes to a file without waiting for home, prefetched replies about that file may be stale.
//! The node rejects them until the kernel forgets the inode.

use std::sync::Arc;

use afield_abi::fuse::{
    AttributesReply, EntryReply, ForgetOne, Opcode, OpenReply, ReadRequest, StatxReply, open_reply_flag,
};
use afield_link::contents;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::prefetch::{self, Item};
use afield_link::stream::LinkError;
use afield_link::wire::WireError;
use afield_linux::Errno;
use tracing::warn;
use zerocopy::FromBytes;

use super::coherent::listing::Listing;
use super::coherent::opens::OpenKey;
use super::coherent::prefetch::{Answer, HomeResource, PrefetchKey};
use super::contents::Fetch;
use super::{Outcome, RESERVED_BITS, Request, data_reply, dev, error_reply, home};
use crate::session::Shared;

/// Maximum length of a symbolic link's target on Linux.
const LINK_BYTES_MAX: usize = 4096;

/// File data to prefetch: the inode, home's file handle and the chunks to read.
type ContentPrefetch = (u64, u64, Vec<Fetch>);

/// Caches a batch of FUSE replies that home sent before the kernel asked for them. Batches must be passed in
/// the order in which home sent them.
///
/// `late` means that newer replies from home have already been processed. The batch is then discarded,
/// because it may report files as missing that guests have since created.
///
/// # Errors
/// Fails if the payload is malformed.
pub fn receive(shared: &Arc<Shared>, payload: &[u8], late: bool) -> Result<(), LinkError> {
    let mut back = Vec::new();
    let mut wanted: Vec<ContentPrefetch> = Vec::new();

    for item in prefetch::decode(payload)? {
        match item {
            Item::Answer {
                request: question,
                result,
            } => {
                let question = PrefetchKey::from_wire(&question);
                let (answer, brought) = checked(shared, &question, result)?;
                if late {
                    back.push(brought);
                    continue;
                }
                back.extend(shared.files.coherent.cache_prefetched(question, answer, brought));
            }
            Item::Listing { inode, full, entries } => {
                let listing = Listing::parse(entries, full).filter(|_| inode & RESERVED_BITS == 0);
                let listing = listing.ok_or(WireError::Malformed("prefetched listing"))?;
                if late {
                    back.extend(listing.inodes().map(HomeResource::Inode));
                    continue;
                }
                back.extend(shared.files.coherent.cache_prefetched_listing(inode, listing));
            }
            Item::Chunks { .. } if late => {}
            Item::Chunks { inode, first, end } => {
                let Some(contents) = &shared.files.contents else {
                    continue;
                };
                let pieces = u64::from(first)..u64::from(end);
                match shared.files.coherent.prefetched_handle(inode) {
                    Some(handle) => wanted.push((inode, handle, contents.reserve_pieces(inode, pieces))),
                    // Another program has opened the file, and may have needed other parts of it.
                    None => contents.postpone(inode, pieces),
                }
            }
        }
    }

    if !back.is_empty() || !wanted.is_empty() {
        shared.with_memory(Box::new(move |shared| {
            release(shared, back);
            fetch(shared, wanted);
        }));
    }
    Ok(())
}

/// Validates a FUSE reply that home sent before the kernel asked for it. Returns the reply together with any
/// inode reference or open file that home holds for it. The reference or file must be released if no guest
/// uses the reply.
fn checked(
    shared: &Shared,
    question: &PrefetchKey,
    result: Result<&[u8], Errno>,
) -> Result<(Answer, HomeResource), LinkError> {
    let malformed = || LinkError::from(WireError::Malformed("prefetched reply"));
    if question.inode() & RESERVED_BITS != 0 {
        return Err(malformed());
    }

    match (question, result) {
        (PrefetchKey::Name(..), Ok(body)) => {
            let entry = EntryReply::read_from_bytes(body).map_err(|_| malformed())?;
            let lasts = entry.entry_valid == FOREVER_SECONDS
                && (entry.inode == 0 || entry.attributes_valid == FOREVER_SECONDS);
            if !lasts || entry.inode & RESERVED_BITS != 0 || dev::is_special(entry.attributes.mode) {
                return Err(malformed());
            }
            let brought = match entry.inode {
                0 => HomeResource::Nothing,
                inode => HomeResource::Inode(inode),
            };
            Ok((Ok(body.to_vec()), brought))
        }
        (PrefetchKey::Link(_), Ok(body)) if (1..=LINK_BYTES_MAX).contains(&body.len()) => {
            Ok((Ok(body.to_vec()), HomeResource::Nothing))
        }
        (PrefetchKey::Status(_), Ok(body)) => {
            // Home omits trailing zero bytes.
            let mut whole = [0; size_of::<StatxReply>()];
            let start = whole.get_mut(..body.len()).ok_or_else(malformed)?;
            start.copy_from_slice(body);
            let reply = StatxReply::read_from_bytes(&whole).map_err(|_| malformed())?;
            match reply.valid == FOREVER_SECONDS && !dev::is_special(reply.statx.mode.into()) {
                true => Ok((Ok(whole.to_vec()), HomeResource::Nothing)),
                false => Err(malformed()),
            }
        }
        (PrefetchKey::Attributes(_), Ok(body)) => {
            let reply = AttributesReply::read_from_bytes(body).map_err(|_| malformed())?;
            match reply.valid == FOREVER_SECONDS && !dev::is_special(reply.attributes.mode) {
                true => Ok((Ok(body.to_vec()), HomeResource::Nothing)),
                false => Err(malformed()),
            }
        }
        (PrefetchKey::Open { inode, directory, .. }, Ok(body)) => {
            let (inode, directory) = (*inode, *directory);
            let (open, encoded) = OpenReply::read_from_prefix(body).map_err(|_| malformed())?;
            let kept = open_reply_flag::KEEP_CACHE | open_reply_flag::DIRECT_IO;
            if open.open_flags & kept != open_reply_flag::KEEP_CACHE || directory && !encoded.is_empty() {
                return Err(malformed());
            }
            let brought = HomeResource::Open {
                handle: open.handle,
                inode,
                directory,
            };
            let mut body = body[..size_of::<OpenReply>()].to_vec();
            if !encoded.is_empty() {
                register_contents(shared, inode, encoded, &mut body)?;
            }
            Ok((Ok(body), brought))
        }
        (PrefetchKey::Query(_, question), result) => {
            let errno = match result {
                Ok([]) => Errno::SUCCESS,
                Ok(_) => return Err(malformed()),
                Err(errno) => errno,
            };
            match question.is_cacheable_result(errno) {
                true => Ok((result.map(<[u8]>::to_vec), HomeResource::Nothing)),
                false => Err(malformed()),
            }
        }
        _ => Err(malformed()),
    }
}

/// Caches the file data or hashes that came with a prefetched FUSE `OPEN` reply.
///
/// `encoded` holds the data or hashes, together with file metadata. The metadata alone is then appended to
/// the reply's `body`, since the rest is now cached.
fn register_contents(
    shared: &Shared,
    inode: u64,
    encoded: &[u8],
    body: &mut Vec<u8>,
) -> Result<(), LinkError> {
    let Some(contents) = &shared.files.contents else {
        return Err(WireError::Malformed("prefetched reply").into());
    };
    let received = contents::decode(encoded)?;
    let mut reply = data_reply(0, &[body, encoded]);
    contents.opened(inode, &mut reply, true, None)?;
    contents::append(body, &received.without_data());
    Ok(())
}

/// Asks home to release the resources of unused prefetched FUSE replies. Each such reply may pin an inode
/// reference or an open file at home.
///
/// Must not be called by a thread that is delivering messages from home.
pub fn release(shared: &Shared, back: Vec<HomeResource>) {
    let mut forgets = Vec::new();
    let mut closings = Vec::new();
    for brought in back {
        match brought {
            HomeResource::Nothing => {}
            HomeResource::Inode(inode) => forgets.push(ForgetOne { inode, lookups: 1 }),
            HomeResource::Open {
                handle,
                inode,
                directory,
            } => {
                let flags = 0;
                closings.push((
                    handle,
                    OpenKey {
                        inode,
                        flags,
                        directory,
                    },
                ));
            }
        }
    }

    shared.files.coherent.close(shared, closings);
    home::send_forgets(shared, &forgets);
}

/// Asks home to release the inode references and open files in `back`. Home held them for prefetched FUSE
/// replies that went unused. A worker thread sends the request, so this function may be called while handling
/// a message from home.
pub fn release_later(shared: &Shared, back: Vec<HomeResource>) {
    if back.iter().any(|brought| *brought != HomeResource::Nothing) {
        shared.with_memory(Box::new(|shared| release(shared, back)));
    }
}

/// Requests from home those file chunks in `wanted` that are not in the disk cache.
fn fetch(shared: &Shared, wanted: Vec<ContentPrefetch>) {
    let Some(contents) = &shared.files.contents else {
        return;
    };
    for (inode, handle, flights) in wanted {
        let absent = contents.absent(flights);
        super::contents::send_readahead_with(shared, contents, absent, inode, handle);
    }
}

/// Tries to answer a FUSE request from the cache of prefetched replies. A cached reply is processed as if it
/// had just arrived from home. Returns `None` if the cache has no usable reply.
pub fn answer(shared: &Arc<Shared>, request: &Request<'_>) -> Option<Outcome> {
    let files = &shared.files;
    if files.mount_points.is_mounter(request.header.pid) || !files.coherent.may_use_prefetched(request) {
        return None;
    }

    let question = PrefetchKey::of(request, files.coherent.open_key(request));
    let listing = match request.opcode {
        Opcode::ReadDirectory | Opcode::ReadDirectoryPlus => request.record::<ReadRequest>().ok(),
        _ => None,
    };
    if question.is_none() && listing.is_none() {
        return None;
    }

    // Hold the gate to preserve link order: no later frame can invalidate the reply meanwhile.
    let gate = files.coherent.barrier.gate();
    if gate.is_closed() {
        return None;
    }

    let unique = request.header.unique;
    let answer = match (question, listing) {
        (Some(question), _) => files.coherent.take_prefetched(&question)?,
        (None, Some(read)) => {
            let plus = request.opcode == Opcode::ReadDirectoryPlus;
            let (inode, size) = (request.header.inode, read.size as usize);
            Ok(files.coherent.list_prefetched(inode, read.offset, size, plus)?)
        }
        (None, None) => return None,
    };
    let reply = match answer {
        Ok(body) => data_reply(unique, &[&body]),
        Err(errno) => error_reply(unique, errno),
    };

    match files.home_replied(shared, unique, reply, false) {
        // Prefetched replies never cause invalidations.
        Ok(notices) => debug_assert!(notices.is_empty()),
        Err(error) => {
            warn!("a prefetched reply: {error}");
            files.reply(&error_reply(unique, Errno::EIO));
        }
    }
    drop(gate);
    Some(Outcome::Later)
}
