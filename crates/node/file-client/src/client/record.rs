//! Updates the caches from home's reply to a request for which a guest has waited.

use std::time::Instant;

use afield_abi::fuse::{
    ATTRIBUTES_ATIME_STABLE, Attributes, AttributesReply, EntryReply, Opcode, OpenReply, ReplyHeader,
    StatxReply, WriteReply, open_reply_flag,
};
use afield_fuse_device::OWN_DEVICES;
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::kernel_cache::{Contents, Invalidation};
use afield_fuse_device::tables::HashMap;
use afield_link::deferred::{ASSIGNED, is_metadata};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{ENTRIES_WATCHED, HELD, PostOpAttributes, WRITABLE};
use afield_linux::{Errno, Pid};
use zerocopy::FromBytes;

use super::{Client, HomeReply, is_reading};
use crate::caches::Caches;
use crate::caches::effects::{ReplyEffect, note_entry};
use crate::inodes::holding::HoldingEvent;
use crate::inodes::status::birth_in;
use crate::inodes::{Cause, InodeEvent};
use crate::table::Forwarded;

/// Maximum number of directory entries recorded while mount points are resolved. No sandbox needs this many.
const MOUNT_ENTRIES_MAX: usize = 1 << 16;

type MountEntries = HashMap<u64, (u64, Box<[u8]>)>;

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
        self.caches
            .replied((sent.opcode, inode, creator), after, names, (sent.sent_at, now));
        let origin = self.caches.origin(inode);
        self.spares
            .received_first(origin, &reply.after.spares, (sent.sent_at, now));
        if !passing && sent.opcode == Opcode::Release && inode & ASSIGNED != 0 {
            self.resume_prefetch(inode, sent.sent_at);
        }

        self.touch(&sent.touched);
        if is_reading(sent.opcode) && !sent.is_prefetched {
            self.caches.read(inode);
        }
        let count =
            WriteReply::read_from_prefix(&reply.bytes[size_of::<ReplyHeader>()..]).map(|(it, _)| it.size);
        match (sent.opcode, written) {
            (Opcode::Write, Some((offset, data)))
                if count.is_ok_and(|count| count as usize == data.len()) =>
            {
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
                let is_empty = reply.bytes[size_of::<ReplyHeader>()..]
                    .iter()
                    .all(|byte| *byte == 0);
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

        if matches!(sent.opcode, Opcode::ReadDirectory | Opcode::ReadDirectoryPlus)
            && !passing
            && !sent.is_contested
        {
            let body = &reply.bytes[size_of::<ReplyHeader>()..];
            let event = HoldingEvent::Listed(body, sent.opcode == Opcode::ReadDirectoryPlus);
            self.caches.update_holding(inode, event);
        }
        if matches!(sent.effect, ReplyEffect::Listing) {
            self.hide_replacements(inode, &mut reply.bytes[size_of::<ReplyHeader>()..]);
        }
        let success = Success {
            sent,
            fresh: &fresh,
            connection: connection_of(reply.unique),
            passing,
            now,
        };
        success.record(
            &mut self.caches,
            &mut self.mount_entries,
            &mut reply.bytes[size_of::<ReplyHeader>()..],
            &mut invalidations,
        );
        let body = &mut reply.bytes[size_of::<ReplyHeader>()..];
        if let (Opcode::SetAttributes, Ok((reply, _))) = (sent.opcode, AttributesReply::mut_from_prefix(body))
        {
            // Linux applies this reply even after a later invalidation. It gets the attributes from the node instead.
            (reply.valid, reply.valid_nanoseconds) = (0, 0);
        }
        self.keep_written(sent, body, &fresh);
        self.uphold_shown(sent, body);
        super::proc_sizes::expire(sent.opcode, body);
        if let ReplyEffect::Permissions { .. } = sent.effect {
            self.drop_handles(inode);
            self.caches.kernel_cache.drop_names(inode, &mut invalidations);
        }
        for after in fresh {
            self.caches.cache_post_op(after, (sent.sent_at, now));
        }
        invalidations
    }

    /// Begins to keep the data that guests write to a file that home has opened, if its reply allows that.
    fn keep_written(&mut self, sent: &Forwarded, body: &[u8], fresh: &[&PostOpAttributes]) -> Option<()> {
        let (inode, body) = match sent.opcode {
            Opcode::Open => (sent.inode, body),
            Opcode::Create | Opcode::TemporaryFile => EntryReply::read_from_prefix(body)
                .map(|(entry, rest)| (entry.inode, rest))
                .ok()?,
            _ => return None,
        };
        let (open, _) = OpenReply::read_from_prefix(body).ok()?;
        if open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.caches.written.forget(inode);
            return None;
        }

        // Only a local file system has write-behind, and reports every change.
        let is_empty = fresh.iter().find(|after| after.inode == inode)?.attributes.size == 0;
        (is_empty || self.write_behind.has_lease(open.handle))
            .then(|| self.caches.written.begin(inode, is_empty))
    }
}

/// A request that has succeeded at home.
struct Success<'a> {
    sent: &'a Forwarded,
    /// The post-operation attributes that no concurrent request has made stale.
    fresh: &'a [&'a PostOpAttributes],
    connection: usize,
    /// The reply overtakes an invalidation, so it must not be cached.
    passing: bool,
    now: Instant,
}

