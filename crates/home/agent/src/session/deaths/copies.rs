//! Copies the files that `copy` in `afield.toml` selects, and renames home's outdated programs, between a job's exit and its deputy's.
//!
//! The exit has been recorded by then, so nothing that goes wrong with them changes the job's status. The copy has a thread of its
//! own, and delays no other job.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_confine::copies::{Cause, CopyError, copy_changes, has_other_files, note_directory};
use afield_link::copies::{CopyReply, CopyRequest};
use afield_link::wire::presentable;
use afield_proto::messages::ToDeputy;
use afield_sync::mpsc::{Receiver, RecvTimeoutError, channel};

use super::Deaths;
use super::exits::dismiss;
use crate::process::copies::{Awaited, Copies};
use crate::process::deputies::DeputyEntry;
use crate::process::tracked::Occasion;
use crate::session::error::SessionError;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;
use crate::session::outages::Outages;
use crate::threads::small_thread;

/// Maximum time for all of a job's copies.
const COPY_TIME_MAX: Duration = Duration::from_mins(5);

/// The time after which the job's terminal says what it is waiting for.
const SILENT_TIME_MAX: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Deaths {
    /// Lets the deputy of a job's first process exit once the job's copies are made.
    pub(super) fn dismiss_after_copies(
        &self,
        deputy: &Arc<DeputyEntry>,
        status: i32,
    ) -> Result<(), SessionError> {
        let Some(awaited) = deputy.copies().and_then(|copies| copies.begin(status)) else {
            return Ok(());
        };
        self.guests.channels().tell(deputy, &ToDeputy::KeepStderr)?;

        let copier = Copier {
            deputy: Arc::clone(deputy),
            link: Arc::clone(&self.link),
            export: Arc::clone(&self.export),
            guests: Arc::clone(&self.guests),
            outages: Arc::clone(&self.outages),
            began: Instant::now(),
            has_spoken: Cell::new(false),
        };
        if let Err(error) = small_thread("copies").spawn(move || copier.run(&awaited)) {
            finish(
                &self.guests,
                deputy,
                vec![format!("cannot copy files from the volumes: {error}")],
            );
        }
        Ok(())
    }

    /// Gives a deputy its status if its session has ended during the copies.
    pub(super) fn abandon_copies(&self, deputy: &Arc<DeputyEntry>) {
        let text = "cannot copy files from the volumes: the connection to the node has ended; the next job copies them";
        finish(&self.guests, deputy, vec![text.to_owned()]);
    }
}

/// Shows `notices` and dismisses the deputy, if it is still waiting for its copies.
fn finish(guests: &Guests, deputy: &Arc<DeputyEntry>, notices: Vec<String>) {
    // The session's end waits for this as for a file request.
    guests.serving().begin();
    if let Some(status) = deputy.copies().and_then(Copies::take_status) {
        let channels = guests.channels();
        for text in notices {
            guests.end_on_error(channels.tell(deputy, &ToDeputy::Notice(text)));
        }
        guests.end_on_error(dismiss(channels, deputy, status));
        channels.send_queued();
    }
    guests.serving().finish();
}

struct Copier {
    deputy: Arc<DeputyEntry>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    outages: Arc<Outages>,
    began: Instant,
    has_spoken: Cell<bool>,
}

impl Copier {
    fn run(&self, awaited: &Awaited) {
        let notices = self.deputy.copies().map(|copies| self.copy(copies, awaited));
        finish(&self.guests, &self.deputy, notices.unwrap_or_default());
    }

