//! Keeps directories, signalfds and `epoll` instances shared among restored processes.
//!
//! The first saved holder recreates the object, and the others borrow it. A checkpoint is refused where that is
//! impossible: for a directory in `/proc`, and for an `epoll` instance that watches a signalfd or a file that its eldest holder lacks.
//!
//! Each process gets its own copy of a shared `epoll` instance from a checkpoint of 0.4.0, and may get one on a node
//! with `--force`.

use std::collections::{BTreeMap, HashSet};
use std::os::fd::{AsRawFd, OwnedFd};

use afield_home_sys::process::same_open_file;
use afield_link::migration::Tie;
use afield_link::wire::{Inherited, presentable};
use afield_linux::Pid;

use crate::error::{Context, Error};
use crate::state::{Process, State, Target};

/// A saved process and one of its descriptor numbers.
pub(crate) type Slot = (Pid, u32);

/// The descriptors from which processes that are saved later can borrow.
#[derive(Default)]
pub(crate) struct Lenders {
    slots: HashSet<Slot>,
    /// The directories that are open at home, with their inode numbers. Their holders may be on several machines, and ties cover only one.
    originals: Vec<(Slot, u64, OwnedFd)>,
    /// The borrowed descriptors of the process that is being added.
    borrowed: BTreeMap<u32, Slot>,
}

impl Lenders {
    /// Records that `slot`, of the process that is being added, refers to the open directory `file` at home.
    pub fn add_original(&mut self, slot: Slot, file: OwnedFd) -> Result<(), Error> {
        let what = format!("descriptor {}", slot.1);
        let inode = rustix::fs::fstat(&file).context(&what)?.st_ino;

        for (lender, _, original) in self.originals.iter().filter(|(_, other, _)| *other == inode) {
            if same_open_file(original.as_raw_fd(), file.as_raw_fd())
                .map_err(|why| Error::Refused(format!("{what}: {why}")))?
            {
                if lender.0 == slot.0 {
                    return Err(Error::Refused(format!(
                        "it has received the directory of {what} twice; try again when it has closed one"
                    )));
                }
                self.borrowed.insert(slot.1, *lender);
                return Ok(());
            }
        }
        self.originals.push((slot, inode, file));
        Ok(())
    }

    /// Returns [`Process::borrowed`] for the process that is being added. Fails if a restore would separate saved holders.
    pub fn resolve(
        &mut self,
        state: &State,
        pid: Pid,
        descriptors: &[(u32, Target)],
        ties: &[Tie],
    ) -> Result<BTreeMap<u32, Slot>, Error> {
        for tie in ties {
            let can_share = match target(descriptors, tie.number) {
                None | Some(Target::Description(_) | Target::Portable(Inherited::Duplicate { .. })) => {
                    continue;
                }
                // These may not exist before the process does.
                Some(Target::Portable(Inherited::Proc | Inherited::Path { .. })) => false,
                Some(_) => true,
            };

            // Unknown holders may be any processes.
            let may_hold = |earlier: &Process| {
                tie.holders.is_empty() || tie.holders.iter().any(|(holder, _)| *holder == earlier.pid)
            };
            if can_share && let Some(lender) = tie.holders.iter().find(|holder| self.slots.contains(holder)) {
                self.borrowed.insert(tie.number, *lender);
            } else if state.processes.iter().any(may_hold) {
                return Err(Error::Refused(presentable(&tie.refusal.why)));
            } else if can_share && tie.is_whole && !tie.holders.is_empty() {
                self.slots.insert((pid, tie.number));
            }
        }
        Ok(std::mem::take(&mut self.borrowed))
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

    /// Names an object that only a restore at home can keep shared. On a node, each process has its own proxies of the files
    /// at home, so an `epoll` instance would take one file for several.
    pub fn home_needed(&self) -> Option<String> {
        self.processes.iter().find_map(|process| {
            let mut numbers = process.borrowed.keys();
            let number = numbers.find(|number| {
                matches!(
                    target(&process.descriptors, **number),
                    Some(Target::Portable(Inherited::Epoll { .. }))
                )
            })?;
            Some(format!(
                "its processes can share an epoll instance (descriptor {number} of process {}) only at home",
                process.pid
            ))
        })
    }
}
