//! Keeps a long job's build directories in step with home's, since a shell or a watcher builds many times.
//!
//! A clean at home empties the volume, and a program that either side has built retires the other's. The node is asked only after a clean,
//! and while home has programs of its own.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_confine::copies::{
    BuildDirectory, Destination, Purpose, is_marked, mark_directory, note_directory,
};
use afield_link::resources::Project;
use afield_linux::proc;
use afield_proto::messages::{Outlasted, RunRequest, ToDeputy};
use afield_view::volumes::is_at;

use super::Session;
use super::export::VolumeError;
use crate::process::copies::build_directories;
use crate::process::job::Job;
use crate::threads::small_thread;

/// How often home's directories are checked for a clean.
const CLEAN_INTERVAL: Duration = Duration::from_millis(250);

/// The least time between two questions about what the job has built. A search of a large tree gets a multiple of its own time.
const BUILD_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_PER_SEARCH: u32 = 20;
const BUILD_INTERVAL_MAX: Duration = Duration::from_secs(30);

struct Follower {
    volumes: Vec<Followed>,
    state: PathBuf,
    umask: u32,
}

struct Followed {
    target: OsString,
    /// With the last clean that has been dealt with.
    project: Project,
    /// `None` for a shell's other volumes, whose cleans are only reported.
    build: Option<BuildDirectory>,
    /// Set from a clean until home's directory is marked for the next one.
    awaits_mark: bool,
    next_search: Instant,
    /// A lasting failure is reported once.
    last_notices: Vec<String>,
}

impl Session {
    /// Begins to follow the volumes of a job that is about to start.
    pub(crate) fn follow_builds(
        self: &Arc<Self>,
        job: &Arc<Job>,
        request: &RunRequest,
        state: &Path,
    ) -> io::Result<()> {
        let builds = build_directories(request);
        let follow = |(target, project): (OsString, Project)| {
            let build = builds.iter().find(|build| build.target == target).cloned();
            (build.is_some() || job.shell.get().is_some()).then(|| Followed {
                target,
                project,
                build,
                awaits_mark: false,
                next_search: Instant::now() + BUILD_INTERVAL,
                last_notices: Vec::new(),
            })
        };
        let mut follower = Follower {
            volumes: self.export.claims().into_iter().filter_map(follow).collect(),
            state: state.into(),
            umask: request.spawn.umask,
        };
        if follower.volumes.is_empty() {
            return Ok(());
        }

        let (session, job) = (Arc::downgrade(self), Arc::downgrade(job));
        let mut check = move || {
            std::thread::sleep(CLEAN_INTERVAL);
            let session = session.upgrade()?;
            // The job's record outlasts its first process if that leaves daemons.
            let Some(job) = job.upgrade().filter(|job| proc::start_time(job.pid).is_some()) else {
                follower.finish(&session);
                return None;
            };

            let deputy = session.guests.deputy(job.pid);
            if let Some(deputy) = deputy.filter(|it| !it.phase().is_ending())
                && session.outages.contact().is_connected()
                // A message about a renamed program would be lost if the job ended during the search.
                && let Ok(search) = job.copies.get().map(|it| it.begin_search().ok_or(())).transpose()
            {
                // A shell says so at once.
                let hidden = job.cut_short.get().is_none().then(|| job.fail_if_outdated());
                for text in follower.check(&session).into_iter().chain(hidden.flatten()) {
                    let told = session.guests.channels().tell(&deputy, &ToDeputy::Notice(text));
                    session.guests.end_on_error(told);
                }
                if search.is_some_and(|search| search.try_send(()).is_err()) {
                    tracing::debug!("the job's end has not waited for a search");
                }
            }
            Some(())
        };
        small_thread("builds")
            .spawn(move || while check().is_some() {})
            .map(drop)
    }
}

impl Follower {
    fn check(&mut self, session: &Session) -> Vec<String> {
        let home = session.export.destination(&self.state, self.umask);

        let mut news = Vec::new();
        for volume in &mut self.volumes {
            // The path may now belong to another project.
            if !is_at(volume.target.as_ref(), volume.project) {
                continue;
            }
            let is_due = Instant::now() >= volume.next_search;
            let mut notices = Vec::new();
            if let Err(error) = volume.follow_clean(session, home.state, &mut news) {
                notices.push(error.to_string());
            }
            if is_due {
                notices.extend(volume.retire_programs(session, home));
            }

            news.extend(
                notices
                    .iter()
                    .filter(|it| !volume.last_notices.contains(it))
                    .cloned(),
            );
            if is_due || !notices.is_empty() {
                volume.last_notices = notices;
            }
        }
        news
    }

    /// The job may have built since the last check.
    fn finish(&mut self, session: &Session) {
        for volume in &mut self.volumes {
            if let Err(error) = volume.mark(session, &self.state) {
                tracing::warn!("the next clean of {:?} may go unnoticed: {error}", volume.target);
            }
        }
    }
}

impl Followed {
    fn follow_clean(
        &mut self,
        session: &Session,
        state: &Path,
        news: &mut Vec<String>,
    ) -> Result<(), VolumeError> {
        let project = Project {
            cleaned_ns: note_directory(self.target.as_ref(), state)?,
            ..self.project
        };
        if project == self.project {
            return self.mark(session, state);
        }

        if self.build.is_some() {
            news.extend(session.export.follow_clean(&self.target, project)?);
            self.awaits_mark = true;
        } else {
            let outlasted = Outlasted {
                target: self.target.clone(),
                is_replaced: false,
            };
            news.push(format!(
                "{outlasted}, but this shell still has the files of its volume; the next job asks whether to keep them"
            ));
        }
        self.project = project;
        Ok(())
    }

    /// Marks a cleaned directory once the job has built again. Any earlier, that could obstruct the clean, or a `mkdir` after it.
    fn mark(&mut self, session: &Session, state: &Path) -> Result<(), VolumeError> {
        let directory = Path::new(&self.target);
        self.awaits_mark = self.awaits_mark && !is_marked(directory) && is_at(directory, self.project);
        if self.awaits_mark && session.export.has_files(&self.target, self.project)? {
            mark_directory(directory, self.project, state, || Purpose::Build)?;
            self.awaits_mark = false;
        }
        Ok(())
    }

    fn retire_programs(&mut self, session: &Session, home: Destination) -> Vec<String> {
        let Some(build) = &self.build else {
            return Vec::new();
        };
        let source = |request| session.export.ask_for_copy(request);

        let began = Instant::now();
        let mut notices = session.export.retire_programs(build, home, &source, None);
        notices.extend(session.export.retire_on_node(build, home).unwrap_or_else(Some));
        let pause = began.elapsed().saturating_mul(PAUSE_PER_SEARCH);
        self.next_search = Instant::now() + pause.clamp(BUILD_INTERVAL, BUILD_INTERVAL_MAX);
        notices
    }
}
