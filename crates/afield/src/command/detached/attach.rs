//! The `afield attach` command.

use afield_proto::print_notice;
use afield_snapshot::calls::{Close, Order, Tell, Watch};
use afield_snapshot::jobs::{End, Status};
use afield_submissions::client::{Client, Patience};
use afield_submissions::results::Licence;
use afield_text::{counted, printable, shell_word, shown_path};

use super::fetching::Layer;
use crate::config::Settings;
use crate::detached::{self, Listed};
use crate::failure::{EXIT_INTERNAL, Failure};
use crate::job::detach::waiting::follow;
use crate::output::output;

pub fn attach(patterns: &[String], settings: &Settings) -> Result<u8, Failure> {
    let jobs = detached::select(settings, patterns)?;
    let (nodes, shows_output) = (detached::by_node(&jobs), jobs.len() == 1);
    let attach_node = |jobs: &Vec<Listed>| {
        let tell = |error: &_| print_notice(format!("waiting for {error}"));
        let client = detached::client(settings, &jobs[0].node, Patience::Endless(tell));
        let attachment = Attachment {
            settings,
            client: &client,
            shows_output,
        };
        attachment.run(jobs).unwrap_or_else(|failure| {
            let names = Vec::from_iter(jobs.iter().filter(|it| it.is_open()).map(|it| &*it.name));
            print_notice(match shows_output || names.is_empty() {
                true => failure.to_string(),
                false => format!(
                    "{failure}; the results of these jobs have not come home: {}",
                    names.join(", ")
                ),
            });
            failure.code
        })
    };
    Ok(detached::for_all(&nodes, attach_node)
        .into_iter()
        .find(|status| *status != 0)
        .unwrap_or(0))
}

/// Attaches to some of one node's jobs.
struct Attachment<'a> {
    settings: &'a Settings,
    client: &'a Client,
    /// Otherwise each job gets one line.
    shows_output: bool,
}

