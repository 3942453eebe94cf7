//! Checks a new guest against what the node's owner grants at that time.
//!
//! A session's limits are built into its sandbox, which lasts while it has guests. If they exceed the owner's present
//! ones, the session takes no more jobs.

use afield_link::wire::{Descriptor, Inherited};
use afield_linux::Pid;

use super::Limits;
use crate::keeper::{BYTES_DEFAULT, DAYS_DEFAULT};

impl Limits {
    /// Returns an option by which a session with these limits exceeds the limits `now`.
    pub(crate) fn excess(
        &self,
        now: &Self,
        uses_loan: bool,
        uses_network: bool,
        is_contained: bool,
    ) -> Option<&'static str> {
        fn is_lower<T: Ord>(old: Option<T>, new: Option<T>) -> bool {
            new.is_some_and(|new| old.is_none_or(|old| new < old))
        }

        let spool = |limits: &Self| limits.spool_bytes.unwrap_or(BYTES_DEFAULT);
        let keep = |limits: &Self| limits.keep_days.unwrap_or(DAYS_DEFAULT);
        let options = [
            ("cpus", is_lower(self.cpus, now.cpus)),
            ("memory", is_lower(self.memory_bytes, now.memory_bytes)),
            ("guests", is_lower(self.guests, now.guests)),
            ("cache", is_lower(self.cache_bytes, now.cache_bytes)),
            ("spool", spool(now) < spool(self)),
            ("keep", keep(now) < keep(self)),
            // It puts a contained job's `TMPDIR` on the disk.
            (
                "volumes",
                is_contained && self.directories.has_volumes && !now.directories.has_volumes,
            ),
            ("priority", self.competes && !now.competes),
            (
                "direct",
                self.direct
                    .iter()
                    .any(|old| !now.direct.iter().any(|new| old.starts_with(new))),
            ),
            // After any change of these, a home that renews its loan gets another session.
            (
                "dirs or volumes",
                uses_loan && self.directories != now.directories,
            ),
            ("devices", uses_loan && self.devices != now.devices),
            ("network", uses_network && !now.has_network),
        ];
        options
            .into_iter()
            .find_map(|(name, exceeds)| exceeds.then_some(name))
    }
}

/// Returns whether a guest may be given `descriptor`. The process that opens it has init's rights and no filter.
pub(crate) fn may_inherit(
    descriptor: &Descriptor,
    has_lent_directories: bool,
    is_guest: impl Fn(Pid) -> bool,
) -> bool {
    match &descriptor.object {
        // It could be a datagram socket. Only a move brings such objects, and jobs with directories never move.
        Inherited::NodeLocal { .. } => !has_lent_directories,
        Inherited::Borrowed { pid, .. } => is_guest(*pid),
        Inherited::Memory(file) => file.origin.is_none_or(|(pid, _)| is_guest(pid)),
        _ => true,
    }
}
