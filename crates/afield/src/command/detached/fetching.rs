//! Fetches a snapshot's changes for `afield attach` and `afield changes --job`, and reports on that.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use afield_link::wall_clock::now_ms;
use afield_proto::notice::LINE_BREAK;
use afield_proto::{print_notice, progress, text};
use afield_snapshot::calls::Changes;
use afield_snapshot::changes::Change;
use afield_snapshot::jobs::Status;
use afield_snapshot::tree::now_ns;
use afield_snapshot::{Kind, Stamp};
use afield_submissions::client::Client;
use afield_submissions::records::{Record, Use};
use afield_submissions::results::{self, Areas, Conflict, Fetch, Licence, Obstacle, Report};
use afield_submissions::selection::Sources;
use afield_text::{counted, shell_word, shown_path};

use crate::config::PathBase;
use crate::detached::Listed;
use crate::failure::Failure;

/// Maximum number of paths in one notice.
const PATHS_MAX: usize = 20;

/// How far the node's clock must be ahead for the results' times to be corrected. The measurement includes a reply's delay.
const SKEW_MS_MIN: i64 = 1000;

/// Maximum size of the results of one fetch that go with later submissions. That takes under two seconds at 20 Mbit/s.
const RESENT_BYTES_MAX: u64 = 4 << 20;

/// The changes of a job's snapshot.
pub struct Layer<'a> {
    client: &'a Client,
    job: &'a Listed,
    record: Record,
    home: PathBuf,
    pub changes: Vec<Change>,
    /// For each change that is no result, the directory under which it is listed.
    areas: Vec<Option<PathBuf>>,
}

fn lines(texts: impl ExactSizeIterator<Item = String>) -> String {
    let more = texts
        .len()
        .checked_sub(PATHS_MAX + 1)
        .map(|count| format!("and {} more", count + 1));
    texts
        .take(PATHS_MAX)
        .chain(more)
        .map(|it| format!("{LINE_BREAK}  {it}"))
        .collect()
}

/// Shows a path relative to the working directory, if it is in that.
pub fn relative(path: &Path) -> String {
    let inner = std::env::current_dir()
        .ok()
        .and_then(|it| Some(path.strip_prefix(it).ok()?.to_owned()));
    shown_path(&inner.filter(|it| it.parent().is_some()).unwrap_or(path.into()))
}

/// Makes the sources that were edited since the submission newer than the results, which were made from their old versions.
fn renew_sources(fetch: &Fetch, selected: &[&Change], sources: &Sources) -> Result<(), Failure> {
    let files = selected.iter().filter(|it| !it.is_directory());
    let times =
        Vec::from_iter(files.filter_map(|it| Some((&*it.path, fetch.time_of(&it.path, it.new.as_ref()?)))));
    let Some(latest_ns) = times.iter().map(|(_, time)| *time).max() else {
        return Ok(());
    };

    // An interrupted fetch may have brought some.
    let has_time = |(path, time): &&(&Path, i64)| {
        path.metadata()
            .is_ok_and(|it| Stamp::of(&it).modified_ns == *time)
    };
    let arrived = HashSet::<&Path>::from_iter(times.iter().filter(has_time).map(|(path, _)| *path));
    let mut edited = sources.edited(latest_ns);
    edited.retain(|path| !arrived.contains(&**path));

    // A file with a time far in the future is newer than any edit anyway.
    let latest = SystemTime::UNIX_EPOCH + Duration::from_nanos(latest_ns.max(0).unsigned_abs());
    let latest = latest.min(SystemTime::now() + Duration::from_secs(2));
    let renewed = afield_agent::renew(&edited, Vec::new(), latest, |path| arrived.contains(path));
    let renewed = renewed
        .map_err(|error| failure!("cannot renew the times of the files that you have edited: {error}"))?;
    if !renewed.is_empty() {
        print_notice(format!(
            "{} changed since the submission, so afield has set {} to the present, and the next build has your edits",
            counted(renewed.len(), "source has", "sources have"),
            if renewed.len() == 1 {
                "its time"
            } else {
                "their times"
            }
        ));
    }
    Ok(())
}

