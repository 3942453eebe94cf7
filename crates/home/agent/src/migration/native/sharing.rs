//! Captures the shared memory of processes that migrate from home to a node.

use std::collections::HashMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirEntryExt, MetadataExt};

use afield_abi::rendezvous;
use afield_checkpoint::tree;
use afield_file_service::files::FileService;
use afield_home_sys::proc;
use afield_image::{Image, Pages};
use afield_link::migration::Refusal;
use afield_link::sharing::{ObjectId, SharedDescriptors};
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_linux::proc::Census;
use afield_sharing::{Object, Process, Survey};

use crate::migration::removed::{as_path, device_above, open_path};
use crate::migration::{Migrator, MoveError, UnusableFile};
use crate::process::placeholders::has_unreceived_descriptors;
use crate::process::supervisor::Sharers;

/// Opens the file behind a shared mapping. If the mapping's path is stale, searches the same directory for
/// another hard link. This is needed because `sem_open` maps a file under a temporary name and then links it
/// to the real name.
pub(super) fn find_by_name(object: &Object) -> Option<OwnedFd> {
    let (path, inode) = (as_path(&object.path), object.id.1);
    if fs::symlink_metadata(path).is_ok_and(|found| found.ino() == inode) {
        return open_path(path);
    }
    let mut entries = fs::read_dir(object.directory()?).ok()?.flatten();
    open_path(entries.find(|entry| entry.ino() == inode)?.path())
}

/// Opens the file behind a shared mapping, if a node is using that file. `device` is its device number.
fn find_on_nodes(migrator: &Migrator, object: &Object, device: u64) -> Option<OwnedFd> {
    migrator.sessions.all().iter().find_map(|session| {
        let files = session.export.files();
        files
            .tree
            .find_in_use(device, files.tree.inode_shown(device, object.id.1))
    })
}

/// Returns the path of one of a group's shared objects that another process could still map, by name or through
/// a descriptor.
pub(super) fn reachable_path(migrator: &Migrator, survey: &Survey) -> Option<String> {
    let find_file = |object: &Object| {
        find_by_name(object).or_else(|| {
            let device = device_above(as_path(&object.path))?;
            find_on_nodes(migrator, object, device)
        })
    };
    let object = survey.objects().into_iter().find(|object| {
        rendezvous::classify(&object.path, true).is_some()
            && (survey.open_files(object.id).next().is_some()
                || !object.is_memory && find_file(object).is_some())
    })?;
    Some(presentable(&String::from_utf8_lossy(&object.path)))
}

/// The shared memory objects of the stopped processes that migrate together.
pub(super) struct SharedObjects {
    pub(super) survey: Survey,
    /// Pids of the processes that migrate together, in the order in which the target creates them.
    pub(super) order: Vec<Pid>,
    /// The paths by which the target node opens the migrating processes' `MAP_SHARED` files. A value is
    /// `None` if the file is reachable only through its mappings. Such a file's contents are copied as
    /// memory.
    paths: HashMap<ObjectId, Option<Vec<u8>>>,
}

impl SharedObjects {
    pub(super) fn new(
        migrator: &Migrator,
        survey: Survey,
        order: Vec<Pid>,
        path_to: impl Fn(OwnedFd) -> Result<Vec<u8>, UnusableFile>,
    ) -> Result<Self, MoveError> {
        let mut paths = HashMap::new();
        for object in survey.objects().into_iter().filter(|object| !object.is_memory) {
            let find_open = || {
                let device = device_above(as_path(&object.path))?;
                let is_it =
                    |file: &OwnedFd| rustix::fs::fstat(file).is_ok_and(|status| status.st_dev == device);
                let mut open = survey.open_files(object.id).filter_map(|file| {
                    open_path(file.link()).filter(|opened| order.contains(&(file.tid)) || is_it(opened))
                });
                open.next().or_else(|| find_on_nodes(migrator, object, device))
            };
            let path = find_by_name(object).or_else(find_open).map(&path_to);
            paths.insert(object.id, path.transpose().map_err(MoveError::Mapped)?);
        }
        Ok(Self { survey, order, paths })
    }

    /// Gives each shared file mapping in `image` a path that the target machine can open. A file with no such
    /// path is marked to be copied as memory instead.
    pub(super) fn locate(&self, image: &mut Image) {
        for file in &mut image.files {
            match self.paths.get(&(file.device, file.inode)) {
                Some(Some(path)) => (file.path, file.deleted) = (path.clone(), false),
                Some(None) => file.memory = true,
                None => {}
            }
        }
    }

