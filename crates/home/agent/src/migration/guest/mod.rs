//! Stops guests on a node and fetches their state, so that they can migrate elsewhere.

mod checkpoint;
pub(super) mod deputy;
pub(super) mod locks;

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::state::descriptors::REMOVED_DIRECTORY;
use afield_descriptors::open_files::refuse;
use afield_file_service::files::Offer;
use afield_image::Image;
use afield_link::migration::{MovedGuest, PrecopyStart, Refusal};
use afield_link::wire::{Descriptor, Inherited, Usage};
use afield_linux::Pid;

use self::deputy::Migration;
use super::driver::{Described, Failure, Sharers, Sink, Snapshot, Source, Tracked};
use super::mappings::split_jobs::Homecoming;
use super::memory::MemoryReader;
use super::removed::{self, Aliases, has_name};
use super::stopped::Awake;
use super::{MoveError, UnusableFile, flatten_refusal, flatten_reply, swap};
use crate::process::deputies::DeputyEntry;
use crate::process::undo;
use crate::session::Session;

pub(super) struct Guests<'a> {
    source: &'a Arc<Session>,
    /// The session with the target node; `None` if the guests migrate home.
    target: Option<&'a Arc<Session>>,
    aliases: Option<Aliases>,
    tracked: Option<Pid>,
    stopped: HashMap<Pid, Migration<'a>>,
    /// The state of each stopped guest, by pid, as captured by the migration's source node. `describe`
    /// consumes a guest's entry.
    departed: HashMap<Pid, MovedGuest>,
    /// The resources that each stopped guest has used on the source node, by pid.
    usages: HashMap<Pid, Usage>,
    awake: Vec<Awake<'a>>,
    offers: Vec<Offer>,
    /// Set if other guests of the job may have to come home too.
    pub(super) homecoming: Option<Homecoming<'a>>,
}

impl<'a> Guests<'a> {
    pub(super) fn new(
        source: &'a Arc<Session>,
        target: Option<&'a Arc<Session>>,
        named: &Arc<DeputyEntry>,
    ) -> Result<Self, Refusal> {
        Ok(Self {
            source,
            target,
            aliases: target.map(Aliases::new),
            tracked: None,
            stopped: HashMap::new(),
            departed: HashMap::new(),
            usages: HashMap::new(),
            offers: Vec::new(),
            homecoming: None,
            awake: vec![Awake::new(source, named)?],
        })
    }

    /// Builds a migrating guest's snapshot from the state that its node has sent. Adds what only home knows,
    /// such as the guest's record locks and the file paths to use on the target machine.
    fn snapshot(&self, deputy: &Arc<DeputyEntry>, mut guest: MovedGuest) -> Result<Snapshot, MoveError> {
        if guest.spawn.pid != deputy.pid {
            return Err(MoveError::WrongProcess(self.name().to_owned()));
        }
        guest.spawn.is_spread = deputy.job_record.supervisor.is_some();

        for Descriptor { number, object } in &mut guest.spawn.descriptors {
            if matches!(*object, Inherited::File { node, .. } if deputy.status.lock().locks.contains(node)) {
                guest.locked.push(*number);
            }
            self.refuse_removed_directory(*number, object)?;
            self.expose(deputy, object)
                .map_err(|file| MoveError::Descriptor(*number, file))?;
        }

        for file in &mut guest.mapped {
            self.expose(deputy, file).map_err(MoveError::Mapped)?;
        }

        let image = Image::decode(&guest.image).map_err(MoveError::UndecodableImage)?;
        if self.target.is_some_and(|target| !target.export.view().is_plain()) {
            refuse_semaphores(&image)?;
        }
        Ok(Snapshot { guest, image })
    }

    /// Lets the target use the open files to which a stopped guest writes.
    fn offer_writers(&self, deputy: &Arc<DeputyEntry>, guest: &MovedGuest) -> std::io::Result<Vec<Offer>> {
        // The target's layers would not see such a file being opened.
        let is_tracked = undo::files_of(deputy).is_some() || deputy.job_record.recovery.journal().is_some();
        let Some(target) = self
            .target
            .filter(|it| !is_tracked && it.export.view().is_plain())
        else {
            return Ok(Vec::new());
        };

        let mut offers = Vec::new();
        for descriptor in &guest.spawn.descriptors {
            if let Inherited::File { node, flags, .. } = descriptor.object
                && !deputy.status.lock().locks.contains(node)
                && let Some(file) = self
                    .source
                    .export
                    .files()
                    .open_files
                    .departing_writer(node, flags)?
            {
                offers.push(target.export.files().open_files.offer(deputy.pid, file)?);
            }
        }
        Ok(offers)
    }

