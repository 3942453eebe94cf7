//! Tells home when a request was made, and which changes its guest can have known. Home refuses one that comes too late.

use afield_abi::fuse::Opcode;
use afield_link::deferred::Delegation;

use super::Client;

/// The state of home's files on which a guest still relies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerView {
    /// A result of [`Client::view`].
    pub number: u64,
    /// Whether an outage has held the later changes up, rather than a short stall.
    pub is_late: bool,
}

impl Client {
    /// Returns the number of the latest change by another process that the node has seen.
    pub fn view(&self) -> u64 {
        self.view
    }

    /// Returns whether a guest has `inode` open for reading and writing.
    pub fn is_being_updated(&self, inode: u64) -> bool {
        self.write_behind.is_mappable(inode)
    }

    /// Makes the next `open` of `inode` wait for home, and so for the changes that home has made until then.
    pub fn reopen_at_home(&mut self, inode: u64) {
        self.drop_handles(inode);
    }

    /// Surrounds what a request has added to the outbox, behind the `queued` earlier ones, with its time and its `former` view.
    pub(super) fn tell_lateness(&mut self, opcode: Opcode, queued: usize, former: Option<FormerView>) {
        use Opcode::{Allocate, CopyRange, CopyRange64, Open, SetAttributes, Write};
        let may_be_refused = opcode.changes_names()
            || matches!(
                opcode,
                Open | Write | SetAttributes | Allocate | CopyRange | CopyRange64
            );
        if !may_be_refused || self.outbox.len() <= queued {
            return;
        }

        let time = if former.is_some_and(|it| it.is_late) {
            self.clock.forget_report();
            Some(0)
        } else if self.outage.is_away {
            // The last time is late enough, and further ones would fill the link for as long as home sleeps.
            None
        } else {
            self.clock.report(self.now)
        };
        if time.is_none() && former.is_none() {
            return;
        }

        let mut requests = self.outbox.split_off(queued);
        let before = [
            time.map(Delegation::Clock),
            former.map(|it| Delegation::View(it.number)),
        ];
        before.into_iter().flatten().for_each(|it| self.give_back(it));
        self.outbox.append(&mut requests);
        if former.is_some() {
            self.give_back(Delegation::View(self.view));
        }
    }
}
