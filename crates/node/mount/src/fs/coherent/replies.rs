//! Updates the node's file caches when home answers a FUSE request or reports that files have changed.

use std::sync::{Arc, MutexGuard};

use afield_abi::fuse::{
    ATTRIBUTES_ATIME_STABLE, Attributes, AttributesReply, EntryReply, Opcode, OpenReply, ReplyHeader,
    RequestHeader, StatxReply, WriteRequest, open_reply_flag, write_flag,
};
use afield_link::deferred::ASSIGNED;
use afield_link::invalidation::{self, Change, FOREVER_SECONDS, FreshAttributes};
use afield_link::post_op::{ENTRIES_WATCHED, PostOpAttributes, WRITABLE};
use afield_link::stream::LinkError;
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use super::effects::{ReplyEffect, note_entry, note_listing};
use super::kernel_cache::{Contents, Invalidation};
use super::opens::{HandleToClose, OpenKey};
use super::state::{InFlightRequest, LINKS_BYTES_MAX, State};
use super::touched::Modifications;
use super::{Coherence, Delivery, OWN_REQUEST, is_reading, prefetched_replies};
use crate::fs::connections::connection_of;
use crate::fs::{OWN_DEVICES, Outcome, Request, error_reply, lock};
use crate::session::Shared;

impl Coherence {
    /// Updates the FUSE server's caches from a message in which home lists changed files. Returns the
    /// invalidations that must still be applied to the node's kernel.
    ///
    /// # Errors
    /// Fails if the payload is malformed.
    pub fn changed(&self, shared: &Shared, payload: &[u8]) -> Result<Vec<Invalidation>, LinkError> {
        let invalidation::Invalidations {
            changes,
            fresh_attributes: mut now,
            process_info_stale: facts,
        } = invalidation::decode(payload)?;
        if facts {
            shared.facts.invalidate_all();
        }

        let mut notices = Vec::new();
        let mut closings = Vec::new();
        let mut back = Vec::new();
        for FreshAttributes { attributes, .. } in &mut now {
            attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
            if let Some(owners) = shared.files.home.owners() {
                owners.hide_in(attributes);
            }
        }

        {
            let state = &mut *lock(&self.state);
            for change in changes {
                back.extend(state.prefetched.changed(&change));
                shared.files.special.changed(&change);
                state.creations.changed(&change, &state.kernel_cache);
                state.fixed_entries.changed(&change);
                match (change, &shared.files.contents) {
                    (Change::Everything, Some(contents)) => contents.all_changed(),
                    (Change::Contents { inode }, Some(contents)) => contents.changed(inode),
                    _ => {}
                }
                closings.extend(state.invalidate(change));
                state.kernel_cache.changed(change, &mut notices);
            }
            let (before, after) = state.kernel_cache.revalidations(now);
            if self.revalidation.is_possible() {
                notices.splice(..0, before);
                notices.extend(after);
            }
        }

        self.close_later(shared, closings);
        prefetched_replies::release_later(shared, back);
        Ok(notices)
    }

    /// Applies a guest's asynchronous write to the node's cached file attributes and contents. The guest
    /// continues before home replies, so the caches must reflect the write at once.
    pub fn sent_behind(&self, request: &Request<'_>) {
        let mut state = lock(&self.state);
        let inode = request.header.inode;
        let touched = Modifications::by(request, &ReplyEffect::Nothing, &state.kernel_cache);
        let back = state.touch(&touched);
        debug_assert!(
            back.is_empty(),
            "files that guests write to have no prefetched replies"
        );
        match plainly_written(request) {
            Some((offset, data)) => state.new_files.write(inode, offset, data),
            None => state.new_files.forget(inode),
        }
    }

