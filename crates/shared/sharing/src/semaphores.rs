//! Selects the [semaphores that stay at home](afield_abi::semaphore) when their users leave.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use afield_abi::semaphore;
use afield_image::Image;
use afield_link::sharing::ObjectId;
use afield_linux::Pid;
use afield_linux::arch::page_bytes;
use rustix::fs::{Mode, OFlags};

use crate::procfs::View;
use crate::survey::Survey;

impl Survey {
    /// Shrinks the group to what `seeds` need if their semaphores stay at home. A semaphore can stay if some
    /// process has a descriptor of it, as the supervisor of a spread job does.
    pub fn leave_semaphores(&mut self, seeds: &[Pid]) {
        let objects = self.objects().into_iter().filter(|object| object.is_semaphore());
        self.semaphores = objects
            .filter_map(|object| Some((object.id, self.open_semaphore(object.id)?)))
            .collect();

        for user in &mut self.users {
            user.views
                .retain(|view| !self.semaphores.contains_key(&view.object.id));
            user.files
                .retain(|file| !self.semaphores.contains_key(&file.object.id));
            user.is_member &= seeds.contains(&user.process.pid);
        }
        while self.grow() {}
    }

    fn open_semaphore(&self, id: ObjectId) -> Option<File> {
        let is_unusual = |view: &View| view.object.id == id && view.range != (0..page_bytes());
        if self.users.iter().flat_map(|user| &user.views).any(is_unusual) {
            return None;
        }

        // The descriptors belong to running processes, which may have closed them.
        let holders = self.open_files(id).filter(|file| file.is_on_device);
        holders
            .filter_map(|file| {
                let path =
                    rustix::fs::open(file.link(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
                let status = rustix::fs::fstat(&path).ok()?;
                ((status.st_ino, status.st_size as u64) == (id.1, semaphore::BYTES)).then_some(path)
            })
            .find_map(|path| {
                File::options()
                    .read(true)
                    .write(true)
                    .open(format!("/proc/thread-self/fd/{}", path.as_raw_fd()))
                    .ok()
            })
    }

    /// Replaces the semaphores that stay at home with placeholders. Returns their handles and files, for the
    /// deputy.
    pub fn detach_semaphores(&self, image: &mut Image) -> io::Result<Vec<(u64, OwnedFd)>> {
        let mut detached = Vec::new();
        for file in &mut image.files {
            if let Some(open) = self.semaphores.get(&(file.device, file.inode)) {
                (file.path, file.memory) = (semaphore::placeholder_path(file.inode), true);
                detached.push((semaphore::handle(file.inode), open.try_clone()?.into()));
            }
        }
        Ok(detached)
    }
}
