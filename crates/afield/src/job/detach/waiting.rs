//! Keeps `afield run --detach` waiting until the laptop may close. The contact does the work, so Ctrl-C ends only the waiting.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_linux::Timer;
use afield_proto::{print_notice, text};
use afield_snapshot::Id;
use afield_snapshot::calls::{Extend, Follow};
use afield_snapshot::jobs::End;
use afield_submissions::capture::{Capture, Progress};
use afield_submissions::client::Client;
use afield_submissions::contact::Upload;
use afield_submissions::records::Use;
use afield_submissions::selection::program_key;
use afield_text::shown_path;

use super::Submitted;
use crate::failure::{Failure, about};
use crate::output::{clock, output};

/// How long a program's first run must go without a miss.
const WATCH_TIME: Timer = Timer::new("first-run", Duration::from_secs(30), Duration::from_millis(500));

/// How long the misses must pause before the rest of the installations that they belong to is added.
const EXTENSION_DELAY: Duration = Duration::from_millis(300);

/// How long a queued job's first run is given to start.
const START_TIME_MAX: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// When an upload is first mentioned, and how often after that.
const NOTICE_DELAY: Duration = Duration::from_millis(1500);
const NOTICE_INTERVAL: Duration = Duration::from_secs(15);

/// Prints a job's output from its start, until the job has ended or `is_cancelled`.
pub fn follow(
    client: &Client,
    (snapshot, job): (Id, Id),
    is_cancelled: impl Fn() -> bool,
) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        let part = client.call(Follow {
            snapshot,
            job,
            offset,
        })?;
        for (is_error, data) in part.writes.iter().take_while(|_| !is_cancelled()) {
            match is_error {
                true => io::stderr().write_all(data).map_err(about("standard error"))?,
                false => output(&data[..])?,
            }
        }
        if part.is_last || is_cancelled() {
            return Ok(());
        }
        offset = part.offset;
    }
}

pub fn until_independent(submitted: &Submitted, is_quiet: bool) -> Result<(), Failure> {
    let Submitted { client, request, .. } = submitted;
    let program = Use::Program(program_key(request));
    let is_new = !client.node.uses(&request.project)?.contains(&program);
    let mut waiter = Waiter {
        submitted,
        is_quiet,
        watches: is_new && !submitted.is_behind,
        program,
        notice_at: Instant::now() + NOTICE_DELAY,
        has_noticed: false,
    };
    if !waiter.watches || is_quiet {
        let end = waiter.wait()?.filter(|_| waiter.has_noticed);
        end.inspect(|end| announce_end(submitted, end));
        return Ok(());
    }

    print_notice(format!(
        "this program is new to the project on {}, so afield watches what it needs, until {} s pass without a new file",
        client.node.name,
        WATCH_TIME.get().as_secs()
    ));
    // The thread may be waiting for output when this process exits.
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let (own, key) = (client.clone(), (submitted.snapshot.id, submitted.job.id));
    let follower =
        std::thread::Builder::new().spawn(move || follow(&own, key, || IS_OVER.load(Ordering::Acquire)));
    let follower = follower.map_err(about("thread"))?;
    let end = waiter.wait();
    IS_OVER.store(!matches!(end, Ok(Some(_))), Ordering::Release);

    if let Some(end) = end? {
        follower.join().unwrap_or(Ok(()))?;
        announce_end(submitted, &end);
    }
    Ok(())
}

fn announce_end(submitted: &Submitted, end: &End) {
    let how = match end {
        End::Exited(status) => format!("has ended with status {status}"),
        _ => "has ended".to_owned(),
    };
    print_notice(format!(
        "the job {} {how}; `afield attach` brings its results",
        submitted.job.name
    ));
}

struct Waiter<'a> {
    submitted: &'a Submitted,
    is_quiet: bool,
    /// Whether the job's misses have yet to cease.
    watches: bool,
    program: Use,
    notice_at: Instant,
    has_noticed: bool,
}

