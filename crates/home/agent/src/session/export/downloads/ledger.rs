//! Decides when an archive is worth downloading, and remembers what has become of each download.
//!
//! A program often touches only a few pages of a large library. So an archive is downloaded once its uploads have taken half of the
//! time that its download will take. Until the node has measured its rate, that is assumed to be [`RATE_ASSUMED`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_archives::{Hosts, Source};
use afield_installers::Archive;
use afield_link::downloads::{DOWNLOADS_MAX, End, Progress, RUNNING_MAX};
use afield_link::wire::presentable;
use afield_proto::reports::Downloaded;
use afield_proto::text::bytes;

use crate::stats::now_ms;

/// 1 Gbit/s.
const RATE_ASSUMED: f64 = 125e6;

/// The time for connecting, and for the start of a transfer.
const CONNECTING_SECONDS: f64 = 0.2;

/// The size from which a download says more about the rate than about the latency.
const MEASURED_BYTES_MIN: u64 = 16 << 20;

/// How long an archive is not downloaded again, and a host that has failed is not asked. The measured rate is kept as long.
const PAUSE: Duration = Duration::from_mins(10);

/// Maximum number of archives whose uploads are counted.
const CANDIDATES_MAX: usize = 4096;

#[derive(Debug)]
struct Candidate {
    archive: Arc<Archive>,
    host: String,
    uploaded_bytes: u64,
    /// Set from the start of a download, or its refusal.
    paused_since: Option<Instant>,
}

#[derive(Debug)]
struct Record {
    name: String,
    source: Source,
    host: String,
    began_ms: u64,
    progress: Progress,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    candidates: HashMap<Source, Candidate>,
    /// Indexed by the downloads' IDs.
    records: Vec<Record>,
    /// The archives whose addresses may not be used.
    refused: Vec<Record>,
    failed_hosts: HashMap<String, Instant>,
    /// The latest download's bytes per second.
    rate: Option<(f64, Instant)>,
}

fn is_recent(time: Instant, now: Instant) -> bool {
    now.saturating_duration_since(time) < PAUSE
}

impl Ledger {
    fn rate(&self, now: Instant) -> f64 {
        let measured = self.rate.filter(|(_, time)| is_recent(*time, now));
        measured.map_or(RATE_ASSUMED, |(rate, _)| rate)
    }

    /// Returns whether downloads can be clearly quicker than a link that sends `uplink` bytes per second.
    pub fn is_promising(&self, uplink: u64, now: Instant) -> bool {
        self.rate(now) >= 2.0 * uplink as f64 && self.records.len() < DOWNLOADS_MAX
    }

    pub fn count(&mut self, archive: Arc<Archive>, bytes: u64, now: Instant) {
        if self.candidates.len() >= CANDIDATES_MAX {
            self.candidates
                .retain(|_, it| it.paused_since.is_some_and(|since| is_recent(since, now)));
        }

        let candidate = self
            .candidates
            .entry(archive.source.clone())
            .or_insert(Candidate {
                archive: Arc::clone(&archive),
                host: String::new(),
                uploaded_bytes: 0,
                paused_since: None,
            });
        candidate.paused_since.take_if(|since| !is_recent(*since, now));
        if candidate.paused_since.is_none() {
            candidate.archive = archive;
            candidate.uploaded_bytes += bytes;
        }
    }

    /// Begins the download that is most overdue, if any. Returns its ID.
    pub fn begin(&mut self, hosts: &Hosts, uplink: u64, now: Instant) -> Option<(u32, Arc<Archive>)> {
        let rate = self.rate(now);
        while self.running().count() < RUNNING_MAX && self.is_promising(uplink, now) {
            let urgency = |it: &Candidate| {
                let download = CONNECTING_SECONDS + it.archive.bytes as f64 / rate;
                2.0 * it.uploaded_bytes as f64 / uplink.max(1) as f64 / download
            };
            let is_down = |host: &str| {
                self.failed_hosts
                    .get(host)
                    .is_some_and(|time| is_recent(*time, now))
            };
            let due = self
                .candidates
                .values_mut()
                .filter(|it| urgency(it) >= 1.0 && !is_down(&it.host));
            let candidate = due.max_by(|one, other| urgency(one).total_cmp(&urgency(other)))?;

            let checked = hosts.check_recorded(&candidate.archive.source.first_address());
            candidate.host = checked.clone().unwrap_or_default();
            if is_down(&candidate.host) {
                continue;
            }
            (candidate.uploaded_bytes, candidate.paused_since) = (0, Some(now));
            let mut record = Record {
                name: presentable(&candidate.archive.name),
                source: candidate.archive.source.clone(),
                host: candidate.host.clone(),
                began_ms: now_ms(),
                progress: Progress::default(),
            };

            match checked {
                Ok(_) => {
                    self.records.push(record);
                    return Some((self.records.len() as u32 - 1, Arc::clone(&candidate.archive)));
                }
                Err(refusal) if self.refused.len() < DOWNLOADS_MAX => {
                    let (why, concerns_host) = (presentable(&refusal.to_string()), false);
                    record.progress.end = Some(End::Failed { why, concerns_host });
                    self.refused.push(record);
                }
                Err(_) => {}
            }
        }
        None
    }

