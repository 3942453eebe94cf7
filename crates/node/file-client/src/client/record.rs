//! Updates the caches from home's reply to a request for which a guest has waited.

use afield_abi::fuse::{
    ATTRIBUTES_ATIME_STABLE, Attributes, AttributesReply, EntryReply, Opcode, ReplyHeader, StatxReply,
    WriteReply, edit_entries, open_reply_flag,
};
use afield_fuse_device::OWN_DEVICES;
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::kernel_cache::{Contents, Invalidation};
use afield_link::areas::is_metadata;
use afield_link::deferred::ASSIGNED;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{ENTRIES_WATCHED, HELD, PostOpAttributes, WRITABLE};
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use super::{Client, HomeReply, is_reading, proc_sizes};
use crate::caches::effects::ReplyEffect;
use crate::inodes::answers::{BYTECODE_CACHE, InodeQuery};
use crate::inodes::holding::HoldingEvent;
use crate::inodes::status::birth_in;
use crate::inodes::{Cause, InodeEvent};
use crate::request::open_in;
use crate::table::Forwarded;

/// Maximum number of directory entries recorded while mount points are resolved. No sandbox needs this many.
const MOUNT_ENTRIES_MAX: usize = 1 << 16;

impl Client {
    /// Caches what `reply` tells, and adjusts the cache timeouts in it. Returns the invalidations that must follow it.
    pub(super) fn record(
        &mut self,
        sent: &mut Forwarded,
        reply: &mut HomeReply,
        passing: bool,
    ) -> Vec<Invalidation> {
        let (inode, now) = (sent.inode, self.now);
        let written = sent
            .written
            .take()
            .filter(|_| !passing && self.caches.is_fresh(inode, sent.sent_at));
        let (sent, names) = (&*sent, std::mem::take(&mut reply.after.names));
        let is_fresh =
            |after: &&PostOpAttributes| !passing && self.caches.is_fresh(after.inode, sent.sent_at);
        let fresh: Vec<&PostOpAttributes> = reply.after.inodes.iter().filter(is_fresh).collect();
        let after = (&reply.after.inodes[..], &fresh[..]);
        let given = reply.after.inodes.iter().find(|after| after.flags & HELD != 0);
        // The kernel locks a directory for a change to its names, but not for an `open`.
        let is_disturbed =
            |given: &PostOpAttributes| self.table.in_flight().any(|other| other.may_disturb(given.inode));
        let may_hold = match sent.opcode {
            Opcode::Open => !given.is_some_and(is_disturbed),
            _ => !sent.touched.names().iter().any(|(_, name)| is_metadata(name)),
        };
        let creator = sent.creator.map(|mut creator| {
            creator.job = if may_hold { creator.job } else { Pid::NONE };
            creator
        });
        let name = sent.touched.names().first().map_or(&[][..], |(_, name)| name);
        self.caches.replied(
            (sent.opcode, inode, creator),
            name,
            after,
            names,
            (sent.sent_at, now),
        );
        let origin = self.caches.origin(inode);
        self.spares
            .received_first(origin, &reply.after.spares, (sent.sent_at, now));
        if !passing && sent.opcode == Opcode::Release && inode & ASSIGNED != 0 {
            self.resume_prefetch(inode, sent.sent_at);
        }

        if !passing {
            self.record_refusal(sent, reply.error);
        }
        self.touch(&sent.touched);
        if is_reading(sent.opcode) && !sent.is_prefetched {
            self.caches.read(inode);
        }
        let body = &mut reply.bytes[size_of::<ReplyHeader>()..];
        let count = WriteReply::read_from_prefix(body).map_or(0, |(it, _)| it.size as usize);
        match (sent.opcode, written) {
            (Opcode::Write, Some((offset, data))) if reply.error == 0 && count == data.len() => {
                self.caches.written.write(inode, offset, &data);
            }
            // The write may have been short.
            (Opcode::Write, _) => self.invalidate(inode, Cause::Failed),
            (Opcode::SetAttributes, _) if reply.error != 0 => self.invalidate(inode, Cause::Failed),
            _ => {}
        }

        let mut invalidations = Vec::new();
        if let ReplyEffect::Answer(query, asked) = &sent.effect {
            let is_vouched = |after: &&PostOpAttributes| after.inode == inode && after.flags & WRITABLE != 0;
            let lasts = !query.checks_write_access() || reply.error == 0 && fresh.iter().any(is_vouched);
            // Home sends no invalidation for a concurrent change by a guest.
            let is_current = !passing && *asked == self.caches.inodes.generation();
            if lasts && is_current && self.caches.kernel_cache.is_watched(inode) {
                // An empty list has no body, or one with the size 0.
                let is_empty = body.iter().all(|byte| *byte == 0);
                let errno = match (sent.opcode, reply.error) {
                    (Opcode::ListExtended, 0) if is_empty => Errno::ENODATA,
                    (_, error) => Errno::from_raw(error.saturating_neg()),
                };
                self.apply(inode, InodeEvent::Answered(query.clone(), errno));
            }
            return invalidations;
        }
        if reply.error != 0 {
            return invalidations;
        }

        let (connection, is_doubtful) = (connection_of(reply.unique), passing || sent.is_contested);
        if matches!(sent.opcode, Opcode::ReadDirectory | Opcode::ReadDirectoryPlus) && !is_doubtful {
            let event = HoldingEvent::Listed(body, sent.opcode == Opcode::ReadDirectoryPlus);
            self.caches.update_holding(inode, event);
        }
        let caches = &mut self.caches;
        let is_watched = fresh
            .iter()
            .any(|it| it.inode == inode && it.flags & ENTRIES_WATCHED != 0);
        match &sent.effect {
            ReplyEffect::Entry(name) => {
                _ = self.record_entry(sent, name.as_deref(), body, (connection, is_doubtful))
            }
            ReplyEffect::Removed(name) => {
                caches.kernel_cache.removed(inode, name);
                caches.update_holding(inode, HoldingEvent::Removed(name));
                sent.touched.targets().for_each(|it| caches.end_holding(it));
                if is_watched {
                    caches.cache_negative_entry(inode, name.clone());
                }
            }
            ReplyEffect::Moved {
                old,
                to,
                new,
                exchanged,
            } => {
                sent.touched.targets().for_each(|it| caches.end_holding(it));
                let unrecorded = caches.kernel_cache.moved((inode, old), (*to, new), *exchanged);
                caches.join([inode, *to]);
                invalidations.extend(unrecorded.into_iter().filter(|_| passing));
                if is_watched && !exchanged && (inode, old) != (*to, new) {
                    caches.cache_negative_entry(inode, old.clone());
                    caches.update_holding(inode, HoldingEvent::Removed(old));
                }
            }
            ReplyEffect::Link if caches.kernel_cache.is_watched(inode) => {
                self.apply(inode, InodeEvent::Target(body));
            }
            ReplyEffect::Listing => {
                self.hide_replacements(inode, body);
                edit_entries(body, |entry, name| {
                    let (place, times) = ((inode, Some(name), connection), (sent.sent_at, now));
                    self.caches.learn_entry(place, entry, (true, is_doubtful), times);
                    proc_sizes::expire(entry);
                });
            }
            ReplyEffect::Attributes => _ = self.record_attributes(sent, body, passing),
            ReplyEffect::Statx => _ = self.record_status(sent, body, passing),
            &ReplyEffect::Opened(contents) => caches.kernel_cache.opened(inode, contents),
            ReplyEffect::Permissions { sets_owner } => {
                if let (true, Ok((AttributesReply { attributes, .. }, _))) =
                    (*sets_owner, AttributesReply::read_from_prefix(body))
                {
                    caches.accepted_owners.insert((attributes.uid, attributes.gid));
                }
                caches.kernel_cache.drop_names(inode, &mut invalidations);
                self.drop_handles(inode);
            }
            ReplyEffect::Nothing | ReplyEffect::Link | ReplyEffect::Answer(..) => {}
        }

        if let (Opcode::SetAttributes, Ok((reply, _))) = (sent.opcode, AttributesReply::mut_from_prefix(body))
        {
            // Linux applies this reply even after a later invalidation. It gets the attributes from the node instead.
            (reply.valid, reply.valid_nanoseconds) = (0, 0);
        }
        self.keep_written(sent, body, &fresh);
        for after in fresh {
            self.caches.cache_post_op(after, (sent.sent_at, now));
        }
        invalidations
    }