impl Attachment<'_> {
    fn run(&self, jobs: &[Listed]) -> Result<u8, Failure> {
        let mut status = self.client.status()?;
        let (mut snapshots, mut worst) = (Vec::new(), 0);
        for group in detached::by_snapshot(jobs) {
            match group[0].in_status(&status) {
                Ok(_) => snapshots.push(group),
                Err(failure) => {
                    print_notice(&failure);
                    worst = failure.code;
                }
            }
        }

        if let ([[job]], true) = (
            &Vec::from_iter(snapshots.iter().map(Vec::as_slice))[..],
            self.shows_output,
        ) {
            let job = job.in_status(&status)?;
            match (job.is_queued(), job.wait().and(job.wait_text())) {
                (true, _) => print_notice(format!(
                    "the job {} is still queued on {}",
                    job.name, job.node.name
                )),
                (_, Some(wait)) => print_notice(format!("the job {} {wait}", job.name)),
                _ => {}
            }
            follow(self.client, job.key(), || false)?;
            status = self.client.status()?;
        }

        let mut running = snapshots.concat();
        while !snapshots.is_empty() {
            let mut still = Vec::new();
            for job in &running {
                match job.in_status(&status)? {
                    job if job.status().is_some() => self.report_end(&job)?,
                    job => still.push(job),
                }
            }
            running = still;

            let has_ended =
                |group: &mut Vec<Listed>| running.iter().all(|it| it.snapshot.id != group[0].snapshot.id);
            for group in snapshots.extract_if(.., has_ended) {
                let own = self.conclude(&group)?;
                worst = if worst == 0 { own } else { worst };
            }
            if !snapshots.is_empty() {
                status = self.next(&status)?;
            }
        }
        Ok(worst)
    }

    fn next(&self, seen: &Status) -> Result<Status, Failure> {
        Ok(self.client.call(Watch {
            seen: Some(seen.digest()),
        })?)
    }

    fn report_end(&self, job: &Listed) -> Result<(), Failure> {
        let (name, node) = (&job.name, &job.node.name);
        let how = match job.state().end.as_ref().map(|(end, _)| end) {
            Some(End::Exited(status)) => format!("finished with status {status} after {}", job.time()),
            Some(End::Failed(why)) => format!("was ended, because {why}"),
            Some(End::Cancelled) => "was cancelled before it started".to_owned(),
            Some(End::Lost) | None => {
                format!("was lost, because {node} has restarted or afield was killed there")
            }
        };

        if !self.shows_output {
            let wait = job.wait_text().map_or_default(|it| format!("; it {it}"));
            return output(&(printable(&format!("{name}: {how}{wait}")) + "\n"));
        }
        for wait in job.waited_texts() {
            print_notice(format!(
                "the job {name} {wait}, which its next submission sends beforehand"
            ));
        }
        if !matches!(job.state().end, Some((End::Exited(_), _))) {
            print_notice(format!("the job {name} {how}"));
        }
        Ok(())
    }

    /// Brings home the results of a snapshot whose `jobs` have ended, and returns their status.
    fn conclude(&self, jobs: &[Listed]) -> Result<u8, Failure> {
        let mut status = self.client.status()?;
        let ended: Vec<Listed> = jobs
            .iter()
            .map(|it| it.in_status(&status))
            .collect::<Result<_, _>>()?;
        let own = ended
            .iter()
            .filter_map(Listed::status)
            .find(|it| *it != 0)
            .unwrap_or(0);

        // A script that continues after status 0 needs the files.
        let (mut job, mut has_told) = (ended[0].clone(), false);
        while job.snapshot.is_running()
            || !self.client.call(Close {
                snapshot: job.snapshot.id,
            })?
        {
            if !std::mem::replace(&mut has_told, true) {
                let others = job
                    .snapshot
                    .jobs
                    .iter()
                    .filter(|it| it.end.is_none())
                    .count()
                    .max(1);
                let waits = own == 0 && Layer::of(self.client, &job)?.has_results();
                print_notice(format!(
                    "{} shares its files with {}, so the results come home when the last has ended{}",
                    job.name,
                    counted(others, "unfinished job", "unfinished jobs"),
                    if waits { "; waiting for that" } else { "" }
                ));
                if !waits {
                    return self.mark_attached(&ended).map(|()| own);
                }
            }
            status = self.next(&status)?;
            job = job.in_status(&status)?;
        }

        let turn = detached::records(self.settings).lock_results()?;
        let status = self.client.status()?;
        let job = job.in_status(&status)?;
        let layer = Layer::of(self.client, &job)?;
        let conflicts = match job.snapshot.conflicts {
            Some(0) => 0,
            Some(count) => {
                let results = counted(count, "result", "results");
                print_notice(format!(
                    "the results are here already, but {results} could not be applied: look for files named *.afield-*"
                ));
                count
            }
            None => {
                let licence = if job.snapshot.has_succeeded() {
                    Licence::Replace
                } else {
                    Licence::Add
                };
                layer.fetch(&layer.results(), licence, true, &status)? as u64
            }
        };
        drop(turn);

        self.describe_rest(&job, &layer);
        self.mark_attached(&ended)?;
        Ok(if own == 0 && (conflicts > 0 || job.snapshot.has_crashed) {
            EXIT_INTERNAL
        } else {
            own
        })
    }

    fn describe_rest(&self, job: &Listed, layer: &Layer) {
        let node = &job.node.name;
        if job.snapshot.has_crashed {
            print_notice(format!(
                "{node} has crashed before the files were on its disk, so they may be incomplete"
            ));
        }
        if !job.snapshot.newer.is_empty() {
            let paths = Vec::from_iter(job.snapshot.newer.iter().map(|it| shown_path(it)));
            print_notice(format!(
                "these had stayed here, and were read only after you had changed them: {}",
                paths.join(", ")
            ));
        }
        layer.describe_kept();
        for volume in &job.state().job.volumes {
            let (node, path) = (shell_word(node.as_ref()), shell_word(volume));
            print_notice(format!(
                "{} is a volume, whose files stay there: `afield node volumes {node} --copy {path}` copies them",
                shown_path(volume)
            ));
        }
    }

    fn mark_attached(&self, jobs: &[Listed]) -> Result<(), Failure> {
        let jobs = jobs
            .iter()
            .filter(|it| !it.state().is_attached)
            .map(Listed::key)
            .collect();
        self.client.call(Tell {
            jobs,
            order: Order::Attached,
        })?;
        // The next command must find these jobs closed.
        Ok(self.client.status().map(drop)?)
    }
}
