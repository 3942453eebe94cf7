//! Answers the lookups with which the sandbox's init makes its mounts.
//!
//! Home prefetches them, and they are held and invalidated like other prefetched replies. Each is used any number of times, because
//! init looks a name up again if the kernel may not cache it, and on the connection of the file system that is mounted there. Home
//! cannot report every change to some of them, so no guest gets one, and they are dropped once the mounts are made.

use afield_abi::fuse::{EntryReply, Opcode};
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;
use zerocopy::FromBytes;

use super::stages::{Exchange, Step};
use super::{Awaited, Client, Event, HomeReply};
use crate::caches::effects::ReplyEffect;
use crate::caches::prefetch::{HomeResource, PrefetchKey};
use crate::table::Forwarded;

impl Client {
    pub(super) fn look_up_for_mount(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        if !exchange.context.is_mounter || self.gate.is_behind() {
            return None;
        }

        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let (mut answer, resource) = self.caches.prefetched.use_for_mount(directory, name)?;
        if let HomeResource::Taken(inode) = resource
            && !self.caches.kernel_cache.is_referenced(inode)
        {
            return None;
        }
        self.count(Shortcut::Mounts);

        if let Ok(body) = &mut answer
            && let Ok(entry) = EntryReply::mut_from_bytes(body)
        {
            let note = exchange.context.note.take();
            // The client's user wants to see each lookup of such a name.
            if note.is_some() {
                (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
            }
            let lookup = Awaited {
                opcode: Opcode::Lookup,
                inode: directory,
                thread: exchange.request.header.pid,
                is_mounter: true,
                is_behind: false,
                note,
            };
            self.events.push(Event::FoundForMount(lookup, *entry));
        }

        let step = self.complete_prefetched(exchange, answer);
        if let (HomeResource::Taken(inode), Some(Step::Taken)) = (resource, &step) {
            self.caches.kernel_cache.recount_as_own(inode);
        }
        step
    }

    /// Keeps home's reply to a lookup for the first mounts if it was not prefetched. Call before the reply is completed.
    pub(super) fn keep_for_mounts(&mut self, request: &Forwarded, reply: &mut HomeReply) {
        let (Opcode::Lookup, ReplyEffect::Entry(Some(name))) = (request.opcode, &request.effect) else {
            return;
        };
        if !request.is_building || self.has_mounted || request.is_contested || !self.uses(Shortcut::Mounts) {
            return;
        }

        let (answer, resource) = match (reply.error, EntryReply::read_from_bytes(reply.body())) {
            (0, Ok(entry)) if entry.inode == 0 => (Ok(reply.body().to_vec()), HomeResource::Nothing),
            (0, Ok(entry)) => (Ok(reply.body().to_vec()), HomeResource::Taken(entry.inode)),
            (error, _) if error == -libc::ENOENT => (Err(Errno::ENOENT), HomeResource::Nothing),
            _ => return,
        };
        let key = PrefetchKey::MountName(request.inode, name.clone());
        let unused = self.caches.prefetched.hold(key, answer, resource);
        self.release(unused);
    }

    /// Drops the replies that were held for mounts, once those are made.
    pub fn handle_mounted(&mut self) {
        self.has_mounted = true;
        let unused = self.caches.prefetched.drop_mount_names();
        self.release(unused);
    }
}