impl<'a> Layer<'a> {
    pub fn of(client: &'a Client, job: &'a Listed) -> Result<Self, Failure> {
        let snapshot = job.snapshot.id;
        let record = job
            .node
            .record(snapshot)?
            .ok_or_else(|| failure!("the job {} has been forgotten just now", job.name))?;
        let home = PathBase::of_process()
            .home
            .and_then(|it| it.canonicalize().ok())
            .unwrap_or("/".into());
        let changes = client.call(Changes { snapshot })?;

        let mut areas = Areas::new(&record, &home, &changes);
        let areas = changes
            .iter()
            .map(|it| it.is_pending.then(|| areas.of(&it.path)).flatten())
            .collect();
        Ok(Self {
            client,
            job,
            record,
            home,
            changes,
            areas,
        })
    }

    /// Returns each pending change, with its area unless it is a result.
    pub fn pending(&self) -> impl Iterator<Item = (&Change, Option<&Path>)> {
        let all = self.changes.iter().zip(self.areas.iter().map(Option::as_deref));
        all.filter(|(change, _)| change.is_pending)
    }

    pub fn results(&self) -> Vec<&Change> {
        self.pending()
            .filter(|(_, area)| area.is_none())
            .map(|(change, _)| change)
            .collect()
    }

    pub fn has_results(&self) -> bool {
        !self.results().is_empty()
    }

    /// Returns the number of changes that could not be applied. With `completes`, the `selected` ones are all results.
    pub fn fetch(
        &self,
        selected: &[&Change],
        licence: Licence,
        completes: bool,
        status: &Status,
    ) -> Result<usize, Failure> {
        let project = &*self.record.project;
        if !project.is_dir() && selected.iter().any(|it| it.path.starts_with(project)) {
            bail!(
                "{} is gone, so the results of {} stay on the node: move it back, or create it",
                shown_path(project),
                self.job.name
            );
        }

        let submitted_ns = self
            .job
            .snapshot
            .jobs
            .iter()
            .map(|it| it.job.submitted_ns)
            .min()
            .unwrap_or(0);
        let ahead_ms = Some(status.now_ms.saturating_sub(now_ms())).filter(|it| *it >= SKEW_MS_MIN);
        let (remaining, mut report) = (AtomicU64::new(0), Report::default());
        let sources = Sources::of(
            &self.record,
            &self.home,
            &self.job.node.uses(project)?,
            submitted_ns,
        )?;
        let overtaken = selected.iter().filter(|it| sources.is_overtaken(it));
        let fetch = Fetch {
            client: self.client,
            snapshot: self.job.snapshot.id,
            job: &self.job.name,
            licence,
            completes,
            skew_ns: (submitted_ns, ahead_ms.unwrap_or(0).saturating_mul(1_000_000)),
            renewed: (overtaken.map(|it| &*it.path).collect(), now_ns()),
            remaining: &remaining,
        };

        renew_sources(&fetch, selected, &sources)?;
        let describe = || {
            format!(
                "fetching the files of {}: {} left",
                self.job.name,
                text::bytes(remaining.load(Ordering::Relaxed))
            )
        };
        let fetched = progress::during(describe, || fetch.run(&self.changes, selected, &mut report));
        self.describe(&report);
        fetched.map_err(|error| failure!("{error}; the remaining files are still on the node"))?;
        self.note_uses(selected, &report)?;
        Ok(report.conflicts.len())
    }