    /// Updates the caches from home's FUSE reply, and rewrites the reply for the kernel. `after` holds the
    /// affected inodes' attributes after the operation.
    ///
    /// `passing` is true if the reply is delivered before an earlier cache invalidation has finished. The
    /// reply is then made uncacheable.
    pub fn replied(
        &self,
        shared: &Arc<Shared>,
        unique: u64,
        reply: &mut [u8],
        after: &[PostOpAttributes],
        passing: bool,
    ) -> Delivery {
        let mut state = lock(&self.state);
        state.note_order(passing);
        let Some(sent) = state.sent.remove(&unique) else {
            state.confirm_deferred(&shared.files, unique, after, passing);
            return match unique & OWN_REQUEST {
                0 => Delivery::Deliver(Pid::NONE),
                _ => Delivery::Drop,
            };
        };

        let fresh: Vec<&PostOpAttributes> = after
            .iter()
            .filter(|after| !passing && state.is_fresh(after.inode, sent.changes))
            .collect();
        state.creations.replied(unique, &sent, after, &fresh);
        if !passing && sent.opcode == Opcode::Release && sent.inode & ASSIGNED != 0 {
            state.resume_prefetch(&shared.files, sent.inode, sent.changes);
        }
        let back = state.touch(&sent.touched);
        prefetched_replies::release_later(shared, back);
        if is_reading(sent.opcode) {
            state.read(sent.inode);
        }

        let Ok((header, body)) = ReplyHeader::mut_from_prefix(reply) else {
            return Delivery::Deliver(sent.inner);
        };
        if sent.opcode == Opcode::Write {
            // The write may have been short.
            state.attributes.forget(sent.inode);
            state.new_files.forget(sent.inode);
        }

        if let ReplyEffect::ExclusiveOpen(handle, key) = sent.effect {
            self.resume_waiting(shared, state, (handle, key), header.error, body);
            return Delivery::Drop;
        }
        if let ReplyEffect::Reopened(key) = sent.effect {
            if let (0, Ok((open, _))) = (header.error, OpenReply::read_from_prefix(body)) {
                let flags = open.open_flags & (open_reply_flag::KEEP_CACHE | open_reply_flag::SINGLE_USE);
                let is_current = !passing
                    && state.is_fresh(key.inode, sent.changes)
                    && state.kernel_cache.is_watched(key.inode);
                let closing = match is_current && flags == open_reply_flag::KEEP_CACHE {
                    true => state.opens.hold_unused(key, open.handle),
                    false => Some((open.handle, key)),
                };
                drop(state);
                self.close_later(shared, closing.into_iter().collect());
            }
            return Delivery::Drop;
        }
        if let ReplyEffect::Closed = sent.effect {
            return Delivery::Drop;
        }
        if let ReplyEffect::Suspended(handle) = sent.effect {
            if header.error != 0 {
                let closing = state.opens.refused(handle, header.error == -libc::EAGAIN);
                drop(state);
                self.close_later(shared, closing.into_iter().collect());
            }
            return Delivery::Drop;
        }

        state.answers.invalidate_for(sent.opcode, sent.inode);
        if let ReplyEffect::Answer(question, asked) = sent.effect {
            let is_vouched = || {
                let mut of_inode = fresh.iter().filter(|after| after.inode == sent.inode);
                header.error == 0 && of_inode.any(|after| after.flags & WRITABLE != 0)
            };
            if !passing
                && state.kernel_cache.is_watched(sent.inode)
                && (!question.checks_write_access() || is_vouched())
            {
                state.answers.learn(
                    sent.inode,
                    question,
                    Errno::from_raw(header.error.saturating_neg()),
                    asked,
                );
            }
            return Delivery::Deliver(sent.inner);
        }

        // No caller waits for the reply to an asynchronous close.
        let is_own = unique & OWN_REQUEST != 0;
        if header.error != 0 {
            return match is_own {
                true => Delivery::Drop,
                false => Delivery::Deliver(sent.inner),
            };
        }

        let (mut notices, mut closings) = (Vec::new(), Vec::new());
        let success = Success {
            sent: &sent,
            fresh: &fresh,
            connection: connection_of(unique),
            passing,
        };
        success.record(shared, &mut state, body);
        if let ReplyEffect::Permissions { .. } = sent.effect {
            closings = state.opens.invalidate(sent.inode);
            state.kernel_cache.drop_names(sent.inode, &mut notices);
        }

        for after in fresh {
            state.cache_post_op(after, sent.changes);
        }
        drop(state);
        self.close_later(shared, closings);
        match notices.is_empty() {
            true if is_own => Delivery::Drop,
            true => Delivery::Deliver(sent.inner),
            false => Delivery::DeliverAndInvalidate(sent.inner, notices),
        }
    }

    /// Resumes the FUSE requests that were waiting for home to open the file `handle`. `error` and `body` are
    /// home's reply to that `OPEN`. If the open failed, the waiting requests fail too.
    fn resume_waiting(
        &self,
        shared: &Arc<Shared>,
        mut state: MutexGuard<'_, State>,
        (handle, key): (u64, OpenKey),
        error: i32,
        body: &[u8],
    ) {
        let waiting = state.waiting.remove(&handle).unwrap_or_default();
        let open = OpenReply::read_from_prefix(body).ok();
        let is_limit_file = error == 0 && open.is_some_and(|(open, _)| open.backing != 0);
        let errno = match open {
            Some((open, _)) if error == 0 => {
                let closing = state.opens.set_own(handle, open.handle, key);
                drop(state);
                self.close_later(shared, closing.into_iter().collect());
                None
            }
            _ => {
                state.opens.fail_async_open(handle);
                drop(state);
                Some(if error < 0 {
                    Errno::from_raw(error.saturating_neg())
                } else {
                    Errno::EIO
                })
            }
        };

        if !is_limit_file {
            shared.files.home.limit_files.revoke(shared, key.inode);
        }

        shared.with_memory(Box::new(move |shared| {
            for (opcode, mut bytes) in waiting {
                let Ok((header, _)) = RequestHeader::read_from_prefix(&bytes) else {
                    continue;
                };
                let request = Request {
                    opcode,
                    header,
                    bytes: &mut bytes,
                };
                let outcome = match errno {
                    Some(errno) => Err(errno),
                    None => shared.files.home.relay(shared, request),
                };
                match outcome {
                    Ok(Outcome::Reply(reply)) => shared.files.reply(&reply),
                    Ok(Outcome::Later | Outcome::Instead(_) | Outcome::Promised { .. }) => {}
                    Err(errno) => {
                        shared.files.take(header.unique);
                        shared.files.reply(&error_reply(header.unique, errno));
                    }
                }
            }
        }));
    }
}

