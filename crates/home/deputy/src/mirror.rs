//! Mirrors the guest's descriptor table in the deputy, so that tools such as `lsof` see the guest's open
//! files.
//!
//! Descriptors that the deputy already holds are renumbered to match the guest's. They are not duplicated,
//! since a duplicate would keep the file open after the guest closes it. The guest's other files appear as
//! `O_PATH` descriptors, which do not affect locks or count as readers or writers.
//!
//! The mirror is only informational, and lags because the node polls (`afield_daemon::open_files`). If a
//! descriptor number is taken, the file appears under a different one.
//!
//! # Differences from Linux
//!
//! Descriptors from [`DESCRIPTORS_REPORTED_MAX`] on, node-local pipes and `epoll` instances, and private files are missing.
//! Files have no access mode letter. Duplicate descriptors and `/dev/null` are not counted as uses. A socket watched
//! with `EPOLLET` may appear under another number if it had unread input, and may report `EPOLLOUT` once more when
//! it gets its number. A renumbered descriptor is listed twice while an earlier call still blocks on it. A
//! few of the deputy's own descriptors appear at 220 and higher, and `lsof -K` also shows the agent's.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use afield_home_sys::{proc, process};
use afield_link::control::{DESCRIPTORS_REPORTED_MAX, DescriptorChange};
use afield_link::wire::Inherited;
use afield_proto::messages::FromDeputy;
use rustix::fs::{Mode, OFlags};

use crate::handles::FileKind;
use crate::high_fds::dup_to_high_fd;
use crate::{Deputy, move_to_high_fd};

/// Number of descriptor slots that the deputy keeps free for the guest's future opens. Descriptors that only
/// make the guest's files visible to `lsof` may not use these slots.
const RESERVED_DESCRIPTORS: usize = 64;

/// Makes the guest's open files appear in the deputy's `/proc/PID/fd`, for tools such as `lsof`. The node
/// reports the guest's descriptor table, and the deputy opens matching `O_PATH` descriptors.
#[derive(Debug, Default)]
pub struct Mirror {
    guest: BTreeMap<u32, Inherited>,
    /// `O_PATH` descriptors that show the guest's files to tools such as `lsof`. The key is the guest's
    /// descriptor number. The deputy uses the same number if it is free.
    placeholders: BTreeMap<u32, (Inherited, OwnedFd)>,
    /// The guest's descriptor numbers that the deputy has yet to mirror. The deputy keeps an `O_PATH`
    /// descriptor for each of the guest's files, so that `lsof` at home lists the files.
    missing: BTreeSet<u32>,
    /// The deputy's pending request to the agent for an `O_PATH` descriptor of a guest's open file. Holds the
    /// guest's descriptor number and the file's identity.
    requested: Option<(u32, Inherited)>,
}

impl Mirror {
    /// Updates the deputy's descriptor table to reflect changes in the guest's.
    pub fn change(&mut self, deputy: &Deputy, changes: &[DescriptorChange]) {
        for DescriptorChange { number, target } in changes {
            match target {
                None => self.guest.remove(number),
                Some(target) => self.guest.insert(*number, target.clone()),
            };
        }

        let guest = &self.guest;
        self.placeholders
            .retain(|number, (held, _)| guest.get(number) == Some(held));
        self.move_objects(deputy);
        for (&number, (_, file)) in &mut self.placeholders {
            if file.as_raw_fd() != number as i32
                && let Some(moved) = dup_if_free(&*file, number)
            {
                *file = moved;
            }
        }

        self.missing.clear();
        for (number, held) in self.guest.clone() {
            match held {
                _ if self.placeholders.contains_key(&number) => {}
                Inherited::Held(handle) => self.show_object(deputy, number, handle),
                Inherited::Device { name, .. } => self.show_device(deputy, number, name),
                _ => drop(self.missing.insert(number)),
            }
        }

        // If not all fit, the lowest numbers are shown, in whatever order they were reported.
        if !self.has_capacity(deputy) {
            for number in &self.missing {
                if let Some(last) = self.placeholders.last_entry().filter(|last| last.key() > number) {
                    last.remove();
                }
            }
        }
        self.request_next(deputy);
    }

    /// Stores `way`, an `O_PATH` descriptor from the agent for a file that the guest has open. The deputy
    /// holds such descriptors so that `lsof` at home lists the guest's files.
    ///
    /// Drops `way` if it is no longer needed. Then asks the agent for the next missing descriptor, if any.
    pub fn handle_path_reply(&mut self, deputy: &Deputy, way: Option<OwnedFd>) {
        if let (Some((number, held)), Some(way)) = (self.requested.take(), way)
            && self.guest.get(&number) == Some(&held)
            && !self.placeholders.contains_key(&number)
        {
            let way = to_number(way, number).unwrap_or_else(move_to_high_fd);
            self.placeholders.insert(number, (held, way));
        }
        self.request_next(deputy);
    }

    /// Asks the agent for an `O_PATH` descriptor of another of the guest's open files. The deputy holds such
    /// descriptors so that `lsof` shows the files. Only one request is outstanding at a time.
    fn request_next(&mut self, deputy: &Deputy) {
        while self.requested.is_none()
            && self.has_capacity(deputy)
            && let Some(number) = self.missing.pop_first()
        {
            if let Some(held @ &Inherited::File { node, .. }) = self.guest.get(&number) {
                self.requested = Some((number, held.clone()));
                deputy
                    .channel
                    .send_message(0, &FromDeputy::RequestPathFd { node });
            }
        }
    }

