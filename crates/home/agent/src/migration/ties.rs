//! Keeps directories, signalfds and `epoll` instances shared among processes that move together.
//!
//! The first holder, which is the eldest, recreates the object. The others borrow it from that process.
//!
//! # Differences from Linux
//!
//! A shared `epoll` instance cannot leave home in this way. On other routes it must be close-on-exec, and
//! watch only files that the eldest holder has open, and no signalfd. On a node, the other holders get
//! `ENOENT` if they change an earlier registration.

use std::collections::HashSet;

use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::{Inherited, presentable};
use afield_linux::Pid;

/// The descriptors from which later members of a group can borrow.
#[derive(Default)]
pub(super) struct Lenders(HashSet<(Pid, u32)>);

impl Lenders {
    /// Resolves the ties of the next member in `order`. Fails if the move would separate an object's holders.
    pub(super) fn resolve(&mut self, guest: &mut MovedGuest, order: &[Pid]) -> Result<(), Refusal> {
        let own = guest.spawn.pid;
        let earlier = order.split(|pid| *pid == own).next().unwrap_or_default();

        for tie in std::mem::take(&mut guest.ties) {
            let all_move = !tie.holders.is_empty() && tie.holders.iter().all(|(pid, _)| order.contains(pid));
            let is_first = !tie.holders.iter().any(|(pid, _)| earlier.contains(pid));
            let lender = tie.holders.iter().find(|holder| self.0.contains(holder));
            let open = guest
                .spawn
                .descriptors
                .iter_mut()
                .find(|open| open.number == tie.number);

            match (open, lender) {
                (Some(open), _) if matches!(open.object, Inherited::Duplicate { .. }) => {}
                (Some(open), Some(&(pid, number))) if all_move => {
                    open.object = Inherited::Borrowed { pid, number }
                }
                (Some(open), None)
                    if all_move && is_first && tie.is_whole && open.object != Inherited::Proc =>
                {
                    self.0.insert((own, tie.number));
                }
                _ => {
                    return Err(Refusal {
                        why: presentable(&tie.refusal.why),
                        ..tie.refusal
                    });
                }
            }
        }
        Ok(())
    }
}
