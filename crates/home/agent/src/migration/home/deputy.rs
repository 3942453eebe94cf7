//! Exchanges messages with a deputy while its guest migrates home. At the end, the guest is restored into the
//! deputy's own process.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use afield_deputy::restore::first_mapped;
use afield_file_service::files::FileService;
use afield_file_service::files::lock_memory::Transit;
use afield_file_service::files::rights::Rights;
use afield_image::{Image, MappedFile, Restore, Signal, ThreadId};
use afield_link::migration::Refusal;
use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_pause_points::PausePoint;
use afield_proto::channel::Received;
use afield_proto::messages::{FromDeputy, RestoreSpec, ToDeputy};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::restore::{DryRun, RestoreDescriptors, restore_image};
use super::sharing::SharedFiles;
use crate::migration::driver::Snapshot;
use crate::migration::guest::deputy::Migration;
use crate::migration::guest::locks::record_locks;
use crate::migration::mappings::moves;
use crate::migration::{MoveError, removed};
use crate::process::lives::LifeEvent;
use crate::session::from_deputies;

/// Maximum time to wait for the deputy to reopen the guest's files.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(30);

/// `CAP_SYS_ADMIN` and `CAP_CHECKPOINT_RESTORE`, either of which lets a process choose its thread ids.
const CHOOSES_IDS: u64 = 1 << 21 | 1 << 40;

/// A guest's complete state and memory, collected at home before it is restored.
pub(super) struct Guest {
    /// The chunks of the guest's memory that were copied home while the guest still ran on its node.
    precopy: VecDeque<Vec<u8>>,
    restore_spec: RestoreSpec,
    image: Image,
    /// The descriptor to pass to `mmap` for each mapped file in `image`. An entry is -1 for an in-memory file
    /// that only this guest uses. The restore recreates such files.
    files: Vec<i32>,
    /// The descriptors in `files` that stay open after the restore, because closing them would release the
    /// process's record locks.
    kept: Vec<i32>,
    closed_on_execve: Vec<u32>,
    pieces: VecDeque<Vec<u8>>,
    lock_memory: Vec<Transit>,
}

impl Guest {
    fn parts(&self) -> RestoreDescriptors<'_> {
        RestoreDescriptors {
            files: &self.files,
            closed_on_execve: &self.closed_on_execve,
            kept: &self.kept,
        }
    }
}

