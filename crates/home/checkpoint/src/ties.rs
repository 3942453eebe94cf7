//! Keeps directories, signalfds and `epoll` instances shared among restored processes.
//!
//! The first saved holder recreates the object, and the others borrow it. Each also has its own description, from which it gets a
//! copy, with a warning, where borrowing is impossible.
//!
//! That is the case for a directory in `/proc` or with holders on several machines. It is also the case for
//! an `epoll` instance that watches a signalfd, a file that its eldest holder lacks or, on a node, a file
//! that is open at home.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use afield_link::migration::Tie;
use afield_link::wire::{INHERITED_DIRECTORY, Inherited};
use afield_linux::Pid;

use crate::state::{Process, State, Target};

/// A saved process and one of its descriptor numbers.
pub(crate) type Slot = (Pid, u32);

/// The descriptors from which processes that are saved later can borrow.
#[derive(Default)]
pub(crate) struct Lenders(HashSet<Slot>);

impl Lenders {
    /// Returns [`Process::borrowed`] for the process that is saved next, and adds a loss for each tie that a restore will break.
    pub fn resolve(
        &mut self,
        state: &mut State,
        pid: Pid,
        descriptors: &[(u32, Target)],
        ties: &[Tie],
    ) -> BTreeMap<u32, Slot> {
        let (mut borrowed, mut copies) = (BTreeMap::new(), BTreeSet::new());
        for tie in ties {
            let can_share = match target(descriptors, tie.number) {
                None | Some(Target::Description(_) | Target::Portable(Inherited::Duplicate { .. })) => {
                    continue;
                }
                // These may not exist before the process does.
                Some(Target::Portable(Inherited::Proc)) => false,
                Some(Target::Portable(Inherited::Path { path, .. })) => !path.starts_with(b"/proc/"),
                Some(_) => true,
            };

            if can_share && let Some(lender) = tie.holders.iter().find(|holder| self.0.contains(holder)) {
                borrowed.insert(tie.number, *lender);
                continue;
            }
            if can_share && tie.is_whole && !tie.holders.is_empty() {
                self.0.insert((pid, tie.number));
            }
            if tie.holders.is_empty()
                || tie
                    .holders
                    .iter()
                    .any(|(other, _)| state.process(*other).is_some())
            {
                copies.insert(tie.number);
            }
        }

        // Ties cover one machine, but a process that was saved earlier may hold the original on another.
        let mark = INHERITED_DIRECTORY | libc::O_DIRECTORY as u32;
        for (number, target) in descriptors.iter().filter(|_| !state.processes.is_empty()) {
            if matches!(target, Target::File { flags, .. } if flags & mark == mark)
                && !borrowed.contains_key(number)
            {
                copies.insert(*number);
            }
        }

        let describe = |number| {
            format!(
                "process {pid}: descriptor {number} will be a copy, although other processes may share it now"
            )
        };
        state.losses.extend(copies.into_iter().map(describe));
        borrowed
    }
}

fn target(descriptors: &[(u32, Target)], number: u32) -> Option<&Target> {
    Some(&descriptors.iter().find(|(other, _)| *other == number)?.1)
}

impl State {
    /// Returns the descriptor that `number` of `process` duplicates on a node.
    pub(crate) fn lender_on_node(&self, process: &Process, number: u32) -> Option<Slot> {
        let (pid, number) = *process.borrowed.get(&number)?;
        let theirs = &self.process(pid)?.descriptors;

        // Each deputy gets handles of its own, so no guest could poll a file at home that another has registered.
        let is_at_home = |number| matches!(target(theirs, number), Some(Target::Description(_)));
        match target(theirs, number)? {
            Target::Portable(Inherited::Epoll { watched, .. })
                if watched.iter().any(|watch| is_at_home(watch.0)) =>
            {
                None
            }
            _ => Some((pid, number)),
        }
    }

    /// Returns a warning if a restore on a node copies what a restore at home would share.
    pub(crate) fn copies_on_node(&self) -> Option<String> {
        self.processes.iter().find_map(|process| {
            let mut numbers = process.borrowed.keys();
            let number = numbers.find(|number| self.lender_on_node(process, **number).is_none())?;
            Some(format!(
                "each process gets a copy of a shared epoll instance (descriptor {number} of process {}); a restore at home keeps it shared",
                process.pid
            ))
        })
    }
}
