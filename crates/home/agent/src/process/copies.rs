//! The state of a job that changes home's directories behind its volumes when it ends: with copies, or by renaming outdated programs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use afield_confine::copies::BuildDirectory;
use afield_link::copies::{Listing, Selection};
use afield_link::resources::DIRECTORIES_MAX;
use afield_proto::messages::RunRequest;
use afield_sync::Mutex;
use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::deputies::DeputyEntry;
use super::job::Job;

/// Maximum size of the questions about home's programs that precede a job, well below what a node accepts.
const QUESTIONS_BYTES_MAX: usize = 256 << 10;
const PATTERN_OVERHEAD_BYTES: usize = 64;

/// The node's listing of a selection, or why it has none.
pub(crate) type Listed = Result<Listing, String>;

/// The messages that a job's end waits for.
#[derive(Debug)]
pub(crate) struct Awaited {
    pub listings: Receiver<Listed>,
    /// Gets a message once the last search during the job has reported the programs that it has renamed.
    pub search: Option<Receiver<()>>,
}

#[derive(Debug)]
pub(crate) struct Copies {
    /// Each selection, and the nearest directory above its volume that existed when the job started.
    pub selections: Vec<(Selection, PathBuf)>,
    /// Each with the question about home's programs that the node answers unasked.
    pub builds: Vec<(BuildDirectory, Option<Selection>)>,
    pub state: PathBuf,
    pub umask: u32,
    sender: SyncSender<Listed>,
    /// `None` once the job has exited.
    awaited: Mutex<Option<Awaited>>,
    /// The job's status, from its exit until its deputy is notified.
    status: Mutex<Option<i32>>,
    is_interrupted: AtomicBool,
}

impl Copies {
    pub fn selections(&self) -> Vec<Selection> {
        let questions = self.builds.iter().flat_map(|(_, question)| question);
        let copied = self.selections.iter().map(|(selection, _)| selection);
        copied.chain(questions).cloned().collect()
    }

    pub fn add_listing(&self, listing: Listed) {
        if self.sender.try_send(listing).is_err() {
            tracing::debug!("dropping a listing that no copy awaits");
        }
    }

    /// Makes the job's end wait for a message from the result. Returns `None` if the job has exited already.
    pub fn begin_search(&self) -> Option<SyncSender<()>> {
        let (sender, receiver) = sync_channel(1);
        self.awaited.lock().as_mut()?.search = Some(receiver);
        Some(sender)
    }

    /// Holds the job's status back.
    pub fn begin(&self, status: i32) -> Option<Awaited> {
        // A signal so far was for the job.
        self.is_interrupted.store(false, Ordering::Release);
        *self.status.lock() = Some(status);
        self.awaited.lock().take()
    }

    /// Returns the status to the one caller that is to pass it on.
    pub fn take_status(&self) -> Option<i32> {
        self.status.lock().take()
    }

    pub fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Release);
    }

    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Acquire)
    }
}

/// Returns whether a job really has a volume at `target`.
pub(crate) fn has_volume(request: &RunRequest, target: &OsStr) -> bool {
    let mut directories = request.view.resources.directories.iter();
    directories.any(|it| it.source.is_none() && it.target == target)
}

pub(crate) fn selections_of(request: &RunRequest) -> impl Iterator<Item = &Selection> {
    let is_valid = |selection: &&Selection| selection.is_automatic && has_volume(request, &selection.target);
    request.copies.iter().filter(is_valid)
}

impl Job {
    /// Accepts the request's selections for the volumes that the job really has. Its tracked files may have to be copied too.
    pub(crate) fn plan_copies(&self, request: &RunRequest, state: &Path) {
        let with_project = |selection: &Selection| {
            let project = Path::new(&selection.target)
                .ancestors()
                .skip(1)
                .find(|above| above.exists())?;
            Some((selection.clone(), project.to_owned()))
        };

        // The request of a spread job's program may come from a restricted node's code.
        let selections = Vec::from_iter(selections_of(request).filter_map(with_project));
        let builds = self.plan_questions(request, DIRECTORIES_MAX.saturating_sub(selections.len()));
        let has_work = !selections.is_empty() || !builds.is_empty() || self.tracked.get().is_some();
        if !has_work || self.supervisor.is_some() {
            return;
        }
        let (sender, listings) = sync_channel(selections.len() + builds.len());
        self.copies.get_or_init(|| Copies {
            selections,
            builds,
            state: state.into(),
            umask: request.spawn.umask,
            sender,
            awaited: Mutex::new(Some(Awaited {
                listings,
                search: None,
            })),
            status: Mutex::default(),
            is_interrupted: AtomicBool::new(false),
        });
    }

    /// Returns the build directories in which home has programs, or may get some during a shell. At most `count_max` have a question.
    fn plan_questions(
        &self,
        request: &RunRequest,
        count_max: usize,
    ) -> Vec<(BuildDirectory, Option<Selection>)> {
        let (mut builds, mut bytes) = (Vec::new(), 0);
        for build in build_directories(request) {
            let question = build.question();
            if question.is_some() || self.shell.get().is_some() {
                let patterns = question.iter().flat_map(|it| &it.patterns);
                bytes += patterns
                    .map(|it| it.text.len() + PATTERN_OVERHEAD_BYTES)
                    .sum::<usize>();
                let fits = bytes <= QUESTIONS_BYTES_MAX && builds.len() < count_max;
                builds.push((build, question.filter(|_| fits)));
            }
        }
        builds
    }
}

/// Returns those of a job's volumes that it calls build directories.
pub(crate) fn build_directories(request: &RunRequest) -> Vec<BuildDirectory> {
    let directories = request.view.resources.directories.iter();
    directories
        .filter(|it| it.source.is_none() && request.volumes.builds.contains(&it.target))
        .map(|volume| BuildDirectory {
            target: volume.target().to_owned(),
            copied: request
                .copies
                .iter()
                .find(|it| it.target == volume.target)
                .cloned(),
        })
        .collect()
}

impl DeputyEntry {
    /// Returns the copies that follow this process's exit.
    pub(crate) fn copies(&self) -> Option<&Copies> {
        self.job_record.copies.get().filter(|_| self.pid == self.job)
    }
}