impl State {
    /// Drops what `change` makes stale. Returns the cached handles that home must close.
    fn invalidate(&mut self, change: Change<'_>) -> Vec<HandleToClose> {
        match change {
            Change::Everything => {
                self.answers.forget_all();
                self.attributes.forget_all();
                self.new_files.forget_all();
                self.links.clear();
                self.links_bytes = 0;
                self.opens.invalidate_all()
            }
            Change::Name { directory, .. } => {
                self.attributes.forget(directory);
                self.opens.invalidate(directory)
            }
            Change::Attributes { inode } | Change::Contents { inode } => {
                self.forget_link(inode);
                self.answers.forget(inode);
                self.attributes.forget(inode);
                self.new_files.forget(inode);
                self.opens.invalidate(inode)
            }
        }
    }
}

/// A request that has succeeded at home.
struct Success<'a> {
    sent: &'a InFlightRequest,
    /// The post-operation attributes that no concurrent request has made stale.
    fresh: &'a [&'a PostOpAttributes],
    connection: usize,
    /// The reply overtakes an invalidation, so it must not be cached.
    passing: bool,
}

impl Success<'_> {
    /// Updates the caches from the reply's `body`, and adjusts the cache timeouts in it.
    fn record(&self, shared: &Shared, state: &mut State, body: &mut [u8]) {
        let (sent, fresh, passing) = (self.sent, self.fresh, self.passing);
        let directory = sent.inode;
        let names_hold = |of: u64| {
            let directory = fresh.iter().find(|after| after.inode == of);
            directory.is_some_and(|after| after.flags & ENTRIES_WATCHED != 0)
        };

        match &sent.effect {
            ReplyEffect::Entry(name) => self.record_entry(shared, state, name.as_deref(), body),
            ReplyEffect::Removed(name) => {
                state.kernel_cache.removed(directory, name);
                if names_hold(directory) {
                    state.cache_negative_entry(directory, name.clone());
                }
            }
            ReplyEffect::Moved {
                old,
                to,
                new,
                exchanged,
            } => {
                state.kernel_cache.moved((directory, old), (*to, new), *exchanged);
                if names_hold(directory) && !exchanged && (directory, old) != (*to, new) {
                    state.cache_negative_entry(directory, old.clone());
                }
            }
            ReplyEffect::Link => {
                let target: Box<[u8]> = (*body).into();
                if state.kernel_cache.is_watched(sent.inode)
                    && state.links_bytes + target.len() <= LINKS_BYTES_MAX
                {
                    state.forget_link(sent.inode);
                    state.links_bytes += target.len();
                    state.links.insert(sent.inode, target);
                }
            }
            ReplyEffect::Listing => {
                let place = (directory, self.connection);
                note_listing(state, place, body, (passing, sent.changes));
            }
            ReplyEffect::Attributes if passing => {
                if let Ok((reply, _)) = AttributesReply::mut_from_prefix(body) {
                    (reply.valid, reply.valid_nanoseconds) = (0, 0);
                    reply.attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
                }
            }
            ReplyEffect::Statx if passing => {
                if let Ok((reply, _)) = StatxReply::mut_from_prefix(body) {
                    (reply.valid, reply.valid_nanoseconds) = (0, 0);
                }
            }
            &ReplyEffect::Opened(contents) => {
                state.kernel_cache.opened(sent.inode, contents);
                if contents == Contents::Pages {
                    state.cache_new_file(sent.inode, body, fresh);
                }
            }
            ReplyEffect::Permissions { sets_owner } => {
                if let (Opcode::SetAttributes, Ok((reply, _))) =
                    (sent.opcode, AttributesReply::mut_from_prefix(body))
                {
                    if passing {
                        (reply.valid, reply.valid_nanoseconds) = (0, 0);
                    }
                    if *sets_owner {
                        state.record_owner(&reply.attributes);
                    }
                }
            }
            ReplyEffect::Attributes => {
                if let Ok((reply, _)) = AttributesReply::mut_from_prefix(body) {
                    let lasting = sent.opcode == Opcode::GetAttributes && reply.valid > 0;
                    let is_read = state.is_read(sent.inode, &reply.attributes, sent.changes);
                    state.learn(sent.inode, &mut reply.attributes, lasting, sent.changes);
                    state.kernel_cache.set_watched(sent.inode, reply.valid > 0);
                    if is_read {
                        (reply.valid, reply.valid_nanoseconds) = (0, 0);
                    }
                }
            }
            ReplyEffect::Statx => {
                if let Ok((reply, _)) = StatxReply::read_from_prefix(body) {
                    state.births.learn(sent.inode, &reply);
                    state.kernel_cache.set_watched(sent.inode, reply.valid > 0);
                }
            }
            ReplyEffect::Nothing
            | ReplyEffect::Closed
            | ReplyEffect::Reopened(_)
            | ReplyEffect::Suspended(_)
            | ReplyEffect::Answer(..)
            | ReplyEffect::ExclusiveOpen(..) => {}
        }
    }

    fn record_entry(&self, shared: &Shared, state: &mut State, name: Option<&[u8]>, body: &mut [u8]) {
        let (sent, fresh, passing) = (self.sent, self.fresh, self.passing);
        let directory = sent.inode;
        let Ok((entry, rest)) = EntryReply::mut_from_prefix(body) else {
            return;
        };

        if sent.opcode == Opcode::Lookup
            && shared.files.mount_points.is_mounter(sent.inner)
            && let Some(name) = name
        {
            state.kernel_cache.anchor(directory, name);
            shared.files.mount_points.note(directory, name, entry.inode);
        }

        let lasting = !passing && sent.opcode == Opcode::Lookup && entry.attributes_valid > 0;
        if entry.inode != 0 {
            state.learn(entry.inode, &mut entry.attributes, lasting, sent.changes);
        }
        note_entry(&mut state.kernel_cache, directory, name, entry, passing);
        if let Some(name) = name
            && shared.files.mount_points.is_building()
            && is_own_device(name, entry)
            && state.kernel_cache.cache_entry(directory, name, entry.inode)
        {
            // The sandbox's own device stays mounted on this entry until home invalidates the
            // name.
            entry.entry_valid = FOREVER_SECONDS;
        }

        state.kernel_cache.add_connection(entry.inode, self.connection);
        if let Some(name) = name.filter(|_| !passing && sent.opcode == Opcode::Lookup) {
            let is_anchored = || state.kernel_cache.is_anchored(directory, name);
            let is_fixed = state.fixed_entries.learn((directory, name), entry, is_anchored);
            if is_fixed && shared.files.mount_points.is_building() {
                // The kernel caches the entry briefly, so a change to home's mounts must expire it.
                let _is_recorded = state.kernel_cache.cache_entry(directory, name, entry.inode);
            }
        }
        if shared.files.mount_points.is_building() {
            cache_briefly(entry);
        }

        if !rest.is_empty() {
            state.kernel_cache.opened(entry.inode, Contents::Pages);
            state.cache_new_file(entry.inode, rest, fresh);
        }
    }
}