impl Waiter<'_> {
    /// Returns the job's end, if that has come first.
    fn wait(&mut self) -> Result<Option<End>, Failure> {
        let Submitted {
            client,
            request,
            job,
            snapshot,
            ..
        } = self.submitted;
        let (began, was_watching) = (Instant::now(), self.watches);
        let (mut revision, mut misses, mut quiet_since, mut is_extended) =
            (snapshot.revision, snapshot.misses, began, true);
        loop {
            let (upload, state) = client.upload(snapshot.id, revision)?;
            let state = state.ok_or_else(|| client.failure("it has lost the job"))?;
            let own = state.jobs.iter().find(|it| it.job.id == job.id);
            if let Some((end, _)) = own.and_then(|it| it.end.as_ref()) {
                self.finish_watching(!matches!(end, End::Exited(126 | 127)))?;
                return Ok(Some(end.clone()));
            }
            if let Some(why) = &upload.error {
                bail!(
                    "{why}; the job {} continues, and waits for this machine if it needs a file that is missing",
                    job.name
                );
            }

            if state.misses != misses || !state.waits.is_empty() {
                (misses, quiet_since, is_extended) = (state.misses, Instant::now(), !self.watches);
            } else if !is_extended && quiet_since.elapsed() >= EXTENSION_DELAY {
                is_extended = true;
                extend(self.submitted)?;
                revision = client
                    .status()?
                    .snapshot(snapshot.id)
                    .map_or(revision, |it| it.revision);
                continue;
            }
            match own.and_then(|it| it.started_ms) {
                None if job.priority.is_some() && began.elapsed() >= START_TIME_MAX => {
                    self.finish_watching(false)?
                }
                None => quiet_since = Instant::now(),
                Some(_) if is_extended && quiet_since.elapsed() >= WATCH_TIME.get() => {
                    self.finish_watching(true)?
                }
                Some(_) => {}
            }

            if was_watching {
                revision = revision.max(state.revision);
            }
            match upload.has_ended(revision) {
                true if !self.watches => {
                    let is_new = !client.node.uses(&request.project)?.contains(&self.program);
                    self.conclude(&upload, was_watching, is_new);
                    return Ok(None);
                }
                true => std::thread::sleep(POLL_INTERVAL),
                false => self.show(&upload),
            }
        }
    }

    fn finish_watching(&mut self, has_run: bool) -> Result<(), Failure> {
        let Submitted { client, request, .. } = self.submitted;
        if std::mem::take(&mut self.watches) && has_run {
            client.node.add_use(&request.project, &self.program)?;
        }
        Ok(())
    }

    fn show(&mut self, upload: &Upload) {
        if self.is_quiet || upload.remaining_bytes == 0 || Instant::now() < self.notice_at {
            return;
        }
        (self.notice_at, self.has_noticed) = (Instant::now() + NOTICE_INTERVAL, true);

        let own = upload.remaining_bytes.saturating_sub(upload.downloading_bytes);
        let time = upload.bytes_per_second.filter(|rate| *rate > 0);
        let time = time.map_or_default(|rate| {
            format!(
                ", which takes about {}",
                clock(Duration::from_secs(own.div_ceil(rate)))
            )
        });
        let parts = [
            (own > 0).then(|| format!("{} to send{time}", text::bytes(own))),
            (upload.downloading_bytes > 0).then(|| {
                format!(
                    "{} for the node to download",
                    text::bytes(upload.downloading_bytes)
                )
            }),
        ];
        print_notice(format!(
            "before this machine may sleep: {}",
            Vec::from_iter(parts.into_iter().flatten()).join(", and ")
        ));
    }

    fn conclude(&self, upload: &Upload, was_watching: bool, is_new: bool) {
        if !upload.lost.is_empty() {
            let paths = Vec::from_iter(upload.lost.iter().map(|it| shown_path(it)));
            print_notice(format!(
                "these have changed here before the node had them, so the job fails if it reads them: {}",
                paths.join(", ")
            ));
        }
        let Submitted { snapshot, .. } = self.submitted;
        if self.is_quiet {
            return;
        }
        if is_new && snapshot.jobs.len() == 1 {
            print_notice(
                "this program is new to the project on that node, so it may wait for this machine once it starts",
            );
        } else if (was_watching || self.has_noticed) && !is_new {
            print_notice("this machine may sleep now");
        }
    }
}

/// Adds the installations in which the job has missed a file, so that a late import from them is no miss.
fn extend(submitted: &Submitted) -> Result<(), Failure> {
    let (
        Submitted {
            client,
            request,
            snapshot,
            ..
        },
        progress,
    ) = (submitted, Progress::default());
    let mut capture = Capture::take(request, &client.node, &progress)?;
    Ok(capture.deliver(client, &progress, |blobs, root| {
        let (snapshot, root) = (snapshot.id, root.clone());
        Ok(client
            .call(Extend {
                blobs,
                snapshot,
                root,
            })?
            .then_some(()))
    })?)
}
