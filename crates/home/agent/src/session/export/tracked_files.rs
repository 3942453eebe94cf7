//! Keeps a volume from making git or Jujutsu take a tracked file for deleted, in a job or at home.
//!
//! A job starts only if its volumes cover no tracked files but placeholders, which it brings along. It may then check out others,
//! or the user may at home. Whenever the job [locks or replaces the index](crate::session::files), and when it ends, such files
//! are [copied](afield_confine::copies::exchange_tracked) to the side that lacks them. That is no mirror, since it misses later
//! edits, so a job that leaves them behind fails.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use afield_confine::copies::{
    Cause, CopyError, Source, exchange_tracked, has_changed, note_directory, note_own_change, send_tracked,
};
use afield_git::GitError;
use afield_git::tracked::Tracked;
use afield_link::copies::CopyReply;
use afield_link::secure::files::FileError;
use afield_link::wire::presentable;
use afield_proto::messages::RunRequest;
use afield_text::{printable, shell_word};

use super::Export;
use crate::process::job::Job;
use crate::process::tracked::{Agreement, Covered, MEMBERS_MAX, Occasion, TrackedFiles};

#[derive(Debug, thiserror::Error)]
pub(crate) enum TrackingError {
    #[error("cannot tell whether the volumes hide files that {tool} tracks: {0}; check its status at home before you commit", tool = .0.tool)]
    Unknown(#[from] GitError),
    #[error("the volume lacks a tracked file, which a commit in a job would delete: {0}")]
    Placeholder(#[from] CopyError),
}

impl Export {
    /// Begins to follow the tracked files of a job that is about to start, and sends them without waiting for the node.
    pub(crate) fn send_placeholders(
        &self,
        job: &Arc<Job>,
        request: &RunRequest,
        state: &Path,
    ) -> Result<(), TrackingError> {
        // The request of a spread job's program may come from a restricted node's code.
        let Some(files) = TrackedFiles::new(request, state).filter(|_| job.supervisor.is_none()) else {
            return Ok(());
        };
        let files = job.tracked.get_or_init(|| files);
        let mut agreed = files.agreed.lock();
        let Some(survey) = files.survey(&agreed.survey)? else {
            return Ok(());
        };

        for (volume, covered) in files.volumes.iter().zip(&survey.volumes) {
            let source = |request| {
                let (job, path) = (Arc::clone(job), volume.clone());
                let sent = self.link.node().copy_then(request, move |reply| {
                    // The job reports a failure of the link itself.
                    if let Ok(Err(why)) = reply {
                        let cause = Cause::Node(presentable(&why));
                        job.cut_short
                            .get_or_init(|| TrackingError::from(CopyError { path, cause }).to_string());
                    }
                });
                sent.map(|_| CopyReply::Written)
                    .map_err(|error| Cause::Node(error.to_string()))
            };
            send_tracked(
                self.destination(state, files.umask),
                &source,
                volume,
                &covered.members,
            )?;
        }
        agreed.survey = survey;
        Ok(())
    }

    /// Copies the tracked files that one side lacks, and may give an exiting job the status 125. Uses `source` only if something
    /// has changed. Returns the messages for the user.
    pub(crate) fn follow_tracked(&self, job: &Job, occasion: Occasion, source: Source) -> Vec<String> {
        let Some(files) = job.tracked.get() else {
            return Vec::new();
        };
        let (mut agreed, now) = (files.agreed.lock(), SystemTime::now());
        let survey = match files.survey(&agreed.survey) {
            Ok(Some(survey)) => survey,
            Ok(None) => agreed.survey.clone(),
            Err(error) => return vec![printable(&TrackingError::from(error).to_string())],
        };

        let outdated = job.fail_if_outdated().filter(|_| occasion != Occasion::Exit);
        let (mut notices, mut failure) = (Vec::from_iter(outdated), None);
        for (position, (volume, covered)) in files.volumes.iter().zip(&survey.volumes).enumerate() {
            let is_changed = |member| {
                let status = volume.join(member).symlink_metadata();
                status.is_ok_and(|status| has_changed(&status, agreed.time))
            };
            // An ordinary job's exit must not wait for the node because of a placeholder.
            let is_due = covered.members != agreed.survey.volumes[position].members
                || covered.example.is_some()
                || occasion == Occasion::Update && !covered.members.is_empty()
                || occasion == Occasion::Lock && covered.members.iter().any(is_changed);
            if is_due
                && let Err(error) =
                    self.exchange(files, &mut agreed, (position, covered), source, &mut notices)
            {
                failure.get_or_insert_with(|| undelivered(volume, &error));
            }
        }

        let mut all = files.volumes.iter().zip(&survey.volumes);
        let covered =
            all.find_map(|(volume, covered)| Some(covers(volume, covered.example.as_ref()?, &files.root)));
        agreed.has_received &= covered.is_some();
        if failure.is_none() {
            (agreed.survey, agreed.time) = (survey, now);
        }
        match occasion {
            Occasion::Exit => {
                if let Some(text) = failure.or(covered.filter(|_| agreed.has_received)) {
                    job.cut_short.get_or_init(|| text);
                }
            }
            _ => notices.extend(failure.or(covered.filter(|_| job.shell.get().is_some()))),
        }
        notices
    }

    fn exchange(
        &self,
        files: &TrackedFiles,
        agreed: &mut Agreement,
        (position, covered): (usize, &Covered),
        source: Source,
        notices: &mut Vec<String>,
    ) -> Result<(), CopyError> {
        let volume = &files.volumes[position];
        if covered.members.len() > MEMBERS_MAX {
            let cause = Cause::Node(format!("more than {MEMBERS_MAX} files are tracked there"));
            return Err(CopyError {
                path: volume.clone(),
                cause,
            });
        }

        let failure = |error: FileError| CopyError {
            path: volume.clone(),
            cause: error.into(),
        };
        note_directory(volume, &files.state).map_err(failure)?;
        let home = self.destination(&files.state, files.umask);
        let members = [&agreed.survey.volumes[position].members, &covered.members];
        let received = exchange_tracked(home, source, volume, members, agreed.time, notices);
        note_own_change(volume, &files.state).map_err(failure)?;

        agreed.has_received |= !received?.is_empty() && covered.example.is_some();
        Ok(())
    }
}

fn covers(volume: &Path, Tracked { tool, path, .. }: &Tracked, root: &Path) -> String {
    let [volume, path] = [volume, path].map(|it| shell_word(it.strip_prefix(root).unwrap_or(it)));
    printable(&format!(
        "volume {volume} now covers {path}, which {tool} tracks. Home has the tracked files too, but no new job starts while a \
         volume covers any: check out another branch at home, or remove {volume} from `volumes` in afield.toml and run `afield init`"
    ))
}

fn undelivered(volume: &Path, error: &CopyError) -> String {
    let volume = shell_word(volume);
    printable(&format!(
        "home and the volume {volume} differ in tracked files, which a commit could delete: {error}. Before you commit, get them \
         at home with `git restore {volume}`, or with `afield node volumes NODE --copy PATH` if the job has changed them"
    ))
}