impl Success<'_> {
    /// Updates the caches from the reply's `body`, and adjusts the cache timeouts in it.
    fn record(
        &self,
        caches: &mut Caches,
        mount_entries: &mut MountEntries,
        body: &mut [u8],
        invalidations: &mut Vec<Invalidation>,
    ) {
        let (sent, fresh, passing) = (self.sent, self.fresh, self.passing);
        let directory = sent.inode;
        let names_hold = |of: u64| {
            let directory = fresh.iter().find(|after| after.inode == of);
            directory.is_some_and(|after| after.flags & ENTRIES_WATCHED != 0)
        };

        match &sent.effect {
            ReplyEffect::Entry(name) => self.record_entry(caches, mount_entries, name.as_deref(), body),
            ReplyEffect::Removed(name) => {
                caches.kernel_cache.removed(directory, name);
                caches.update_holding(directory, HoldingEvent::Removed(name));
                sent.touched.targets().for_each(|inode| caches.end_holding(inode));
                if names_hold(directory) {
                    caches.cache_negative_entry(directory, name.clone());
                }
            }
            ReplyEffect::Moved {
                old,
                to,
                new,
                exchanged,
            } => {
                sent.touched.targets().for_each(|inode| caches.end_holding(inode));
                let unrecorded = caches
                    .kernel_cache
                    .moved((directory, old), (*to, new), *exchanged);
                caches.join([directory, *to]);
                invalidations.extend(unrecorded.into_iter().filter(|_| passing));
                if names_hold(directory) && !exchanged && (directory, old) != (*to, new) {
                    caches.cache_negative_entry(directory, old.clone());
                    caches.update_holding(directory, HoldingEvent::Removed(old));
                }
            }
            ReplyEffect::Link if caches.kernel_cache.is_watched(sent.inode) => {
                caches.inodes.apply(sent.inode, InodeEvent::Target(body));
            }
            ReplyEffect::Listing => {
                let place = (directory, self.connection);
                caches.learn_listing(
                    place,
                    body,
                    passing || sent.is_contested,
                    (sent.sent_at, self.now),
                );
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
                caches.kernel_cache.opened(sent.inode, contents);
            }
            ReplyEffect::Permissions { sets_owner } => {
                if let (true, Ok((reply, _))) = (*sets_owner, AttributesReply::read_from_prefix(body)) {
                    caches
                        .accepted_owners
                        .insert((reply.attributes.uid, reply.attributes.gid));
                }
            }
            ReplyEffect::Attributes => {
                if let Ok((reply, _)) = AttributesReply::mut_from_prefix(body) {
                    let lasting = sent.opcode == Opcode::GetAttributes && reply.valid > 0;
                    let is_read = caches.is_read(sent.inode, &reply.attributes, sent.sent_at);
                    caches.learn(
                        sent.inode,
                        &mut reply.attributes,
                        lasting,
                        (sent.sent_at, self.now),
                    );
                    caches.kernel_cache.set_watched(sent.inode, reply.valid > 0);
                    if is_read {
                        (reply.valid, reply.valid_nanoseconds) = (0, 0);
                    }
                }
            }
            ReplyEffect::Statx => {
                if let Ok((reply, _)) = StatxReply::read_from_prefix(body) {
                    caches.learn_birth(sent.inode, birth_in(&reply.statx));
                    caches.kernel_cache.set_watched(sent.inode, reply.valid > 0);
                }
            }
            ReplyEffect::Nothing | ReplyEffect::Link | ReplyEffect::Answer(..) => {}
        }
    }

    fn record_entry(
        &self,
        caches: &mut Caches,
        mount_entries: &mut MountEntries,
        name: Option<&[u8]>,
        body: &mut [u8],
    ) {
        let (sent, passing) = (self.sent, self.passing || self.sent.is_contested);
        let directory = sent.inode;
        let Ok((entry, rest)) = EntryReply::mut_from_prefix(body) else {
            return;
        };

        if sent.opcode == Opcode::Lookup
            && sent.is_mounter
            && let Some(name) = name
        {
            caches.kernel_cache.anchor(directory, name);
            caches.mount_paths.learn(directory, name, entry);
            if mount_entries.len() < MOUNT_ENTRIES_MAX {
                mount_entries.insert(entry.inode, (directory, name.into()));
            }
        }

        let lasting = !passing && sent.opcode == Opcode::Lookup && entry.attributes_valid > 0;
        if entry.inode != 0 {
            caches.learn(
                entry.inode,
                &mut entry.attributes,
                lasting,
                (sent.sent_at, self.now),
            );
        }
        note_entry(&mut caches.kernel_cache, directory, name, entry, passing);
        if let Some(name) = name
            && sent.is_building
            && is_own_device(name, entry)
            && caches.kernel_cache.cache_entry(directory, name, entry.inode)
        {
            // The sandbox's own device stays mounted on this entry until home invalidates the
            // name.
            entry.entry_valid = FOREVER_SECONDS;
        }

        caches.kernel_cache.add_connection(entry.inode, self.connection);
        if let Some(name) = name.filter(|_| !passing && sent.opcode == Opcode::Lookup) {
            let is_anchored = || caches.kernel_cache.is_anchored(directory, name);
            let is_fixed = caches.fixed_entries.learn((directory, name), entry, is_anchored);
            if is_fixed && sent.is_building {
                // The kernel caches the entry briefly, so a change to home's mounts must expire it.
                let _is_recorded = caches.kernel_cache.cache_entry(directory, name, entry.inode);
            }
        }
        caches.expire_if_stale(entry, sent.sent_at);
        if sent.is_building {
            cache_briefly(entry);
        }

        if !rest.is_empty() {
            caches.kernel_cache.opened(entry.inode, Contents::Pages);
        }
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