    /// Closes the informational descriptors once the guest's own files approach the limit.
    pub fn shrink(&mut self, deputy: &Deputy) {
        let used = deputy.open_files.lock().count() + self.placeholders.len();
        if !self.placeholders.is_empty()
            && used > RESERVED_DESCRIPTORS
            && used as u64 > process::limit(libc::RLIMIT_NOFILE).0 / 4 * 3
        {
            self.placeholders.clear();
        }
    }

    /// Returns whether the deputy can spare another descriptor for showing a guest's file to `lsof`. Such
    /// descriptors count against `RLIMIT_NOFILE`, so they must not crowd out the guest's real opens.
    fn has_capacity(&self, deputy: &Deputy) -> bool {
        let (limit, _) = process::limit(libc::RLIMIT_NOFILE);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let shown = self.placeholders.len();
        let most = (DESCRIPTORS_REPORTED_MAX as usize).min(limit / 8);
        shown < most && deputy.open_files.lock().count() + shown + RESERVED_DESCRIPTORS < limit
    }

    /// Renumbers the deputy's descriptors to match the guest's. Tools such as `lsof` then show each file
    /// under the number that the guest uses.
    fn move_objects(&mut self, deputy: &Deputy) {
        let mut numbers: HashMap<u64, Vec<u32>> = HashMap::new();
        for (&number, held) in &self.guest {
            if let Inherited::Held(handle) = *held {
                numbers.entry(handle).or_default().push(number);
            }
        }
        // One descriptor may occupy another's target number, so the first pass moves it aside.
        for steps_aside in [true, false] {
            for (&handle, wanted) in &numbers {
                if self.has_capacity(deputy) {
                    self.move_object(deputy, handle, wanted, steps_aside);
                }
            }
        }
    }

    fn move_object(&mut self, deputy: &Deputy, handle: u64, wanted: &[u32], steps_aside: bool) {
        let Some(object) = deputy.open_files.get(handle) else {
            return;
        };

        let own = object.file.as_raw_fd() as u32;
        // Closing a descriptor of a regular file would release its record locks. Registering a new descriptor
        // with epoll would report unread input as a new edge.
        let stays = object.kind == FileKind::Regular
            || deputy.signals.is_async_fd(object.file.as_fd())
            || deputy
                .open_files
                .readiness
                .has_input_edge(handle, object.file.as_fd());
        if stays || wanted.contains(&own) {
            return;
        }

        let place = wanted.iter().find_map(|number| {
            self.placeholders.remove(number);
            dup_if_free(&*object.file, *number)
        });
        let place = place.or_else(|| {
            let is_in_the_way = steps_aside && self.guest.contains_key(&own);
            is_in_the_way.then(|| dup_to_high_fd(&*object.file)).flatten()
        });
        if let Some(place) = place {
            // Operations in progress keep using the old descriptor.
            let former = {
                let mut handles = deputy.open_files.lock();
                handles.replace(handle, place)
            };
            let now = deputy.open_files.get(handle);
            if let (Some(former), Some(now)) = (former, now) {
                deputy
                    .open_files
                    .readiness
                    .moved(handle, former.as_fd(), now.file.as_fd());
            }
        }
    }

    /// Makes the guest's duplicate descriptor `number` visible to tools such as `lsof`. The deputy holds the
    /// file only once, under the id `handle`, so it opens an extra `O_PATH` descriptor at `number`.
    fn show_object(&mut self, deputy: &Deputy, number: u32, handle: u64) {
        let Some(object) = deputy.open_files.get(handle) else {
            return;
        };
        let own = object.file.as_raw_fd();
        if own == number as i32 || !self.has_capacity(deputy) {
            return;
        }
        let (directory, path) = proc::resolve(&format!("self/fd/{own}"));
        let way = rustix::fs::openat(directory, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        if let Some(way) = way.ok().and_then(|way| to_number(way, number).ok()) {
            self.placeholders.insert(number, (Inherited::Held(handle), way));
        }
    }

    /// Makes a guest's open device, such as `/dev/null`, visible to `lsof` at home. The guest opened the
    /// device on the node, so the deputy opens a matching `O_PATH` descriptor at `number`.
    fn show_device(&mut self, deputy: &Deputy, number: u32, name: String) {
        if !self.has_capacity(deputy) {
            return;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let way = rustix::fs::open(format!("/dev/{name}"), flags, Mode::empty());
        if let Some(way) = way.ok().and_then(|way| to_number(way, number).ok()) {
            self.placeholders
                .insert(number, (Inherited::Device { name, flags: 0 }, way));
        }
    }
}

/// Moves `file` to descriptor `number`. Returns it unchanged as `Err` if that number is in use.
fn to_number(file: OwnedFd, number: u32) -> Result<OwnedFd, OwnedFd> {
    match file.as_raw_fd() == number as i32 {
        true => Ok(file),
        false => dup_if_free(&file, number).ok_or(file),
    }
}

/// Duplicates `file` to descriptor `number` if that is free. Never replaces a descriptor, because another
/// thread may be allocating one concurrently.
fn dup_if_free(file: impl AsFd, number: u32) -> Option<OwnedFd> {
    let copy = rustix::io::fcntl_dupfd_cloexec(file, number as i32).ok()?;
    (copy.as_raw_fd() == number as i32).then_some(copy)
}