    /// Records the node's report. Returns `None` if there is no such download.
    pub fn update(&mut self, id: u32, mut progress: Progress, now: Instant) -> Option<()> {
        let record = self.records.get_mut(id as usize)?;
        if record.progress.end.is_some() {
            record.progress.used_bytes = progress.used_bytes;
            return Some(());
        }

        match &mut progress.end {
            Some(End::Failed { why, concerns_host }) => {
                *why = presentable(why);
                self.failed_hosts
                    .extend(concerns_host.then(|| (record.host.clone(), now)));
            }
            Some(End::Abandoned) => drop(self.candidates.remove(&record.source)),
            // Downloads at the same time share the node's connection.
            Some(End::Complete) if progress.received_bytes >= MEASURED_BYTES_MIN => {
                let rate = progress.received_bytes as f64 / progress.receiving_time.as_secs_f64();
                let shares = self.running().count() as f64;
                self.rate = Some(((rate * shares).min(RATE_ASSUMED * 10.0), now));
            }
            _ => {}
        }
        self.records[id as usize].progress = progress;
        Some(())
    }

    pub fn is_running(&self, id: u32) -> bool {
        self.records
            .get(id as usize)
            .is_some_and(|it| it.progress.end.is_none())
    }

    fn running(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|it| it.progress.end.is_none())
    }

    pub fn is_busy(&self) -> bool {
        self.running().next().is_some()
    }

    /// Describes the largest download that is under way, for the status line.
    pub fn status(&self) -> Option<String> {
        let started = || self.running().filter(|it| it.progress.received_bytes > 0);
        let Record { name, progress, .. } = started().max_by_key(|it| it.progress.total_bytes)?;
        let others = match started().count() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };

        // The name comes last, because a narrow terminal cuts the line off.
        let received = bytes(progress.received_bytes);
        Some(match progress.total_bytes {
            Some(total) if total == progress.received_bytes => format!("unpacking {name}{others}"),
            Some(total) => format!("downloading {received} of {}: {name}{others}", bytes(total)),
            None => format!("downloading {received}: {name}{others}"),
        })
    }

    /// Lists the downloads that have begun or been refused between these times.
    pub fn between(&self, began_ms: u64, ended_ms: u64) -> Vec<Downloaded> {
        let records = self.records.iter().chain(&self.refused);
        let records = records.filter(|it| (began_ms..=ended_ms).contains(&it.began_ms));
        let report = |record: &Record| Downloaded {
            name: record.name.clone(),
            progress: record.progress.clone(),
        };
        records.map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use afield_archives::Format;

    use super::*;

    /// 20 Mbit/s.
    const UPLINK: u64 = 2_500_000;

    fn archive(address: &str, bytes: u64) -> Arc<Archive> {
        Arc::new(Archive {
            name: address.into(),
            source: Source::Address(format!("https://{address}")),
            format: Format::Zip,
            bytes,
            files: Vec::new(),
        })
    }

    fn begun(ledger: &mut Ledger, uplink: u64, now: Instant) -> Vec<String> {
        let all = std::iter::from_fn(|| ledger.begin(&Hosts::default(), uplink, now));
        all.map(|(_, archive)| archive.name.clone()).collect()
    }

    fn ended(end: End) -> Progress {
        Progress {
            end: Some(end),
            ..Progress::default()
        }
    }

    #[test]
    fn an_archive_is_downloaded_once_its_uploads_have_cost_half_of_that() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        ledger.count(archive("pypi.org/touched", 300 << 20), 2 << 20, now);
        ledger.count(archive("pypi.org/used", 300 << 20), 4 << 20, now);
        ledger.count(archive("private.example/used", 1 << 20), 1 << 20, now);
        assert!(begun(&mut ledger, 100_000_000, now).is_empty());
        assert_eq!(begun(&mut ledger, UPLINK, now), ["pypi.org/used"]);
        assert_eq!(ledger.between(0, u64::MAX).len(), 2);

        // Its files may differ from the archive's.
        ledger.update(0, ended(End::Complete), now).unwrap();
        ledger.count(archive("pypi.org/used", 300 << 20), 100 << 20, now);
        assert!(begun(&mut ledger, UPLINK, now).is_empty());
        assert_eq!(ledger.update(1, Progress::default(), now), None);
    }

    #[test]
    fn a_host_that_has_failed_is_left_alone_for_a_while() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        ledger.count(archive("pypi.org/first", 1), 1 << 20, now);
        assert_eq!(begun(&mut ledger, UPLINK, now).len(), 1);
        let (why, concerns_host) = (String::new(), true);
        ledger
            .update(0, ended(End::Failed { why, concerns_host }), now)
            .unwrap();

        ledger.count(archive("pypi.org/second", 1), 1 << 20, now);
        ledger.count(archive("huggingface.co/model", 1), 1 << 20, now);
        assert_eq!(begun(&mut ledger, UPLINK, now), ["huggingface.co/model"]);
        assert_eq!(begun(&mut ledger, UPLINK, now + PAUSE), ["pypi.org/second"]);
    }
}