    /// Caches that a directory has refused Python's cache of bytecode.
    fn record_refusal(&mut self, sent: &Forwarded, error: i32) {
        if sent.opcode == Opcode::MakeDirectory
            && error == -libc::EACCES
            && sent.is_like_service
            && sent.effect.is_entry(BYTECODE_CACHE)
            && self.caches.is_fresh(sent.inode, sent.sent_at)
            && self.caches.kernel_cache.is_watched(sent.inode)
        {
            self.apply(
                sent.inode,
                InodeEvent::Answered(InodeQuery::BytecodeCache, Errno::EACCES),
            );
        }
    }

    /// Begins to keep the data that guests write to a file that home has opened, if its reply allows that.
    fn keep_written(&mut self, sent: &Forwarded, body: &mut [u8], fresh: &[&PostOpAttributes]) -> Option<()> {
        let (created, open) = open_in(sent.opcode, body).filter(|_| sent.opcode != Opcode::OpenDirectory)?;
        let inode = created.map_or(sent.inode, |entry| entry.inode);
        if open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.caches.written.forget(inode);
            return None;
        }

        // Only a local file system has write-behind, and reports every change.
        let is_empty = fresh.iter().find(|after| after.inode == inode)?.attributes.size == 0;
        (is_empty || self.write_behind.has_lease(open.handle))
            .then(|| self.caches.written.begin(inode, is_empty))
    }

    /// Caches the attributes in the `body` of a reply. They must not contradict a prediction that the caller's job has seen.
    fn record_attributes(&mut self, sent: &Forwarded, body: &mut [u8], passing: bool) -> Option<()> {
        let (reply, _) = AttributesReply::mut_from_prefix(body).ok()?;
        let (inode, attributes, is_stat) = (
            sent.inode,
            &mut reply.attributes,
            sent.opcode == Opcode::GetAttributes,
        );
        let is_read = self.caches.is_read(inode, attributes, sent.sent_at);
        if !passing {
            let lasting = is_stat && reply.valid > 0;
            self.caches
                .learn(inode, attributes, lasting, (sent.sent_at, self.now));
            self.caches.kernel_cache.set_watched(inode, reply.valid > 0);
        }

        attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
        let shown = self.inode(inode).shown().filter(|_| is_stat);
        shown.inspect(|shown| shown.uphold(sent.job(), attributes));
        let is_overtaken = self.is_overtaken(sent, attributes.mode);
        if passing || is_read || is_overtaken || shown.is_some() || proc_sizes::applies(attributes) {
            (reply.valid, reply.valid_nanoseconds) = (0, 0);
        }
        Some(())
    }

    /// Like [`record_attributes`](Self::record_attributes) for `STATX`, of which only the birth time is cached.
    fn record_status(&mut self, sent: &Forwarded, body: &mut [u8], passing: bool) -> Option<()> {
        let (reply, _) = StatxReply::mut_from_prefix(body).ok()?;
        let (inode, status) = (sent.inode, &mut reply.statx);
        if !passing {
            self.caches.learn_birth(inode, birth_in(status));
            self.caches.kernel_cache.set_watched(inode, reply.valid > 0);
        }

        let shown = self.inode(inode).shown();
        if let Some(shown) = shown.filter(|it| it.job == sent.job() && it.describes(status)) {
            (status.size, status.ctime) = (shown.status.size, shown.status.ctime);
        }
        if passing
            || self.is_overtaken(sent, status.mode.into())
            || shown.is_some()
            || proc_sizes::matches(status.mode.into(), status.block_size, status.blocks)
        {
            (reply.valid, reply.valid_nanoseconds) = (0, 0);
        }
        Some(())
    }

    /// Returns whether a guest's change to a directory has overlapped with the request for its attributes. The kernel would cache
    /// the old ones if it applied their reply last.
    fn is_overtaken(&self, sent: &Forwarded, mode: u32) -> bool {
        let changes = |other: &Forwarded| other.touched.inodes().any(|it| it == sent.inode);
        mode & libc::S_IFMT == libc::S_IFDIR
            && (!self.caches.is_fresh(sent.inode, sent.sent_at) || self.table.in_flight().any(changes))
    }

    fn record_entry(
        &mut self,
        sent: &Forwarded,
        name: Option<&[u8]>,
        body: &mut [u8],
        (connection, is_doubtful): (usize, bool),
    ) -> Option<()> {
        let (caches, directory, is_lookup) = (&mut self.caches, sent.inode, sent.opcode == Opcode::Lookup);
        let (entry, rest) = EntryReply::mut_from_prefix(body).ok()?;

        if let Some(name) = name.filter(|_| is_lookup && sent.is_mounter) {
            caches.kernel_cache.anchor(directory, name);
            caches.mount_paths.learn(directory, name, entry);
            if self.mount_entries.len() < MOUNT_ENTRIES_MAX {
                self.mount_entries.insert(entry.inode, (directory, name.into()));
            }
        }

        let (place, times) = ((directory, name, connection), (sent.sent_at, self.now));
        caches.learn_entry(place, entry, (is_lookup, is_doubtful), times);
        if let Some(name) = name
            && sent.is_building
            && is_own_device(name, entry)
            && caches.kernel_cache.cache_entry(directory, name, entry.inode)
        {
            // The sandbox's own device stays mounted on this entry until home invalidates the
            // name.
            entry.entry_valid = FOREVER_SECONDS;
        }

        if let Some(name) = name.filter(|_| is_lookup && !is_doubtful) {
            let is_anchored = || caches.kernel_cache.is_anchored(directory, name);
            let is_fixed = caches.fixed_entries.learn((directory, name), entry, is_anchored);
            if is_fixed && sent.is_building {
                // The kernel caches the entry briefly, so a change to home's mounts must expire it.
                let _is_recorded = caches.kernel_cache.cache_entry(directory, name, entry.inode);
            }
        }
        if sent.is_building {
            cache_briefly(entry);
        }
        proc_sizes::expire(entry);

        if !rest.is_empty() {
            caches.kernel_cache.opened(entry.inode, Contents::Pages);
        }
        Some(())
    }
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
