//! Shared memory of native processes that leave home.

use std::collections::HashMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::sync::Arc;

use afield_image::{Image, Pages};
use afield_link::moving::Refusal;
use afield_link::sharing::{ObjectId, SharedDescriptors};
use afield_sharing::{Object, Survey, may_share};

use super::super::Agent;
use super::super::group::{Source, all_pids};
use super::super::moving::Failure;
use super::super::removed::{Aliases, as_path, directory_above, open_path};
use super::super::session::Session;
use super::{Process, refuse_foreign};

/// Native processes that are being stopped. They continue when this is dropped.
pub(super) struct Natives<'a> {
    agent: &'a Agent,
    pub(super) stopped: Vec<Process>,
    /// The most recent one.
    pub(super) survey: Survey,
}

impl<'a> Natives<'a> {
    pub(super) fn new(agent: &'a Agent) -> Self {
        Self {
            agent,
            stopped: Vec::new(),
            survey: Survey::default(),
        }
    }
}

impl Source for Natives<'_> {
    fn sharers(&mut self, seeds: &[u32]) -> Result<(Vec<u32>, bool), Refusal> {
        let program = |pid: u32| fs::read_link(format!("/proc/{pid}/exe")).ok();
        let (own, sessions) = (program(std::process::id()), self.agent.sessions());
        let process = |pid: u32| {
            let is_deputy = sessions.iter().any(|session| session.deputy(pid).is_some());
            Some(afield_sharing::Process {
                pid,
                tid: pid as i32,
                may_join: Some(program(pid)?) != own && !is_deputy,
            })
        };
        let all: Vec<_> = all_pids()
            .filter(|pid| *pid != std::process::id())
            .filter_map(process)
            .collect();
        let joining = all
            .iter()
            .filter(|process| process.may_join && seeds.contains(&process.pid));
        self.survey = Survey::take(&all, &joining.map(|process| process.pid).collect::<Vec<_>>());
        if let Some(pid) = self.survey.outsider() {
            return Err(format!(
                "it shares a memfd with process {pid}, which runs on a node; move that process home first"
            )
            .into());
        }
        let is_named = |object: &&Object| object.is_posix() && find_by_name(object).is_some();
        Ok((self.survey.members(), self.survey.objects().iter().any(is_named)))
    }

    fn stop(&mut self, pid: u32) -> Result<bool, Failure> {
        refuse_foreign(pid, self.agent.supervisor_above(pid).is_some())?;
        self.stopped.push(Process::stop(pid)?);
        Ok(may_share(pid as i32))
    }
}

/// Finds a file by its path or by another link in its directory: `sem_open` maps a temporary name and then links the real one.
fn find_by_name(object: &Object) -> Option<OwnedFd> {
    let (path, inode) = (as_path(&object.path), object.id.1);
    if fs::symlink_metadata(path).is_ok_and(|found| found.ino() == inode) {
        return open_path(path);
    }
    let mut entries = fs::read_dir(object.directory()?).ok()?.flatten();
    open_path(entries.find(|entry| entry.ino() == inode)?.path())
}

/// The shared objects of a stopped group.
pub(super) struct SharedObjects {
    survey: Survey,
    /// The members, in the order in which the target creates them.
    order: Vec<u32>,
    /// Where the target finds each file. `None`: only the group's mappings reach it, so it moves as memory.
    paths: HashMap<ObjectId, Option<Vec<u8>>>,
    pub(super) aliases: Aliases,
}

impl SharedObjects {
    pub(super) fn new(
        agent: &Agent,
        survey: Survey,
        order: Vec<u32>,
        target: &Arc<Session>,
    ) -> Result<Self, String> {
        let aliases = Aliases::new(target);
        let mut paths = HashMap::new();
        for object in survey.objects().into_iter().filter(|object| !object.is_memory) {
            let find_open = || {
                let ((_, device), inode) = (directory_above(as_path(&object.path))?, object.id.1);
                let is_it =
                    |file: &OwnedFd| rustix::fs::fstat(file).is_ok_and(|status| status.st_dev == device);
                let of_guests = |session: &Arc<Session>| {
                    session
                        .files
                        .find_in_use(device, session.files.inode_shown(device, inode))
                };
                let mut open = survey.open_files(object.id).filter_map(|file| {
                    open_path(file.link())
                        .filter(|opened| order.contains(&(file.tid as u32)) || is_it(opened))
                });
                open.next()
                    .or_else(|| agent.sessions().iter().find_map(of_guests))
            };
            let path = find_by_name(object)
                .or_else(find_open)
                .map(|file| aliases.path_to(file));
            paths.insert(
                object.id,
                path.transpose().map_err(|why| format!("it has mapped {why}"))?,
            );
        }
        Ok(Self {
            survey,
            order,
            paths,
            aliases,
        })
    }

    /// Replaces the paths of shared files in a member's image.
    pub(super) fn locate(&self, image: &mut Image) {
        for file in &mut image.files {
            match self.paths.get(&(file.device, file.inode)) {
                Some(Some(path)) => (file.path, file.deleted) = (path.clone(), false),
                Some(None) => file.memory = true,
                None => {}
            }
        }
    }

    /// A member's descriptors of shared objects.
    pub(super) fn descriptors(&self, pid: u32) -> Result<SharedDescriptors, Refusal> {
        self.survey
            .describe((pid, &self.order), &self.survey.carried(pid), |file| {
                let path = self.paths.get(&file.object.id).cloned().flatten();
                Ok((
                    0,
                    path.ok_or_else(|| {
                        format!("the file of its descriptor {} cannot be found", file.number)
                    })?,
                ))
            })
    }

    pub(super) fn assign_pages(&self, pid: u32, image: &Image, pages: &mut Pages) {
        self.survey.assign_pages((pid, &self.order), image, pages);
    }

    /// The members that the target creates before this one.
    pub(super) fn before(&self, pid: u32) -> Vec<u32> {
        self.order
            .iter()
            .copied()
            .take_while(|other| *other != pid)
            .collect()
    }
}
