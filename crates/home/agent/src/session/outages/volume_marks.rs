//! Tells a job why it shares a volume with a container that its agent does not list.
//!
//! A session's [mark](afield_link::contain::SessionMarks) consists of a hash of its agent's origin, and its number. The node lists the
//! origins of the other sessions that have volumes.

use afield_link::contain::SessionMarks;
use afield_link::origin;
use afield_link::undelivered::Origin;
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_undelivered::now_ms;

use super::Outages;
use crate::process::tenant::SHARED_VOLUME_RISK;
use crate::session::error::SessionError;

/// The count of one agent's marks.
const NUMBERS: u64 = 1 << 24;

fn first_mark(agent: &Origin) -> u64 {
    let Origin {
        machine,
        boot,
        pid_namespace,
        pid,
    } = agent;
    let hash = afield_link::contents::hash(format!("{machine} {boot} {pid_namespace} {pid}").as_bytes());
    u64::from_le_bytes(std::array::from_fn(|index| hash[index])) % SessionMarks::END / NUMBERS * NUMBERS
}

impl Outages {
    pub(crate) fn volume_mark(&self) -> u64 {
        first_mark(&origin::OURS) + self.link.number() % NUMBERS
    }

    /// Warns job `pid` of the container that has put `mark` on its `volume`.
    pub(crate) fn report_shared_volume(
        &self,
        pid: Pid,
        volume: &[u8],
        mark: u64,
    ) -> Result<(), SessionError> {
        let (volume, node) = (presentable(&String::from_utf8_lossy(volume)), self.link.name());
        let (cause, remedy) = self.explain(mark);
        let text = format!(
            "this job shares the volume {volume} with another container on {node}, because {cause}. {SHARED_VOLUME_RISK}. {remedy}"
        );
        self.guests.notices().notice_once(pid, text)
    }

    /// Returns why the container with `mark` is another than this session's, and how it ends.
    fn explain(&self, mark: u64) -> (&'static str, &'static str) {
        const STOP: &str = "`afield stop` in its project ends it";
        let (ours, number) = (&*origin::OURS, mark % NUMBERS);
        if mark - number == first_mark(ours) {
            return match self.guests.peers().place_of(number) {
                Some(_) => ("that one was started under another name of this node", STOP),
                None => (
                    "afield has given that one up in an outage",
                    "It ends with the node's grace period",
                ),
            };
        }

        let detached = self.fetcher.detached.lock();
        match detached.iter().find(|it| first_mark(&it.origin) == mark - number) {
            Some(other) if other.origin.machine != ours.machine => (
                "that one is from a machine with another host name or machine id",
                "Run `afield stop` there, or see `afield recover --on`",
            ),
            Some(other) if other.origin.boot != ours.boot => {
                ("that one is from before a restart of home", STOP)
            }
            Some(other) if other.is_orphan || origin::is_gone(other, now_ms()) => {
                ("that one is from an earlier agent, which has ended", STOP)
            }
            _ => (
                "that one is from another agent, such as that of a batch job",
                "Run `afield stop` where it was started",
            ),
        }
    }
}
