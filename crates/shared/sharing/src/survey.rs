//! Finds the processes that share memory with given ones, directly or through others.

use std::collections::{HashMap, HashSet};

use afield_link::sharing::ObjectId;
use afield_linux::Pid;

use crate::procfs::{self, Object, OpenFile, View};

/// A local process to examine for shared memory.
#[derive(Debug, Clone, Copy)]
pub struct Process {
    /// The process's pid at home.
    pub pid: Pid,
    /// The id under which the process appears in the local `/proc`. It may differ from the process's pid at
    /// home.
    pub tid: Pid,
    /// Whether process `pid` may be migrated together with others that share its memory. False for afield's
    /// own processes, which only hold descriptors on behalf of guests.
    pub may_join: bool,
}

/// One process's use of shared memory and mapped files, through mappings and through descriptors.
#[derive(Debug)]
pub(crate) struct User {
    pub(crate) process: Process,
    pub(crate) views: Vec<View>,
    pub(crate) files: Vec<OpenFile>,
    pub(crate) is_member: bool,
}

impl User {
    /// Returns the shared memory and mapped files that this process uses. Any other process that uses one of
    /// them must migrate together with this one.
    fn ties(&self) -> impl Iterator<Item = &Object> {
        let open = self
            .files
            .iter()
            .filter(|file| file.is_on_device && file.object.is_ipc());
        let mapped = self.views.iter().map(|view| &view.object);
        mapped.chain(open.map(|file| &file.object))
    }
}

/// A snapshot of the processes that must migrate together and of the memory that they share. It is exact only
/// if all of them were stopped when it was taken.
#[derive(Debug, Default)]
pub struct Survey {
    pub(crate) users: Vec<User>,
    /// The semaphores that stay at home. They appear nowhere in `users`.
    pub(crate) semaphores: HashMap<ObjectId, std::fs::File>,
}

impl Survey {
    /// Finds the processes in `all` that share memory, directly or transitively, with the pids in `seeds`.
    pub fn take(all: &[Process], seeds: &[Pid]) -> std::io::Result<Self> {
        let user = |process: &Process| {
            procfs::views(process.tid).map(|views| User {
                process: *process,
                views,
                files: Vec::new(),
                is_member: seeds.contains(&process.pid),
            })
        };
        let (first, others): (Vec<&Process>, Vec<&Process>) =
            all.iter().partition(|process| seeds.contains(&process.pid));
        let may_share = first.iter().any(|process| procfs::may_share(process.tid));
        let mut users: Vec<User> = first.into_iter().map(user).collect::<Result<_, _>>()?;
        let maps_any = |users: &[User]| users.iter().any(|user| user.is_member && !user.views.is_empty());
        if !may_share && !maps_any(&users) {
            return Ok(Self {
                users,
                ..Self::default()
            });
        }

        for process in others {
            users.push(user(process)?);
        }

        let binding = users
            .iter()
            .flat_map(|user| &user.views)
            .filter(|view| view.binds());
        let objects: HashMap<ObjectId, Object> = binding
            .map(|view| (view.object.id, view.object.clone()))
            .collect();
        for user in &mut users {
            user.views.retain(|view| objects.contains_key(&view.object.id));
        }

        if may_share || maps_any(&users) {
            let objects: Vec<&Object> = objects.values().collect();
            for user in &mut users {
                user.files = procfs::open_files(user.process.tid, &objects)?;
            }
        }

        // A memfd that has only private mappings can no longer change.
        let open = users
            .iter()
            .flat_map(|user| &user.files)
            .map(|file| file.object.id);
        let shared = users
            .iter()
            .flat_map(|user| &user.views)
            .filter(|view| view.is_shared);
        let changing: HashSet<ObjectId> = open.chain(shared.map(|view| view.object.id)).collect();
        for user in &mut users {
            user.views.retain(|view| changing.contains(&view.object.id));
        }

        let mut survey = Self {
            users,
            ..Self::default()
        };
        while survey.grow() {}
        Ok(survey)
    }

    /// Adds processes to a migration if they share memory with an already included process. Returns whether
    /// any were added.
    pub(crate) fn grow(&mut self) -> bool {
        let known: HashSet<ObjectId> = self.objects().iter().map(|object| object.id).collect();
        let mut has_grown = false;
        for user in &mut self.users {
            if !user.is_member
                && user.process.may_join
                && user.ties().any(|object| known.contains(&object.id))
            {
                (user.is_member, has_grown) = (true, true);
            }
        }
        has_grown
    }

    /// Returns the pids of the processes that must migrate together: those chosen for migration, and those
    /// that share memory with them.
    pub fn members(&self) -> Vec<Pid> {
        let members = self.users.iter().filter(|user| user.is_member);
        members.map(|user| user.process.pid).collect()
    }

    /// Returns the shared memory and mapped files of the migrating processes, without duplicates. These
    /// objects are the reason why the processes must migrate together.
    pub fn objects(&self) -> Vec<&Object> {
        let mut seen = HashSet::new();
        let members = self.users.iter().filter(|user| user.is_member);
        members
            .flat_map(User::ties)
            .filter(|object| seen.insert(object.id))
            .collect()
    }

    /// Returns the descriptors of the mapped file or memfd `id`, across all examined processes. A file on
    /// another device may match by mistake if it has the same directory path and inode number.
    pub fn open_files(&self, id: ObjectId) -> impl Iterator<Item = &OpenFile> {
        let files = self.users.iter().flat_map(|user| &user.files);
        files.filter(move |file| file.object.id == id)
    }

    /// Finds a process that shares memory with the migrating processes but cannot migrate. The migration
    /// would leave that process with a separate copy of the memory.
    pub fn outsider(&self) -> Option<Pid> {
        let objects = self.objects();
        let is_shared = |object: &Object| objects.iter().any(|own| own.id == object.id);
        let shares = |user: &User| {
            user.ties().any(|object| object.is_memory && is_shared(object))
                || user
                    .views
                    .iter()
                    .any(|view| view.object.is_semaphore() && is_shared(&view.object))
        };

        let found = self.users.iter().find(|user| !user.is_member && shares(user));
        found.map(|user| user.process.pid)
    }

    /// Finds one of `objects` whose pages a process outside the stopped group has mapped, even one that may not be inspected.
    ///
    /// The shares of a page add up to the whole page only if all its users are counted.
    pub fn mapped_elsewhere<'a>(&self, objects: &[&'a Object]) -> std::io::Result<Option<&'a Object>> {
        let mut totals = HashMap::<ObjectId, (u64, u64)>::new();
        for user in self.users.iter().filter(|user| user.is_member) {
            for mapping in procfs::resident(user.process.tid)? {
                let total = totals.entry(mapping.object).or_default();
                *total = (
                    total.0.max(mapping.shared_kib),
                    total.1 + mapping.proportional_kib,
                );
            }
        }
        Ok(objects.iter().copied().find(|object| {
            totals
                .get(&object.id)
                .is_some_and(|(whole, shares)| shares < whole)
        }))
    }

    pub(crate) fn user(&self, pid: Pid) -> Option<&User> {
        self.users.iter().find(|user| user.process.pid == pid)
    }
}