    /// Describes the descriptors of process `pid` that refer to shared memory objects.
    pub(super) fn descriptors(&self, pid: Pid) -> Result<SharedDescriptors, Refusal> {
        let is_copied = |object: &&Object| {
            object.path.starts_with(b"/memfd:") || self.paths.get(&object.id) == Some(&None)
        };
        // A descriptor in flight would still refer to the original.
        if self.survey.objects().iter().any(is_copied) && has_unreceived_descriptors(pid)? {
            return Err(Refusal::temporary(
                "descriptors that may refer to its shared memory are queued in one of its sockets",
            ));
        }

        self.survey
            .describe(pid, &self.order, &self.survey.carried(pid), |file| {
                let path = self.paths.get(&file.object.id).cloned().flatten();
                Ok((
                    0,
                    path.ok_or_else(|| {
                        format!("the file of its descriptor {} cannot be found", file.number)
                    })?,
                ))
            })
    }

    pub(super) fn assign_pages(&self, pid: Pid, image: &Image, pages: &mut Pages) -> Result<(), Refusal> {
        self.survey.assign_pages(pid, &self.order, image, pages)
    }

    /// Fails if a process that the survey could not inspect may use memory that the move would copy.
    pub(super) fn check_hidden_users(&self) -> Result<(), Refusal> {
        let mut copied = self.survey.objects();
        copied.retain(|object| object.is_memory || self.paths.get(&object.id) == Some(&None));
        if copied.is_empty() {
            return Ok(());
        }

        // A fork has mapped no page until it uses one.
        let is_fork =
            |child, parent| proc::parent(child) == Some(parent) && tree::is_fork(child) != Some(false);
        let is_related = |pid| {
            self.order
                .iter()
                .any(|&member| is_fork(pid, member) || is_fork(member, pid))
        };
        let relatives = self
            .order
            .iter()
            .flat_map(|&member| tree::children(member).into_iter().chain(proc::parent(member)));
        let outsiders = relatives
            .filter(|pid| !self.order.contains(pid))
            .map(|pid| (pid, pid));

        let why = match (
            Census::of(outsiders).doubt(is_related),
            self.survey.mapped_elsewhere(&copied)?,
        ) {
            (Some(doubt), _) => format!("another process may share its memory: {doubt}"),
            (_, Some(object)) => format!(
                "it shares {} with a process that may not be inspected",
                presentable(&String::from_utf8_lossy(&object.path))
            ),
            _ => return Ok(()),
        };
        // That process may be exiting.
        Err(Refusal {
            may_be_temporary: true,
            ..Refusal::new(format!("{why}; move it after that process has ended"))
        })
    }
}

/// Records that `pids` are about to leave home. Fails while a process that may join them is on its way.
pub(super) fn depart(sharers: &mut Sharers, migrator: &Migrator, pids: Vec<Pid>) -> Result<(), Refusal> {
    if !sharers.arriving.is_empty() {
        return Err(Refusal::temporary(
            "another process of its job is coming home to share memory",
        ));
    }
    sharers
        .departed
        .retain(|&process| !with_forks(migrator, process).is_empty());
    sharers.departed.extend(
        pids.into_iter()
            .filter_map(|pid| Some((pid, proc::start_time(pid)?))),
    );
    Ok(())
}

/// Returns `pid`, unless it has exited, and the guests that have descended from it since it left home.
pub(crate) fn with_forks(migrator: &Migrator, (pid, start): (Pid, u64)) -> Vec<Pid> {
    let mut pids = match proc::start_time(pid) {
        Some(time) if time == start => vec![pid],
        Some(_) => return Vec::new(),
        None => Vec::new(),
    };
    for session in migrator.sessions.all() {
        let forks = session
            .guests
            .all_deputies()
            .into_iter()
            .filter(|guest| guest.job == pid && guest.pid != pid);
        pids.extend(forks.map(|guest| guest.pid));
    }
    pids
}

/// Returns the path of a file that would bring the processes `pids` back home if they moved to `target`.
pub(super) fn changing_path(files: &FileService, pids: &[Pid]) -> Option<String> {
    let all: Vec<_> = pids
        .iter()
        .map(|&pid| Process {
            pid,
            tid: pid,
            may_join: true,
        })
        .collect();
    afield_sharing::read_mappings(&all, pids)
        .iter()
        .find_map(|mapping| {
            let (file, &reader) = (open_path(as_path(&mapping.path))?, mapping.pids.first()?);
            files
                .cache
                .may_have_writer(file.as_fd(), reader)
                .then(|| mapping.name())
        })
}