    fn copy(&self, copies: &Copies, Awaited { listings, search }: &Awaited) -> Vec<String> {
        // The waits below report a lasting failure.
        if let Some(Err(cause)) = search.as_ref().map(|search| self.wait(copies, search)) {
            tracing::debug!("the last search for outdated programs has not ended: {cause}");
        }
        let home = self.export.destination(&copies.state, copies.umask);
        let source = |request| self.ask(copies, request);

        // Another job's copies and an editor's caches are no server's outputs.
        let may_have_outputs = |directory: &Path| has_other_files(directory, &copies.state);
        let mut notices = self.deputy.job_record.closing_notices(may_have_outputs);
        notices.extend(
            self.export
                .follow_tracked(&self.deputy.job_record, Occasion::Exit, &source),
        );
        for (selection, project) in &copies.selections {
            let target = Path::new(&selection.target);
            let failure = |cause| {
                CopyError {
                    path: target.into(),
                    cause,
                }
                .to_string()
            };
            let note = || {
                note_directory(target, &copies.state)
                    .err()
                    .map(|it| failure(it.into()))
            };
            match self.wait(copies, listings) {
                // A copy would bring back a project that the user has just removed.
                Ok(Ok(_)) if !project.exists() => continue,
                Ok(Ok(listing)) => {
                    // The copies would conceal that the user has emptied the directory during the job.
                    if !listing.entries.is_empty() {
                        notices.extend(note());
                    }
                    notices.extend(copy_changes(home, &source, selection, listing));
                }
                Ok(Err(why)) => notices.push(failure(Cause::Node(presentable(&why)))),
                // The next listing would be taken for the wrong selection.
                Err(cause) => return [notices, vec![failure(cause)]].concat(),
            }
            notices.extend(note());
        }

        for (build, question) in &copies.builds {
            let answered = match question.as_ref().map(|it| (it, self.wait(copies, listings))) {
                Some((question, Ok(Ok(listing)))) => Some((question, listing)),
                Some((_, Err(cause))) => return [notices, vec![build.failure(cause)]].concat(),
                // Asking again gives the reason, if that lasts.
                Some((_, Ok(Err(_)))) | None => None,
            };
            notices.extend(self.export.retire_programs(build, home, &source, answered));
        }
        notices
    }

    fn ask(&self, copies: &Copies, request: CopyRequest) -> Result<CopyReply, Cause> {
        self.check_time()?;
        tracing::debug!("a job's end waits for a volume's files");
        let (sender, replies) = channel();
        // The receiver is gone if the wait has ended.
        let sent = self
            .link
            .node()
            .copy_then(request, move |reply| drop(sender.send(reply)));
        sent.map_err(|error| Cause::Node(error.to_string()))?;

        let reply = self.wait(copies, &replies)?.map_err(|error| error.to_string());
        reply.flatten().map_err(|why| Cause::Node(presentable(&why)))
    }

    fn wait<T: Send + 'static>(&self, copies: &Copies, queue: &Receiver<T>) -> Result<T, Cause> {
        loop {
            let error = match queue.recv_timeout(POLL_INTERVAL) {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };

            if copies.is_interrupted() || !self.guests.deputies().contains(&self.deputy) {
                return Err(Cause::Interrupted);
            }
            if error == RecvTimeoutError::Disconnected
                || self.guests.is_over()
                || self.outages.contact().is_lost()
            {
                let name = self.link.name();
                return Err(Cause::Node(format!(
                    "no contact with node {name}; the next job copies the files"
                )));
            }
            self.check_time()?;
        }
    }

    fn check_time(&self) -> Result<(), Cause> {
        let elapsed = self.began.elapsed();
        if elapsed > SILENT_TIME_MAX && !self.has_spoken.replace(true) {
            let text =
                "the job has ended; copying the files that `copy` in afield.toml selects (Ctrl-C skips them)";
            let shown = self.guests.notices().on_terminal(&self.deputy, text.to_owned());
            self.guests.end_on_error(shown);
        }

        match elapsed < COPY_TIME_MAX {
            true => Ok(()),
            false => Err(Cause::Node(format!(
                "the transfer has taken more than {} s: narrow the patterns of `copy` in afield.toml",
                COPY_TIME_MAX.as_secs()
            ))),
        }
    }
}