    /// A program often reads what its last run has written, so the next submission sends the small results.
    fn note_uses(&self, selected: &[&Change], report: &Report) -> Result<(), Failure> {
        // The node must not get home's own file by making one of that name.
        let is_applied = |path: &Path| {
            report.conflicts.iter().all(|it| !path.starts_with(&it.path))
                && !report.unsteady.iter().any(|it| it == path)
        };
        let mut files = Vec::from_iter(
            selected
                .iter()
                .filter(|it| it.new.as_ref().is_some_and(|it| matches!(it.kind, Kind::File(_)))),
        );
        files.sort_by_key(|it| it.bytes());
        let mut bytes = 0_u64;
        for file in files {
            bytes = bytes.saturating_add(file.bytes().max(4096));
            if bytes <= RESENT_BYTES_MAX && is_applied(&file.path) {
                self.job
                    .node
                    .add_use(&self.record.project, &Use::File(file.path.0.clone()))?;
            }
        }
        Ok(())
    }

    fn describe(&self, report: &Report) {
        let removed =
            (report.removals > 0).then(|| format!("removed {}", counted(report.removals, "file", "files")));
        let fetched = (report.files > 0).then(|| {
            format!(
                "fetched {} ({})",
                counted(report.files, "file", "files"),
                text::bytes(report.bytes)
            )
        });
        if fetched.is_some() || removed.is_some() {
            let done = Vec::from_iter(fetched.into_iter().chain(removed)).join(" and ");
            print_notice(format!(
                "{done} for {} in {}",
                self.job.name,
                shown_path(&self.record.project)
            ));
        }

        let reasons = [
            (
                Obstacle::ChangedAtHome,
                "these have changed here too, so yours stay",
            ),
            (
                Obstacle::OpenAtHome,
                "a program here has these open, so yours stay",
            ),
            (
                Obstacle::Protected,
                "yours stay, because only a job with status 0 replaces or removes a file",
            ),
        ];
        for (why, text) in reasons {
            let line = |it: &&Conflict| match &it.beside {
                Some(beside) => format!("{}: the job's is {}", relative(&it.path), relative(beside)),
                None => format!("{}: the job has removed it", relative(&it.path)),
            };
            let conflicts = Vec::from_iter(report.conflicts.iter().rev().filter(|it| it.why == why));
            if !conflicts.is_empty() {
                print_notice(format!("{text}:{}", lines(conflicts.iter().map(line))));
            }
        }
        if !report.unsteady.is_empty() {
            let paths = lines(report.unsteady.iter().map(|it| relative(it)));
            print_notice(format!(
                "the job has changed these during the transfer, so they stay on the node; try again:{paths}"
            ));
        }
    }

    /// Lists the changes that are no results, with their sizes.
    pub fn describe_kept(&self) {
        let mut areas = BTreeMap::<&Path, (usize, u64)>::new();
        for (change, area) in self.pending() {
            if let Some(area) = area.filter(|it| {
                !change.is_directory() || **it != *change.path || it.starts_with(&*self.record.project)
            }) {
                let (count, bytes) = areas.entry(area).or_default();
                (*count, *bytes) = (*count + 1, bytes.saturating_add(change.bytes()));
            }
        }
        if areas.is_empty() {
            return;
        }

        let mut areas = Vec::from_iter(areas);
        areas.sort_by_key(|(_, (_, bytes))| std::cmp::Reverse(*bytes));
        let line = |(area, (count, bytes)): &(&Path, _)| {
            format!(
                "{}: {}, {}",
                relative(area),
                counted(*count, "change", "changes"),
                text::bytes(*bytes)
            )
        };
        print_notice(format!(
            "other changes stay on {}, until you run `afield changes --job {} --keep PATH` or `--discard`:{}",
            self.job.node.name,
            shell_word(self.job.name.as_ref()),
            lines(areas.iter().map(line))
        ));
    }

    /// Returns the pending changes at or below `paths`, or all of them if there are no paths.
    pub fn select(&self, paths: &[PathBuf]) -> Vec<&Change> {
        results::select(&self.changes, |it| {
            paths.is_empty() || paths.iter().any(|path| it.path.starts_with(path))
        })
    }
}
