//! Translates device numbers and mount IDs in the results of the `stat` family.
//!
//! The node's kernel assigns its own device numbers to FUSE mounts, so `st_dev` would change when a process
//! migrates. That would break programs such as `find`, which compare it with earlier values. A guest can
//! therefore be given a translation table ([`DeviceNumbers`]), which the node applies to each result using
//! ptrace.
//!
//! Mount IDs from `statx` are translated for all guests, because guests see home's `mountinfo`.
//!
//! Without a table, a guest sees home's numbers after a move home, so the agent searches its memory for the
//! numbers of its open files:
//!
//! | the process has recorded the numbers of | `afield move PID home`, or a drain | a restore at home | a move home for speed |
//! |---|---|---|---|
//! | an open directory, as `find` does during a walk | is refused | uses the embedded node | uses the embedded node |
//! | an open file, outside its stacks, as `tail -F` and SQLite do | uses the embedded node | uses the embedded node | uses the embedded node |
//!
//! The search misses numbers in other forms, such as Python's integers. Its result is ignored for a call that needs
//! home, and in a drain if there is no embedded node. Guests get a table if they or their ancestors have moved, with
//! `--portable` or `--checkpoint-every`, and on an unprivileged node without subordinate ids.
//!
//! On nodes before Linux 6.2, and in btrfs subvolumes that are not mount points, a move also changes inode numbers. A
//! process with such a directory open cannot leave home.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use afield_context::Context;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::wire::DeviceNumbers;
use afield_linux::Pid;
use afield_linux::proc::mountinfo;
use afield_tree::Tree;

/// Translates `home`, a device number at home, into the `st_dev` that guest `pid` must see. A migrated
/// process must keep seeing the same device numbers. Returns `None` if the process uses the node's
/// numbers untranslated.
pub(crate) fn device_for(context: &Context, pid: Pid, home: u64) -> Option<u64> {
    let registry = context.guests.lock();
    let numbers: &DeviceNumbers = registry.process(pid)?.devices.as_ref()?;
    let renumbered = numbers.iter().find(|(of_home, _)| *of_home == home);
    Some(renumbered.map_or(home, |&(_, shown)| shown))
}

/// Translates the node's mount ID `id` into the corresponding mount ID at home. Mounts are matched by
/// path, using the `mountinfo` of thread `tid`.
pub(crate) fn home_mount(tree: &Tree, tid: Pid, id: u64) -> Option<u32> {
    let list = std::fs::read(format!("/proc/{tid}/mountinfo")).ok()?;
    let point = mountinfo::parse(&list)
        .find(|mount| u64::from(mount.id) == id)?
        .point;

    let point = point
        .strip_prefix(format!("/{HIDDEN_DIRECTORY}").as_bytes())
        .unwrap_or(&point);
    tree.mounts.mount_at(OsStr::from_bytes(point).as_ref())
}
