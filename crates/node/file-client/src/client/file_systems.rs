//! The stages for `statfs`, and the events that outdate [its figures](crate::free_space).

use afield_abi::fuse::{FileSystemReply, Opcode, ReleaseRequest, RequestHeader, release_flag};
use afield_link::deferred::{Delegation, DelegationRecord};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use zerocopy::{FromBytes, IntoBytes};

use super::stages::{Exchange, Step};
use super::{Client, Event, Treatment};
use crate::free_space::FreeSpace;
use crate::request::data_reply;

/// Takes the values that FUSE cannot pass on out of `figures`.
pub(super) fn treatment_of(thread: Pid, figures: &mut FileSystemReply) -> Treatment {
    Treatment::FileSystem {
        thread,
        kind: std::mem::take(&mut figures.kind),
        flags: std::mem::take(&mut figures.mount_flags),
    }
}

impl Client {
    pub(super) fn describe_file_system(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.check_free_space();
        let figures = self.free_space.get(exchange.inode(), self.now)?;
        self.count(Shortcut::FreeSpace);
        Some(self.answer_figures(exchange, figures))
    }

    pub(super) fn answer_figures(
        &mut self,
        exchange: &Exchange<'_, '_>,
        mut figures: FileSystemReply,
    ) -> Step {
        let treatment = treatment_of(exchange.request.header.pid, &mut figures);
        let bytes = data_reply(exchange.unique(), &[figures.as_bytes()]);
        self.events.push(Event::Reply { bytes, treatment });
        Step::Taken
    }

    /// Notes a request that goes home, and whose reply may have figures.
    pub(super) fn expect_free_space(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.free_space = FreeSpace::Requested {
            unique: exchange.unique(),
            since: self.now,
        };
        None
    }

    /// Forgets the figures if a request in the outbox may change them.
    pub(super) fn check_free_space(&mut self) {
        if self.free_space.is_tracked() && !self.outbox.iter().all(|request| self.keeps_free_space(request)) {
            self.free_space.forget();
        }
    }

    fn keeps_free_space(&self, request: &[u8]) -> bool {
        let Ok((header, body)) = RequestHeader::read_from_prefix(request) else {
            return false;
        };
        match Opcode::from_wire(header.opcode) {
            Some(Opcode::SetLock | Opcode::SetLockWait) => true,
            Some(Opcode::NotifyReply) => DelegationRecord::read_from_prefix(body).is_ok_and(|(record, _)| {
                matches!(
                    Delegation::from_wire(record),
                    Some(Delegation::Locks(_) | Delegation::Clock(_))
                )
            }),
            // A close can free a removed file, or blocks that were allocated in advance.
            Some(Opcode::Release) => {
                let stays_open = ReleaseRequest::read_from_prefix(body)
                    .is_ok_and(|(release, _)| release.release_flags & release_flag::KEEP != 0);
                let file = self.known(header.inode);
                stays_open || file.is_some_and(|file| file.links > 0 && (file.size, file.blocks) == (0, 0))
            }
            _ => self.free_space.awaits(header.unique),
        }
    }

    /// Forgets the figures if a guest may learn of a later change from `frame`. Even a frame that precedes them may be newer,
    /// since home executes requests concurrently.
    pub(super) fn outdate_free_space(&mut self, frame: &Frame) {
        let unique = frame.id & !FILE_ID;
        let is_release = || (self.table.forwarded(unique)).is_some_and(|it| it.opcode == Opcode::Release);
        let is_harmless = || is_release() || self.table.asks_for_lease(unique);
        if frame.kind != Kind::FileReply || !self.free_space.awaits(unique) && !is_harmless() {
            self.free_space.forget();
        }
    }
}
