//! Selects the descriptors and pages to send when processes that share memory migrate.
//!
//! This runs on the source machine. It decides which descriptors move with the processes, and which process
//! sends each shared page.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use afield_abi::state::shared::{LOCKED_MEMORY_FILE, UNREADABLE_MEMORY_FILE};
use afield_image::{Content, Image, Mapping, Pages};
use afield_link::migration::Refusal;
use afield_link::sharing::{Attributes, MemoryFile, ObjectId, SharedDescriptors};
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::kcmp::same_open_file;
use afield_linux::{Pid, ThreadFd};

use crate::procfs::{OpenFile, View};
use crate::survey::{Survey, User};

fn is_same(one: &OpenFile, other: &OpenFile) -> bool {
    one.object.id == other.object.id
        && same_open_file(
            ThreadFd::new(one.tid, one.number),
            ThreadFd::new(other.tid, other.number),
        )
}

impl Survey {
    /// Selects which descriptors of shared memory and mapped files migrate with process `pid`.
    ///
    /// The target machine reopens these files, which loses locks and shared file offsets. So a locked file's
    /// descriptor stays with the deputy. The same applies if the descriptor shares its offset with a process
    /// that is not migrating.
    pub fn carried(&self, pid: Pid) -> Vec<&OpenFile> {
        let is_carried = |file: &&OpenFile| {
            let is_bound = |user: &User| {
                let writes = |view: &View| view.object.id == file.object.id && view.binds();
                user.is_member && (file.is_on_device && file.object.is_ipc() || user.views.iter().any(writes))
            };
            let holds = |user: &User| user.files.iter().any(|other| is_same(file, other));
            file.object.is_memory
                || file.flags as i32 & (libc::O_PATH | libc::O_DIRECT) == 0
                    && !self.open_files(file.object.id).any(|other| other.is_locked)
                    && self.users.iter().all(|user| is_bound(user) || !holds(user))
        };
        let files = self.user(pid).into_iter().flat_map(|user| &user.files);
        files.filter(is_carried).collect()
    }

    /// Describes descriptors of shared memory and mapped files, so that another machine can recreate them.
    ///
    /// `files` are the descriptors that [migrate with](Self::carried) process `pid`. `order` lists all
    /// processes that migrate together, in the order in which the target creates them. `locate` supplies the
    /// inode ID and path for each [`Inherited::File`] entry.
    ///
    /// # Errors
    ///
    /// Fails if a memfd is locked or unreadable, or if `locate` fails.
    pub fn describe(
        &self,
        pid: Pid,
        order: &[Pid],
        files: &[&OpenFile],
        mut locate: impl FnMut(&OpenFile) -> Result<(u64, Vec<u8>), Refusal>,
    ) -> Result<SharedDescriptors, Refusal> {
        let mut described = SharedDescriptors::default();
        for &file in files {
            let (number, flags, offset) = (file.number, file.flags, file.offset);
            if file.is_locked {
                return Err(LOCKED_MEMORY_FILE
                    .refusal(format_args!("descriptor {number}"))
                    .into());
            }

            let object = match self.first(order, |other| is_same(file, other)) {
                Some((other, number)) if other != pid => Inherited::Borrowed { pid: other, number },
                Some((_, other)) if other != number => Inherited::Duplicate { number: other },
                _ if file.object.is_memory => {
                    let sends = self.sender(order, file.object.id) == Some((pid, number));
                    Inherited::Memory(Box::new(MemoryFile {
                        flags,
                        offset: offset as u64,
                        attributes: sends.then(|| attributes(file)).transpose()?,
                        ..MemoryFile::new(file.object.id, &file.object.path)
                    }))
                }
                _ => {
                    let (node, path) = locate(file)?;
                    Inherited::File {
                        node,
                        path,
                        inode: file.object.id.1,
                        flags,
                        offset,
                    }
                }
            };

            described.descriptors.push(Descriptor { number, object });
            if flags as i32 & libc::O_CLOEXEC != 0 {
                described.closed_on_execve.push(number);
            }
        }
        Ok(described)
    }