    /// Only home can tell: a node also shows a directory as deleted when it has merely dropped the cached name.
    fn refuse_removed_directory(&self, number: u32, object: &Inherited) -> Result<(), MoveError> {
        if let Inherited::File {
            node,
            path,
            inode,
            flags,
            ..
        } = object
            && flags & libc::O_DIRECTORY as u32 != 0
        {
            let file = removed::guests_file(self.source, *node, path, *inode)
                .map_err(|file| MoveError::Descriptor(number, file))?;
            let link = afield_linux::proc::link(&format!("thread-self/fd/{}", file.as_raw_fd()))?;
            if link.ends_with(b" (deleted)") {
                return Err(refuse(REMOVED_DIRECTORY, number, &link).into());
            }
        }
        Ok(())
    }

    /// Ensures that a guest can still use an open or mapped file after migrating. For a descriptor held at
    /// home, gives the deputy a copy if it has none. For a file opened through FUSE, stores a path in
    /// `object` that the target node can open.
    fn expose(&self, deputy: &Arc<DeputyEntry>, object: &mut Inherited) -> Result<(), UnusableFile> {
        // The guest may have received it from another guest, and not used it yet.
        if let Some(handle) = object.handle() {
            self.source.calls.shared().try_lend(deputy, handle)?;
        }

        if let (
            Inherited::File {
                node, path, inode, ..
            },
            Some(aliases),
        ) = (object, &self.aliases)
        {
            let file = removed::guests_file(self.source, std::mem::take(node), path, *inode)?;
            *inode = aliases.expected_inode(&file)?;
            *path = aliases.path_to(file)?;
        }
        Ok(())
    }

    fn member(&self, pid: Pid) -> Result<&Migration<'a>, MoveError> {
        self.stopped.get(&pid).ok_or(MoveError::NOT_STOPPED)
    }
}

/// Fails if the guest needs its deputy's semaphores, which neither a checkpoint nor a restricted node can reach.
fn refuse_semaphores(image: &Image) -> Result<(), Refusal> {
    match image.files.iter().any(|file| file.semaphore().is_some()) {
        true => Err("it uses a semaphore at home; move it home first".into()),
        false => Ok(()),
    }
}

