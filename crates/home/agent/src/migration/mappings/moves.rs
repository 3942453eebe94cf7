//! Handles the mapped files of processes that move.
//!
//! A process that moves home is a newcomer to its own lock memory. One that moves to a node leaves its descriptors with the
//! deputy, where they would prevent a lease, so it is refused. A semaphore has no descriptor, and is leased again after the move.

use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

use afield_abi::mapped_files::Use;
use afield_abi::semaphore;
use afield_file_service::files::lock_memory::{Claim, MappedFile, Tenure, Transit, descriptions};
use afield_image::{Content, Image, Mapping};
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::{Inherited, presentable};
use afield_linux::Pid;

use super::TICK;
use super::recall::flush_time;
use crate::migration::removed::mapped_file;
use crate::migration::{MoveError, flatten_refusal};
use crate::session::Session;
use crate::session::export::Export;
use crate::session::guests::events::Subject;

/// Returns the path and inode number of each file that a moving process can store to.
fn written(guest: &MovedGuest) -> impl Iterator<Item = (&[u8], u64)> {
    guest.mapped.iter().filter_map(|file| match file {
        Inherited::File {
            path, inode, flags, ..
        } if *flags as i32 & libc::O_ACCMODE == libc::O_RDWR => Some((&path[..], *inode)),
        _ => None,
    })
}

/// The mapped files of the processes that move to a node.
#[derive(Default)]
pub(in crate::migration) struct Arrivals {
    files: Vec<(Pid, Vec<u8>, u64)>,
    transits: Vec<Transit>,
}

impl Arrivals {
    /// Call before `target` opens the files of `guest`.
    pub fn expect(&mut self, export: &Export, guest: &MovedGuest) -> Result<(), Refusal> {
        self.files.retain(|(pid, ..)| *pid != guest.spawn.pid);

        for (path, number) in written(guest) {
            let name = || presentable(&String::from_utf8_lossy(path));
            // A job with layers has nowhere else to go when its node drains.
            if export.files().open_files.lock_memory.classify(path) == Use::Locks
                && !path.starts_with(semaphore::PATH_PREFIX)
                && export.view().is_plain()
            {
                return Err(format!(
                    "it maps the lock memory {}, with which it can only move home",
                    name()
                )
                .into());
            }

            for description in
                descriptions(|(device, inode)| export.files().tree.inode_shown(device, inode) == number)
            {
                let transit = description.begin_move_to_node();
                self.transits.push(
                    transit.ok_or_else(|| {
                        Refusal::temporary(format!("another process is opening {}", name()))
                    })?,
                );
            }
            self.files.push((guest.spawn.pid, path.to_vec(), number));
        }
        Ok(())
    }

    /// Registers the mappings, before the processes run. A spread job gathers its processes by its own rules.
    pub fn register(self, target: &Session) {
        drop(self.transits);
        let files = target.export.files();

        for (pid, path, number) in self.files {
            let inode =
                mapped_file(&target.export, &path, number).and_then(|file| files.tree.inode_id_of(file));
            let guest = target
                .guests
                .deputy(pid)
                .filter(|guest| guest.job_record.supervisor.is_none());
            let (Some(guest), Some(Ok(file))) = (guest, inode.map(|inode| MappedFile::new(files, inode)))
            else {
                continue;
            };

            // `path` may be an alias.
            let path = files.tree.shown_path(file.inode, None);
            let subject = match files.open_files.lock_memory.classify(path.as_os_str().as_bytes()) {
                Use::Data => continue,
                Use::Unknown => Subject::Unknown(file),
                Use::Locks => match file.description(files) {
                    Ok(description) if description.is_removed() => continue,
                    Ok(description) => {
                        if description.claim() != Claim::Granted {
                            description.watch();
                        }
                        Subject::Locks(file)
                    }
                    Err(errno) => {
                        tracing::warn!(%pid, "{} cannot be leased: {errno}", path.display());
                        Subject::Unknown(file)
                    }
                },
            };
            target
                .guests
                .end_on_error(target.calls.emit_sharing(guest, subject, None));
        }
    }
}

/// Recalls the lock memory of a stopped guest that is about to be restored at home. Its deputy opens no file of the inode numbers
/// `locked`, and so would not break their leases.
pub(in crate::migration) fn recall(
    source: &Session,
    image: &Image,
    locked: &[u64],
) -> Result<Vec<Transit>, MoveError> {
    let tree = &source.export.files().tree;
    let written = image.files.iter().filter(|file| file.writable && !file.memory);
    let mapped: Vec<_> = written.map(|file| tree.resolve_placeholder(file.inode)).collect();
    let used = descriptions(|(device, inode)| {
        locked.contains(&inode) || mapped.contains(&tree.inode_shown(device, inode))
    });
    let transits: Vec<_> = used
        .iter()
        .map(|description| description.begin_move_home())
        .collect();

    let deadline = Instant::now() + flush_time();
    while used
        .iter()
        .any(|description| description.tenure() == Tenure::Leased)
    {
        if Instant::now() >= deadline {
            return Err(MoveError::Silent(source.link.name().to_owned()));
        }
        std::thread::sleep(TICK / 4);
    }
    Ok(transits)
}

/// Returns the owner fields in mapped files that name the threads of stopped guest `pid`. Fails if one cannot be corrected.
pub(in crate::migration) fn lock_owners(
    source: &Session,
    pid: Pid,
    image: &Image,
) -> Result<Vec<(u64, Pid)>, Refusal> {
    let is_shared = |mapping: &Mapping| {
        matches!(mapping.content, Content::File { shared: true, .. })
            && mapping.protection & libc::PROT_WRITE as u32 != 0
    };
    match image.threads.len() > 1 && image.mappings.iter().any(is_shared) {
        true => flatten_refusal(source.link.name(), source.link.node().lock_owners(pid)),
        false => Ok(Vec::new()),
    }
}
