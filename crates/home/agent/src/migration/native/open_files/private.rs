//! Selects the regular files that a node opens itself for a process that leaves home, so that it can cache them and buffer
//! their writes. The node then keeps the offset, so no other process may share the open file.

use std::collections::BTreeMap;

use afield_file_service::files::Offer;
use afield_file_service::files::rights::Rights;
use afield_image::Image;
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::kcmp::same_open_file;
use afield_linux::owner::Owner;
use afield_linux::proc::Holders;
use afield_linux::{Limit, Pid, ThreadFd};
use rustix::fd::AsFd;
use rustix::fs::{Access, FileType, OFlags};

use super::{Entry, Others};
use crate::migration::removed::{as_path, leads_to};
use crate::process::undo;
use crate::session::export::Export;

/// Each file prolongs the pause by a few round trips, and takes two of the agent's descriptors.
const FILES_MAX: Limit = Limit::new(32, 1);

/// A node has other files under some of these paths.
const NODE_TREES: [&[u8]; 3] = [b"/dev/", b"/proc/", b"/sys/"];

/// Returns the first descriptor of each open file that `target` can open, and offers the written ones to its file service.
pub(super) fn private_files(
    export: &Export,
    pid: Pid,
    image: &Image,
    entries: &[Entry],
    holders: &Others,
) -> std::io::Result<(Vec<Descriptor>, Vec<Offer>)> {
    let (mut descriptors, mut offers) = (Vec::new(), Vec::new());
    if !export.view().is_plain()
        || undo::recorder_of(pid).is_some()
        || Rights::of(pid) != Rights::of(Pid::current())
        || entries.iter().any(|entry| entry.queued_count() > 0)
    {
        return Ok((descriptors, offers));
    }

    // Closing any descriptor of a file releases its record locks, so either all of them stay at home or none does.
    let mut files = BTreeMap::<_, Vec<&Entry>>::new();
    for entry in entries.iter().filter(|entry| entry.link.starts_with(b"/")) {
        let status = rustix::fs::fstat(&entry.copy)?;
        if FileType::from_raw_mode(status.st_mode).is_file() {
            files
                .entry((status.st_dev, status.st_ino))
                .or_default()
                .push(entry);
        }
    }

    let is_private = |((device, inode), all): &((u64, u64), Vec<&Entry>)| {
        export.files().tree.inode_shown(*device, *inode) == *inode
            && !image
                .files
                .iter()
                .any(|mapped| mapped.inode == *inode && mapped.writable)
            && all.iter().all(|entry| entry.is_private(holders))
    };
    for ((_, inode), all) in files.into_iter().filter(is_private).take(FILES_MAX.get()) {
        for (index, entry) in all.iter().enumerate() {
            let (number, flags) = (entry.number, entry.info.flags());
            if all[..index]
                .iter()
                .any(|other| same_open_file(ThreadFd::new(pid, other.number), ThreadFd::new(pid, number)))
            {
                continue;
            }

            let (path, offset) = (
                entry.link.clone(),
                entry.info.number("pos").ok_or(std::io::ErrorKind::InvalidData)?,
            );
            let object = Inherited::File {
                node: 0,
                path,
                inode,
                flags,
                offset,
            };
            descriptors.push(Descriptor { number, object });
            if entry.has_flag(libc::O_ACCMODE) {
                offers.push(export.files().open_files.offer(pid, entry.copy.try_clone()?)?);
            }
        }
    }
    Ok((descriptors, offers))
}

impl Entry {
    /// Returns whether opening the file's path would give an equivalent open file.
    fn is_private(&self, holders: &Others) -> bool {
        let access = match OFlags::from_bits_retain(self.info.flags()) & OFlags::ACCMODE {
            OFlags::RDONLY => Access::READ_OK,
            OFlags::WRONLY => Access::WRITE_OK,
            _ => Access::READ_OK | Access::WRITE_OK,
        };

        // The standard streams are often shared with another user's process, such as a service manager.
        self.number > 2
            && !self.has_flag(libc::O_PATH | libc::O_ASYNC | libc::O_DIRECT | libc::O_NOATIME)
            && !NODE_TREES.iter().any(|tree| self.link.starts_with(tree))
            && self.info.locks().next().is_none()
            && Owner::of(self.copy.as_fd()).is_ok_and(|owner| (owner.id, owner.signal) == (Pid::NONE, 0))
            && rustix::fs::access(&self.link[..], access).is_ok()
            && holders.of_file(self.number, &self.link, !self.has_flag(libc::O_CLOEXEC)) == Holders::None
            // Last, because holders are found by this name.
            && leads_to(as_path(&self.link), &self.copy)
    }
}