    /// Adjusts the pages to send for process `pid`, so that shared memory migrates only once.
    ///
    /// Shared memory is read through a descriptor if possible. Unlike a mapping, a descriptor covers the
    /// whole memfd and reveals its holes. Fails if a mapping cannot stand in for a missing descriptor.
    pub fn assign_pages(
        &self,
        pid: Pid,
        order: &[Pid],
        image: &Image,
        pages: &mut Pages,
    ) -> Result<(), Refusal> {
        for file in self.user(pid).into_iter().flat_map(|user| &user.files) {
            if self.sender(order, file.object.id) == Some((pid, file.number)) {
                pages.add_memory_file(file.number);
            }
        }

        // The image has a copy of a memfd that this process cannot change. Another one can, or the survey would have dropped it.
        let is_copy = |view: &&View| {
            !view.is_shared
                && !image
                    .files
                    .iter()
                    .any(|file| (file.device, file.inode) == view.object.id)
        };
        if let Some(view) = self.user(pid).and_then(|user| user.views.iter().find(is_copy)) {
            return Err(UNREADABLE_MEMORY_FILE
                .refusal(String::from_utf8_lossy(&view.object.path))
                .into());
        }

        let earlier = order
            .iter()
            .take_while(|other| **other != pid)
            .filter_map(|other| self.user(*other));
        let earlier: Vec<&View> = earlier.flat_map(|user| &user.views).collect();
        let mut sent = Vec::new();
        for mapping in &image.mappings {
            let Content::File { file, offset, shared } = mapping.content else {
                continue;
            };
            let Some(file) = image.files.get(file as usize).filter(|file| file.is_copied()) else {
                continue;
            };

            let (id, end) = ((file.device, file.inode), offset + mapping.span.length());
            let is_open = self.sender(order, id).is_some();
            if !is_open
                && file.path.starts_with(b"/memfd:")
                && !reveals_file(
                    self.user(pid).map_or(pid, |user| user.process.tid),
                    image,
                    mapping,
                )?
            {
                return Err(UNREADABLE_MEMORY_FILE
                    .refusal(String::from_utf8_lossy(&file.path))
                    .into());
            }

            let covers = |view: &&View| {
                view.is_shared && view.object.id == id && view.range.start <= offset && end <= view.range.end
            };
            if is_open || shared && earlier.iter().any(covers) {
                sent.push(mapping);
            }
        }
        pages.leave_out(&sent);
        Ok(())
    }

    /// Chooses one descriptor from which to copy the shared memfd `id` during a migration. Returns (pid,
    /// descriptor number) for the first process in `order` that has the memfd open.
    fn sender(&self, order: &[Pid], id: ObjectId) -> Option<(Pid, u32)> {
        self.first(order, |file| file.object.is_memory && file.object.id == id)
    }

    fn first(&self, order: &[Pid], is_wanted: impl Fn(&OpenFile) -> bool) -> Option<(Pid, u32)> {
        let find = |&pid: &Pid| {
            Some((
                pid,
                self.user(pid)?.files.iter().find(|file| is_wanted(file))?.number,
            ))
        };
        order.iter().find_map(find)
    }
}

fn attributes(file: &OpenFile) -> io::Result<Attributes> {
    let file = File::open(file.link())?;
    let status = file.metadata()?;
    Ok(Attributes {
        size: status.len(),
        mode: status.mode() & 0o777,
        seals: rustix::fs::fcntl_get_seals(&file)?.bits(),
    })
}

/// Returns whether a memfd can be recreated from thread `tid`'s `mapping` of it.
///
/// A private page hides the file's, which `MADV_DONTNEED` would bring back. No loader does that to a library.
fn reveals_file(tid: Pid, image: &Image, mapping: &Mapping) -> io::Result<bool> {
    let file_of = |mapping: &Mapping| match mapping.content {
        Content::File { file, .. } => Some(file),
        _ => None,
    };
    if mapping.is_private() {
        let is_code = |other: &Mapping| other.protection & libc::PROT_EXEC as u32 != 0;
        return Ok(image.mappings.iter().any(|other| {
            other.shares_range_of(mapping) || file_of(other) == file_of(mapping) && is_code(other)
        }));
    }

    let last = mapping.span.end - 1;
    match File::open(format!("/proc/{tid}/mem"))?.read_exact_at(&mut [0], last) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {
            Ok(mapping.guards.iter().any(|guard| guard.end > last))
        }
        result => result.map(|()| true),
    }
}