/// Returns the offset and data of an ordinary FUSE `WRITE`. Returns `None` for appends and page cache
/// writeback, which home may not apply exactly as given.
fn plainly_written<'a>(request: &'a Request<'_>) -> Option<(u64, &'a [u8])> {
    let (write, data) = WriteRequest::ref_from_prefix(request.body()).ok()?;
    let is_plain = write.write_flags & write_flag::CACHE == 0 && write.flags & libc::O_APPEND as u32 == 0;
    (is_plain && data.len() == write.size as usize).then_some((write.offset, data))
}

/// Returns whether an entry is a stateless device, such as `/dev/null`, that the sandbox provides locally.
fn is_own_device(name: &[u8], entry: &EntryReply) -> bool {
    let Attributes { mode, device, .. } = entry.attributes;
    let major = device >> 8 & 0xfff;
    mode & libc::S_IFMT == libc::S_IFCHR && major == 1 && OWN_DEVICES.iter().any(|own| own.as_bytes() == name)
}

/// Lets the kernel cache a FUSE lookup reply for at least one second. This applies even if home marked the
/// reply uncacheable.
///
/// Used only during sandbox setup, which looks up the same names repeatedly. This is safe because mount
/// points do not change, and no guest starts before all mounts exist.
fn cache_briefly(entry: &mut EntryReply) {
    const SECONDS: u64 = 1;
    if entry.inode != 0 {
        entry.entry_valid = entry.entry_valid.max(SECONDS);
        entry.attributes_valid = entry.attributes_valid.max(SECONDS);
    }
}
