//! Converts the state of a process at home to the migration format. Nodes use the same format for their
//! guests.

use std::collections::HashSet;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use afield_deputy::run::LIMITS;
use afield_deputy::run::descriptors::Inventory;
use afield_file_service::files::rights::Rights;
use afield_home_sys::proc::Status;
use afield_home_sys::process::limit_of;
use afield_image::Image;
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::sharing::SharedDescriptors;
use afield_link::wire::{Descriptor, Inherited, Spawn};
use afield_linux::Pid;

use super::open_files::Open;
use super::process::Process;
use super::sharing::SharedObjects;
use crate::migration::removed::{as_path, carry_removed_code, is_alias};
use crate::migration::{MoveError, UnusableFile};
use crate::session::Session;

/// Number of descriptors reserved for files that a migrating process opens during pre-copy. If the process
/// keeps more new files open, the migration falls back to stop-and-copy.
const OPENED_MEANWHILE: usize = 6;

/// A placeholder for a file that a migrating process may open during pre-copy. It reserves a descriptor
/// number on the target node.
const FILE: Inherited = Inherited::Handle {
    handle: 0,
    flags: 0,
    stream: false,
    offset: 0,
    size: 0,
    terminal: false,
    device: false,
};

/// The state (threads, mappings and so on) and descriptors captured from a stopped process at home.
pub(super) struct Captured {
    pub(super) pid: Pid,
    pub(super) image: Image,
    pub(super) open: Open,
    pub(super) inventory: Inventory,
    pub(super) carried: SharedDescriptors,
    /// The handles and files of the semaphores that stay with the deputy.
    pub(super) semaphores: Vec<(u64, OwnedFd)>,
}

impl Captured {
    /// Captures a stopped process, and decides which of its descriptors stay at home and which are recreated.
    /// `semaphores` removes the mappings that stay at home from the image. `alias` names a removed file.
    pub(super) fn of(
        process: &Process,
        shared: &SharedObjects,
        target: Option<&Session>,
        semaphores: impl FnOnce(&mut Image) -> std::io::Result<Vec<(u64, OwnedFd)>>,
        alias: impl Fn(OwnedFd) -> Result<Vec<u8>, UnusableFile>,
    ) -> Result<Self, Refusal> {
        let pid = process.pid;
        let mut image = process.held.image().map_err(|error| Refusal {
            why: error.to_string(),
            is_temporary: error.is_temporary(),
            may_be_temporary: false,
        })?;
        shared.locate(&mut image);
        let semaphores = semaphores(&mut image)?;
        carry_removed_code(pid, &mut image, alias)?;

        let carried = shared.descriptors(pid)?;
        let open = Open::of(
            pid,
            &carried.descriptors,
            &mut image,
            target,
            shared.order.len() <= 1,
        )?;
        let mut inventory =
            Inventory::of_copies(&open.copies).map_err(|error| format!("its descriptors: {error}"))?;
        inventory.keep_directories(|number| open.inherited.iter().any(|tie| tie.number == number));
        Ok(Self {
            pid,
            image,
            open,
            inventory,
            carried,
            semaphores,
        })
    }

    /// Builds the description from which a node recreates the process. The user ids, working directory and
    /// other state in home's kernel are filled in later. Open files that stay with the deputy get handles
    /// starting at `handle_first`.
    pub(super) fn describe(&self, handle_first: u64) -> Result<MovedGuest, MoveError> {
        let Self {
            pid,
            ref image,
            ref open,
            ref inventory,
            ..
        } = *self;
        let umask = Status::of(pid).map_err(|_| MoveError::Ended)?.umask();
        let mut descriptors = with_handles(inventory, handle_first);
        descriptors.extend(open.recreated.iter().cloned());
        descriptors.sort_unstable_by_key(|descriptor| descriptor.number);

        let mut mapped = Vec::new();
        for file in image.files.iter().filter(|file| !file.memory) {
            let path = as_path(&file.path);
            if !is_alias(path) && !fs::symlink_metadata(path).is_ok_and(|found| found.ino() == file.inode) {
                return Err(MoveError::Mapped(UnusableFile::Replaced(path.to_owned())));
            }
            mapped.push(Inherited::File {
                node: 0,
                path: file.path.clone(),
                inode: file.inode,
                flags: match file.writable {
                    true => libc::O_RDWR as u32,
                    false => libc::O_RDONLY as u32,
                },
                offset: 0,
            });
        }

        let of_children = image
            .dispositions
            .iter()
            .find(|disposition| i32::from(disposition.signal) == libc::SIGCHLD);
        let mut guest = MovedGuest {
            spawn: Spawn {
                pid,
                program: Vec::new(),
                arguments: Vec::new(),
                environment: Vec::new(),
                directory: Vec::new(),
                umask: umask.unwrap_or(0o022),
                limits: (0..LIMITS).map(|resource| limit_of(pid, resource)).collect(),
                ignored: 0,
                blocked: 0,
                ids: [0; 6],
                ipc_owner: Rights::of(pid).is_some_and(|rights| rights.owns_ipc()),
                childless: false,
                clocks_ns: Default::default(),
                clock_use: Default::default(),
                cpus: Default::default(),
                is_spread: afield_home_sys::proc::has_added_filter(pid),
                containment: None,
                deferral: Default::default(),
                python_module: None,
                devices: Some(Vec::new()),
                descriptors,
            },
            closed_on_execve: open.closed_on_execve.clone(),
            ties: open.ties.clone(),
            mapped,
            sharers: Vec::new(),
            // The deputy retains these files and their locks.
            locked: Vec::new(),
            sigchld_disposition: of_children.map_or((false, 0), |disposition| {
                (
                    disposition.handler == libc::SIG_IGN as u64,
                    disposition.flags as u32,
                )
            }),
            // Home's kernel sends the parent-death signal to the deputy.
            death_signal: false,
            image: image.encode()?,
        };
        self.carried.clone().add_to(&mut guest);
        Ok(guest)
    }

    /// Describes a running process for the pre-copy phase of its migration to a node.
    ///
    /// The result lists only the descriptors on which the node's seccomp filter must intercept `lseek`,
    /// because their file offsets stay at home. A few unused descriptor numbers are added for files that the
    /// process may open during pre-copy.
    pub(super) fn describe_for_precopy(&self) -> Result<MovedGuest, MoveError> {
        let mut guest = self.describe(0)?;
        if guest
            .spawn
            .descriptors
            .iter()
            .any(|open| matches!(open.object, Inherited::Memory(_)))
        {
            return Err(MoveError::SharedDescriptors);
        }

        let taken: HashSet<u32> = guest.spawn.descriptors.iter().map(|open| open.number).collect();
        let files = &mut guest.spawn.descriptors;
        files.retain(|descriptor| matches!(descriptor.object, Inherited::Handle { stream: false, .. }));
        // Reserve placeholders for the next descriptors that the process opens.
        let next = (0..)
            .filter(|number| !taken.contains(number))
            .take(OPENED_MEANWHILE);
        files.extend(next.map(|number| Descriptor { number, object: FILE }));
        Ok(guest)
    }
}

/// Returns the descriptors that stay with a deputy, with handles that start at `handle_first`.
pub(crate) fn with_handles(inventory: &Inventory, handle_first: u64) -> Vec<Descriptor> {
    let mut all = inventory.descriptors().to_vec();
    for descriptor in &mut all {
        descriptor.object.assign_handle(handle_first);
    }
    all
}
