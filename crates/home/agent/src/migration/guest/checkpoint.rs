//! Checkpoint-specific operations on guests. The other steps of a checkpoint reuse the migration code.

use std::collections::HashMap;

use afield_abi::syscalls::HOME_LIMITS;
use afield_home_sys::process::limit_of;
use afield_link::migration::Refusal;
use afield_link::wire::Inherited;
use afield_linux::Pid;

use super::Guests;
use crate::migration::checkpoint::Resolver;
use crate::migration::driver::{Described, Snapshot, Source};
use crate::migration::{MoveError, removed};

/// Maximum number of attempts to flush a guest's buffered output to its reader before a checkpoint.
const DRAIN_ATTEMPTS: u32 = 4;

impl Guests<'_> {
    /// Records that the node already tracks the dirty pages of guest `pid`. The previous checkpoint left the
    /// tracking on, so nothing is sent to the node.
    pub(in crate::migration) fn assume_tracked(&mut self, pid: Pid) {
        self.tracked = Some(pid);
    }

    /// Flushes a stopped guest's buffered output before a checkpoint. The readers of the guest's pipes must
    /// still be running, or a full pipe would block the flush.
    ///
    /// Also waits for the deputies of exited guests to exit, so that home's process tree matches the node's.
    pub(in crate::migration) fn settle(&self, pid: Pid) -> Result<(), Refusal> {
        let member = self.member(pid)?;
        (1..DRAIN_ATTEMPTS).fold(member.drain_streams(), |drained, _| {
            drained.or_else(|_| member.drain_streams())
        })
    }

    /// Captures a stopped guest's state for a checkpoint. Also returns a callback that gives the file at home
    /// behind each of the guest's descriptors. For files held by the deputy, the callback returns a duplicate
    /// descriptor.
    pub(in crate::migration) fn describe_with_files(
        &mut self,
        pid: Pid,
        order: &[Pid],
    ) -> Result<(Snapshot, Resolver<'_>), Refusal> {
        let Described { deputy, mut snapshot } = self.describe(pid, order)?;
        super::refuse_semaphores(&snapshot.image)?;
        snapshot.image.save_nice(pid)?;
        let (guest, session) = (&mut snapshot.guest, self.source);
        for (resource, limit) in (0..).zip(&mut guest.spawn.limits) {
            if HOME_LIMITS.contains(&resource) {
                *limit = limit_of(pid, resource);
            }
        }

        // No file has handle 0. The reply shows that the deputy has handled all earlier messages.
        let mut files = HashMap::from([(0, session.calls.shared().fetch(&deputy, 0))]);
        for object in guest
            .spawn
            .descriptors
            .iter()
            .map(|open| &open.object)
            .chain(&guest.mapped)
        {
            if let Some(handle) = object.handle() {
                let file = files
                    .entry(handle)
                    .or_insert_with(|| session.calls.shared().fetch(&deputy, handle));
                file.as_ref()
                    .ok_or_else(|| Refusal::temporary("its deputy does not provide its open files"))?;
            }
        }

        let resolve = move |object: &Inherited| match (object.handle(), object) {
            (Some(handle), _) => {
                crate::migration::checkpoint::duplicate(files.get(&handle).and_then(Option::as_ref))
            }
            (
                _,
                Inherited::File {
                    node, path, inode, ..
                },
            ) => removed::guests_file(session, *node, path, *inode).map_err(MoveError::Used),
            _ => Err(MoveError::ImageMismatch),
        };
        Ok((snapshot, Box::new(resolve)))
    }

    /// Resumes a guest after a checkpoint, leaving dirty-page tracking on. The guest's memory must already
    /// have been read. Returns `false` if the tracking cannot continue.
    pub(in crate::migration) fn resume_tracked(&mut self, pid: Pid) -> bool {
        if self.tracked == Some(pid)
            && let Some(member) = self.stopped.remove(&pid)
        {
            member.take_back(None);
            if let Ok(Ok(())) = self.source.link.node().round(pid) {
                self.tracked = None;
                return true;
            }
        }
        false
    }

    /// Leaves the checkpointed guests stopped for good, for `afield checkpoint --exit`. The node kills the
    /// guests once their deputies have died.
    pub(in crate::migration) fn abandon(&mut self) {
        self.tracked = None;
        self.stopped.clear();
    }
}