impl Source for Guests<'_> {
    fn name(&self) -> &str {
        self.source.link.name()
    }

    fn sharers(&mut self, seeds: &[Pid]) -> Result<Sharers, Refusal> {
        let source = self.source;
        let companions = self.homecoming.iter().flat_map(Homecoming::companions);
        let sharers = source
            .link
            .node()
            .sharers(seeds.iter().copied().chain(companions).collect());
        let sharers = sharers.map_err(|error| MoveError::link(source.link.name(), error))?;
        let mut files = sharers
            .posix_objects
            .iter()
            .filter_map(|(path, inode)| removed::mapped_file(&source.export, path, *inode));
        Ok(Sharers {
            pids: sharers.pids,
            has_names: files.any(|file| has_name(&file)),
        })
    }

    fn track(&mut self, pid: Pid) -> Result<Tracked, Refusal> {
        let (source, deputy) = (
            self.source,
            self.source.guests.deputy(pid).ok_or(MoveError::Ended)?,
        );
        if self.target.is_some()
            && source
                .export
                .files()
                .callers
                .capability_overrides()
                .of(pid)
                .is_some()
        {
            // Another process would open its files at the target.
            return Err("it has capabilities that its user lacks".into());
        }
        if swap::file_of(&deputy).is_some() {
            return Err("it is frozen to disk".into());
        }
        self.tracked = Some(pid);
        let PrecopyStart { guest, pause_ns } =
            flatten_refusal(source.link.name(), source.link.node().precopy(pid))?;
        flatten_reply(source.link.name(), source.link.node().round(pid))?;
        Ok(Tracked {
            snapshot: self.snapshot(&deputy, guest)?,
            pause: Duration::from_nanos(pause_ns),
        })
    }

    fn next_round(
        &mut self,
        pid: Pid,
        dirty_bytes: RangeInclusive<u64>,
    ) -> Result<Option<Duration>, MoveError> {
        let begun = self
            .source
            .link
            .node()
            .next_round(pid, *dirty_bytes.start(), *dirty_bytes.end());
        Ok(flatten_reply(self.name(), begun)?.map(Duration::from_nanos))
    }

    fn stop(&mut self, pid: Pid) -> Result<bool, Failure> {
        let source = self.source;
        let deputy = source
            .guests
            .deputy(pid)
            .ok_or_else(|| Refusal::temporary("it is starting or ending"))?;
        self.awake.push(Awake::new(source, &deputy)?);

        let member = Migration { source, deputy };
        // A guest that is frozen to disk has been stopped in this way already.
        let is_on_disk = swap::file_of(&member.deputy).is_some();
        member.pause()?;

        let departed = flatten_refusal(
            source.link.name(),
            source
                .link
                .node()
                .depart(pid, is_on_disk || self.tracked == Some(pid)),
        );
        let guest = departed.map_err(|refusal| {
            member.take_back(self.target);
            match refusal.is_temporary {
                true => Failure::Busy(refusal),
                false => Failure::Refused(refusal),
            }
        })?;
        let may_share = !guest.sharers.is_empty();
        self.stopped.insert(pid, member);
        self.departed.insert(pid, guest);
        // A mapping that was reported before the move began may exist only now.
        Ok(may_share
            || self
                .homecoming
                .as_ref()
                .is_some_and(|it| !it.companions().is_empty()))
    }

    fn describe(&mut self, pid: Pid, order: &[Pid]) -> Result<Described, Refusal> {
        let mut guest = self.departed.remove(&pid).ok_or(MoveError::NOT_STOPPED)?;
        let member @ Migration { source, deputy } = self.member(pid)?;
        source.calls.placeholders().check(pid)?;
        if source.export.files().labels.of(pid).is_some() {
            return Err(Refusal::temporary(afield_image::Refusal::ChosenLabel.to_string()));
        }

        if !guest.sharers.is_empty() {
            flatten_refusal(source.link.name(), source.link.node().shared(pid, order.to_vec()))?
                .add_to(&mut guest);
        }
        let offers = self.offer_writers(deputy, &guest)?;
        let snapshot = self.snapshot(deputy, guest)?;
        member.drain_streams()?;
        member.refuse_locks(&snapshot.guest)?;
        let deputy = Arc::clone(deputy);
        self.offers.extend(offers);
        self.usages.insert(pid, snapshot.image.local_usage);
        Ok(Described { deputy, snapshot })
    }

    fn path_of(&self, inode: u64) -> std::path::PathBuf {
        self.source.export.files().tree.shown_path(inode, None)
    }

    fn hand_over(&mut self, pid: Pid) -> Result<(), MoveError> {
        self.member(pid)?.hand_over(self.target)
    }

    fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError> {
        if let Some(file) = self
            .stopped
            .get(&pid)
            .and_then(|member| swap::file_of(&member.deputy))
        {
            file.read(sink)?;
        }
        let mut pieces = MemoryReader::new(self.source, pid);
        while let Some(mut piece) = pieces.next()? {
            sink(&mut piece)?;
        }
        Ok(())
    }

    fn commit(&mut self, pid: Pid) -> Result<(), MoveError> {
        self.member(pid)?.commit(self.target)
    }

    fn retire(&mut self, pid: Pid) {
        if let Some(member) = self.stopped.remove(&pid) {
            if self.target.is_none() {
                member.retire();
            }
            super::mappings::split_jobs::note_departure(self.source, self.target, &member.deputy);

            let mut status = member.deputy.status.lock();
            status.mobility.swap.file = None;
            status
                .usage
                .earlier
                .add(&self.usages.remove(&pid).unwrap_or_default());
            let (own, children) = (status.usage.earlier, status.usage.children);
            drop(status);
            // No node will report the exit of a process that is at home.
            if let (None, Some(supervisor)) = (self.target, &member.deputy.job_record.supervisor) {
                supervisor.charge(pid, own, &children);
            }
        }
    }

    fn resume(&mut self) {
        self.stopped
            .values()
            .for_each(|member| member.take_back(self.target));
        let tracked = self.tracked.take().filter(|pid| !self.stopped.contains_key(pid));
        for pid in self.stopped.drain().map(|(pid, _)| pid).chain(tracked) {
            self.source.guests.end_on_error(self.source.link.node().stay(pid));
        }
    }
}