impl Migration<'_> {
    /// Prepares to restore a guest at home. Descriptors for the guest's open and mapped files are sent to its
    /// deputy.
    pub(super) fn unpack(
        &self,
        Snapshot { guest, image }: Snapshot,
        precopy: VecDeque<Vec<u8>>,
        pieces: VecDeque<Vec<u8>>,
        shared: &mut SharedFiles,
    ) -> Result<Guest, MoveError> {
        let mut restore_spec = RestoreSpec {
            watches: Vec::new(),
            descriptors: guest.spawn.descriptors,
            mapped: guest.mapped,
            program: 0,
            name: image
                .threads
                .first()
                .map_or_else(Vec::new, |thread| thread.name.clone()),
            umask: guest.spawn.umask,
            limits: guest.spawn.limits,
            agent: Pid::current(),
            locked: record_locks(self.deputy.pid).map_err(MoveError::system("reading /proc/locks"))?,
        };
        if image.files.iter().filter(|file| !file.memory).count() != restore_spec.mapped.len() {
            return Err(MoveError::ImageMismatch);
        }

        let mut files = Vec::with_capacity(image.files.len());
        let mut numbers = first_mapped(&restore_spec.descriptors) as i32..;
        let mut mapped = std::mem::take(&mut restore_spec.mapped).into_iter();
        for (index, file) in image.files.iter().enumerate() {
            if index == image.executable as usize {
                restore_spec.program = restore_spec.mapped.len() as u32;
            }
            let object = match (file.memory, file.semaphore()) {
                (false, _) => mapped.next(),
                (true, Some(handle)) => Some(Inherited::Handle {
                    handle,
                    flags: libc::O_RDWR as u32,
                    stream: false,
                    offset: 0,
                    size: afield_abi::semaphore::BYTES,
                    terminal: false,
                    device: false,
                }),
                (true, None) => afield_sharing::mapped_memory(&image, index),
            };
            let opened = object.map(|object| restore_spec.mapped.push(object));
            files.push(opened.and_then(|()| numbers.next()).unwrap_or(-1));
        }

        let is_kept = |(file, number): (&MappedFile, &i32)| {
            let inode = self.source.export.files().tree.resolve_placeholder(file.inode);
            (!file.memory && restore_spec.locked.contains(&inode)).then_some(*number)
        };
        let kept = image.files.iter().zip(&files).filter_map(is_kept).collect();
        let mut count = 0;
        let first_mapped = first_mapped(&restore_spec.descriptors);
        let mapped = (first_mapped..=u32::MAX).zip(&mut restore_spec.mapped);
        let open = restore_spec
            .descriptors
            .iter_mut()
            .map(|open| (open.number, &mut open.object));
        for (number, object) in open.chain(mapped) {
            if let Some(handle) = object.directory_handle() {
                *object = Inherited::Held(handle);
            }
            if let Inherited::Epoll { watched, .. } = object {
                restore_spec.watches.push((number, std::mem::take(watched)));
            }

            let opened = shared.open(&self.source.export, (self.deputy.pid, number), object);
            let mut opened = opened.map_err(MoveError::system("its shared memory"))?;
            if opened.is_none() && number < first_mapped {
                opened = written_file(self.source.export.files(), object, &restore_spec.locked)
                    .map_err(MoveError::system("its open files"))?;
            }

            let file = match (opened, object) {
                (Some(file), object) => {
                    *object = Inherited::Borrowed {
                        pid: Pid::NONE,
                        number: count,
                    };
                    file
                }

                (
                    None,
                    Inherited::File {
                        node, path, inode, ..
                    },
                ) => {
                    let file = removed::guests_file(
                        self.source,
                        std::mem::replace(node, count.into()),
                        path,
                        *inode,
                    );
                    file.map_err(MoveError::Used)?
                }
                _ => continue,
            };

            self.source.guests.channels().send_message(
                &self.deputy,
                0,
                &ToDeputy::RestoreFile,
                Some(file),
            )?;
            count += 1;
        }

        Ok(Guest {
            precopy,
            restore_spec,
            image,
            kept,
            files,
            closed_on_execve: guest.closed_on_execve,
            pieces,
            lock_memory: Vec::new(),
        })
    }

    /// Makes the deputy reopen the guest's files, and performs a dry run of the restore in a child of the
    /// deputy.
    pub(super) fn rehearse(&self, guest: &mut Guest) -> Result<(), Refusal> {
        // The dry run's process has fresh timer ids, but `execve` does not reset the deputy's.
        if !guest.image.timers.is_empty()
            && self.deputy.status.lock().mobility.was_native
            && !afield_image::sys::process::can_choose_timer_ids()
        {
            return Err("its POSIX timers need their ids, which a process that has left home can get back only since Linux 6.16; move it to `embedded` instead".to_owned().into());
        }

        let keeps_ids = self.check_ids(guest)?;
        let mapped_owners = match keeps_ids {
            true => Vec::new(),
            false => moves::lock_owners(self.source, self.deputy.pid, &guest.image)?,
        };
        guest.lock_memory = moves::recall(self.source, &guest.image, &guest.restore_spec.locked)?;

        let trial = self.ask(ToDeputy::PrepareRestore(Box::new(guest.restore_spec.clone())))?;
        guest.image.credentials = Some(trial.credentials.clone());
        trial.run(&guest.image, &guest.parts())?;
        if !keeps_ids {
            guest.image.lock_owners = guest
                .image
                .find_lock_owners(guest.precopy.iter().chain(&guest.pieces));
            guest.image.lock_owners.extend(mapped_owners);
        }
        Ok(())
    }

    /// Returns whether all the guest's threads can keep their thread ids at home. If not, the ids stored in
    /// the guest's memory must be patched. Fails if that is impossible too.
    fn check_ids(&self, guest: &Guest) -> Result<bool, Refusal> {
        let others: Vec<_> = guest.image.threads.iter().skip(1).collect();
        let rights = Rights::of(self.deputy.pid).ok_or(MoveError::Ended)?;
        let chooses = rights.sets()[0] & CHOOSES_IDS != 0;
        let most = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
        let most: u32 = most.trim().parse().unwrap_or_default();
        let is_free = |id: Pid| id < Pid::new(most) && !Path::new(&format!("/proc/{id}")).exists();
        if chooses && others.iter().all(|thread| is_free(thread.id)) {
            return Ok(true);
        }
        if !others.is_empty() {
            guest.image.check_lock_layout().map_err(|why| why.to_string())?;
        }
        match afield_image::has_patchable_tids(&guest.image, guest.precopy.iter().chain(&guest.pieces)) {
            true => Ok(false),
            false if chooses => Err(
                "its threads must keep their ids, and one is in use at home or exceeds `kernel.pid_max`; \
                 move it to `embedded` instead"
                    .to_owned()
                    .into(),
            ),
            false => Err(afield_image::Refusal::ThreadIds.to_string().into()),
        }
    }

    /// Sends `request` to a deputy whose guest is migrating home, and waits for the reply
    /// [`FromDeputy::Prepared`]. The deputy's messages to its guest are queued in the meantime.
    fn ask(&self, request: ToDeputy) -> Result<DryRun, MoveError> {
        // An earlier attempt may have given up before its answer came.
        self.deputy.status.lock().mobility.prepared = None;
        self.source.guests.channels().tell(&self.deputy, &request)?;
        let deadline = Instant::now() + PREPARE_TIME_MAX;
        while Instant::now() < deadline {
            self.deputy.flush().map_err(MoveError::DeputyChannel)?;
            let received = self.read_messages()?;
            let prepared = self.deputy.status.lock().mobility.prepared.take();
            match (prepared, received) {
                (Some((answer, channel)), _) => {
                    let credentials = answer.map_err(MoveError::RefusedByDeputy)?;
                    return Ok(DryRun::new(
                        *credentials,
                        channel.ok_or(MoveError::NoTrialProcess)?,
                    ));
                }
                (None, Received::End) => return Err(MoveError::EndedMeanwhile),
                (None, _) => self.wait_readable(),
            }
        }
        Err(MoveError::DeputySilent)
    }

    /// Waits up to 5 ms for the deputy's channel to become readable.
    fn wait_readable(&self) {
        let time = Timespec {
            tv_sec: 0,
            tv_nsec: 5_000_000,
        };
        let mut polls = [PollFd::from_borrowed_fd(self.deputy.channel(), PollFlags::IN)];
        let _ = poll(&mut polls, Some(&time));
    }

    /// Reads and handles the pending messages from a deputy whose guest is migrating home.
    fn read_messages(&self) -> Result<Received, MoveError> {
        let mut incoming = self.deputy.incoming.lock();
        let received = from_deputies::receive(&self.deputy, &mut incoming)?;
        while let Some(handled) = from_deputies::handle_next(self.source, &self.deputy, &mut incoming)? {
            // The process no longer depends on its node.
            self.source.guests.end_on_error(handled);
        }
        Ok(received)
    }

    /// Replaces the deputy with the restored guest in the same process, and returns the guest's stopped
    /// threads. An error destroys the process, so the caller must do a dry run and seize the deputy first.
    pub(super) fn restore(&self, mut guest: Guest) -> Result<Vec<ThreadId>, MoveError> {
        let pid = self.deputy.pid;
        // The deputy has no description of another session, whose guests may yet resume.
        let own = &self.source.export.files().open_files.lock_memory;
        guest
            .lock_memory
            .iter()
            .filter(|transit| own.owns(&transit.0))
            .for_each(|transit| transit.0.escape());
        self.deputy.open_exit_gate();
        self.source
            .guests
            .channels()
            .tell(&self.deputy, &ToDeputy::CommitRestore)?;
        if !super::seized::run_until_exec(pid)? {
            return Err(MoveError::DeputyEnded);
        }

        // Signals that the deputy forwarded before it ended become pending now, ahead of those that have
        // arrived since. Shut the channel down so that it reaches EOF even if another process holds its other
        // end.
        let _ = rustix::net::shutdown(self.deputy.channel(), rustix::net::Shutdown::Read);
        while self.read_messages()? != Received::End {}
        for message in self
            .source
            .guests
            .life_cycle()
            .handle(&self.deputy, LifeEvent::Drained)?
            .messages
        {
            if let FromDeputy::Signal(info) = message {
                guest.image.add_pending(Signal(info));
            }
        }

        PausePoint::AgentMoveRestore.reach();
        let id = ThreadId {
            outer: pid,
            inner: self.deputy.pid,
        };
        let present = guest.image.present.take().unwrap_or_default();
        let fill = |restore: &mut Restore| {
            let filler = restore.filler();
            let failed = MoveError::system("writing its memory");
            filler.fill_in_parallel(guest.precopy, &present).map_err(failed)?;
            while let Some(piece) = guest.pieces.pop_front() {
                filler.fill(&piece).map_err(failed)?;
                afield_image::sys::machine::free(piece);
            }
            Ok(())
        };

        let parts = RestoreDescriptors {
            files: &guest.files,
            closed_on_execve: &guest.closed_on_execve,
            kept: &guest.kept,
        };
        let before: Vec<Pid> = guest.image.threads.iter().map(|thread| thread.id).collect();
        let mut threads = restore_image(id, guest.image, &parts, fill)?;
        for (thread, before) in threads.iter_mut().zip(before) {
            thread.inner = before;
        }
        Ok(threads)
    }
}

/// Returns the file service's own open file for a descriptor to which the guest writes. The deputy opens those with record locks.
fn written_file(files: &FileService, object: &Inherited, locked: &[u64]) -> std::io::Result<Option<OwnedFd>> {
    let Inherited::File {
        node,
        inode,
        flags,
        offset,
        ..
    } = *object
    else {
        return Ok(None);
    };
    if locked.contains(&files.tree.resolve_placeholder(inode)) {
        return Ok(None);
    }

    let file = files.open_files.departing_writer(node, flags)?;
    if let Some(file) = &file {
        rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::from_bits_retain(flags))?;
        rustix::fs::seek(file, rustix::fs::SeekFrom::Start(offset as u64))?;
    }
    Ok(file)
}
