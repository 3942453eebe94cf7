//! A list of mapped files, with a thread that checks them for as long as there are any.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::Builder;
use std::time::Duration;

use afield_file_service::files::lock_memory::{Description, MappedFile};
use afield_link::sharing::MappedInode;
use afield_link::wire::presentable;
use afield_sync::{Mutex, rank};

use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::Session;
use crate::session::export::Export;
use crate::session::link::NodeLink;

/// A file that the guests of one session map. It keeps nothing open.
#[derive(Clone)]
pub(super) struct Entry {
    key: (u64, u64),
    pub session: Weak<Session>,
    pub file: MappedFile,
    /// Set for lock memory.
    pub description: Option<Weak<Description>>,
    /// The jobs that have mapped it.
    jobs: Vec<Weak<Job>>,
}

impl Entry {
    pub fn new(
        session: &Arc<Session>,
        guest: &DeputyEntry,
        file: &MappedFile,
        description: Option<&Arc<Description>>,
    ) -> Self {
        Self {
            key: (session.link.number(), file.inode),
            session: Arc::downgrade(session),
            file: file.clone(),
            description: description.map(Arc::downgrade),
            jobs: vec![Arc::downgrade(&guest.job_record)],
        }
    }

    pub fn description(&self) -> Option<Arc<Description>> {
        self.description.as_ref()?.upgrade()
    }

    pub fn inode(&self) -> MappedInode {
        MappedInode {
            id: self.file.inode,
            number: self.file.number,
        }
    }

    pub fn jobs(&self) -> impl Iterator<Item = Arc<Job>> {
        self.jobs.iter().filter_map(Weak::upgrade)
    }

    pub fn is_in(&self, link: &NodeLink) -> bool {
        self.key.0 == link.number()
    }

    /// Returns whether `other` is the same file in another page cache.
    pub fn is_rival(&self, other: &Self) -> bool {
        self.file.id == other.file.id && self.key != other.key
    }

    fn is_live(&self) -> bool {
        self.description.as_ref().map_or_else(
            || self.file.is_open(),
            |description| description.strong_count() > 0,
        )
    }
}

/// Returns a file's path for use in a message.
pub(super) fn name(export: &Export, file: &MappedFile) -> String {
    presentable(&export.files().tree.shown_path(file.inode, None).to_string_lossy())
}

type WatchedFiles = HashMap<(u64, u64), Entry>;

/// The thread runs exactly while the list is not empty.
#[derive(Default)]
pub(super) struct Watchlist(Arc<Mutex<WatchedFiles, rank::SessionTask>>);

impl Watchlist {
    pub fn entries(&self) -> Vec<Entry> {
        self.0.lock().values().cloned().collect()
    }

    /// Returns `entry` with the jobs that have been added since.
    pub fn current(&self, entry: &Entry) -> Entry {
        self.0.lock().get(&entry.key).unwrap_or(entry).clone()
    }

    /// Has the thread drop `entry` if `is_finished` holds. No update comes in between.
    pub fn retire(&self, entry: &Entry, is_finished: impl FnOnce() -> bool) {
        if let Some(listed) = self.0.lock().get_mut(&entry.key)
            && listed.description.as_ref().map(Weak::as_ptr) == entry.description.as_ref().map(Weak::as_ptr)
            && is_finished()
        {
            listed.description = Some(Weak::new());
        }
    }

    /// Adds or updates an entry. A new thread is called `name`, and calls `check`, which returns the time until its next call.
    pub fn add(
        &self,
        mut entry: Entry,
        name: &str,
        check: impl Fn(&[Entry]) -> Duration + Send + 'static,
    ) -> io::Result<()> {
        let mut entries = self.0.lock();
        if entries.is_empty() {
            let list = Arc::clone(&self.0);
            let live = move || {
                let mut entries = list.lock();
                entries.retain(|_, entry| entry.is_live());
                (!entries.is_empty()).then(|| Vec::from_iter(entries.values().cloned()))
            };
            let run = move || {
                std::thread::sleep(super::TICK);
                std::iter::from_fn(live).for_each(|entries| std::thread::sleep(check(&entries)));
            };
            Builder::new().name(name.to_owned()).spawn(run)?;
        }

        for job in entries
            .remove(&entry.key)
            .filter(Entry::is_live)
            .into_iter()
            .flat_map(|old| old.jobs)
        {
            if job.strong_count() > 0 && !entry.jobs.iter().any(|other| other.ptr_eq(&job)) {
                entry.jobs.push(job);
            }
        }
        entries.insert(entry.key, entry);
        Ok(())
    }
}
