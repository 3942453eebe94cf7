//! Handles unreachable nodes: notifies the users of their jobs and acts on signals during the outage.
//!
//! The link resumes automatically after a reconnect. Until then no signal reaches a guest, so home applies
//! the default action of the signals that terminate or stop a job.
//!
//! Timeouts use a clock that is paused while home is suspended. After that, its network needs time to come up.
//!
//! In the first two minutes after home wakes, only build steps run again, and a spread job's limit of 60 s no longer
//! applies. A refused connection proves that a node is gone only if no tunnel, proxy or NAT lies in between.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use afield_coordination::events::Kind;
use afield_hub::EventQueue;
use afield_link::carrier::Status;
use afield_link::outage::{format_duration, uptime};
use afield_link::stream::Writer;
use afield_link::wire::Welcome;
use afield_linux::Pid;
use afield_proto::messages::ToDeputy;
use afield_sync::{Mutex, rank};

use super::Outages;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::error::SessionError;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;

/// Time without a connection after which a node counts as unreachable.
const DOWN_MAX: Duration = Duration::from_secs(2);

/// Silence after which a node counts as unreachable: the two-second ping interval plus two seconds for the
/// reply.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(4);

/// How long a node must be silent before jobs without a terminal report the outage. The report goes to
/// standard error. Routine reconnects take less time, so they leave no message in a job's redirected output.
pub(super) const LONG_SILENCE: Duration = Duration::from_secs(10);

/// Maximum number of recently forwarded signals that home remembers. If the node turns out to be unreachable,
/// home handles these signals itself.
const SIGNALS_MAX: usize = 64;

/// A gap of this length between two checks means that home has been asleep. An idle session is checked every 5 s.
const SLEEP_MIN: Duration = Duration::from_secs(8);

/// The time that home gets after a sleep to join a network, before its nodes count as lost.
const WAKING_TIME: Duration = Duration::from_mins(2);

/// The output of a reconnection's login, if it has a link for the user to visit.
pub(crate) type LoginPrompt = Mutex<Vec<String>, rank::LoginPrompt>;

/// Tracks whether a node is reachable.
#[derive(Debug)]
pub(crate) struct Reachability {
    is_lost: AtomicBool,
    /// Whether home has reported the node's current outage on its jobs' standard error. Only long outages are
    /// reported there.
    is_long: AtomicBool,
    /// Whether the jobs have been notified that the user must log in.
    has_asked: AtomicBool,
    /// Whether the node's name has come to lead to another machine.
    pub(crate) is_former: AtomicBool,
    pub(crate) prompt: OnceLock<Arc<LoginPrompt>>,
    /// The messages that the jobs have got for it.
    shown_prompt: Mutex<Vec<String>>,
    times: Mutex<Times>,
    /// The guests that have had a Ctrl-C while home is catching up.
    interrupted: Mutex<HashSet<Pid>>,
    /// The signals that home forwarded to guests in the last few seconds. Home handles them itself if the
    /// node turns out to be unreachable, since they may not have arrived.
    signals: Mutex<VecDeque<(Instant, Weak<DeputyEntry>, i32)>>,
    link: Arc<NodeLink>,
    guests: Arc<Guests>,
    journal: Arc<EventQueue>,
}

/// Points in time, by [`uptime`].
#[derive(Debug, Default)]
struct Times {
    checked: Option<Duration>,
    /// When the node was last known to be reachable.
    heard: Duration,
    /// When home woke up, unless the node has been in contact since.
    woke: Option<Duration>,
}

impl Times {
    /// Records a check. Returns how long the node had been away, sleep included.
    fn advance(&mut self, now: Duration, silent: Duration, is_lost: bool) -> Duration {
        let away = now.saturating_sub(self.heard);
        if self
            .checked
            .replace(now)
            .is_some_and(|last| now.saturating_sub(last) >= SLEEP_MIN)
        {
            self.woke = Some(now);
        }

        // Data from before the sleep may still have been in a buffer.
        let heard = now.saturating_sub(silent);
        self.woke.take_if(|woke| !is_lost && heard > *woke + SILENCE_MAX);
        if !is_lost && self.woke.is_none() {
            self.heard = heard;
        }
        away
    }
}

impl Reachability {
    pub(crate) fn new(link: &Arc<NodeLink>, guests: &Arc<Guests>, journal: &Arc<EventQueue>) -> Self {
        Self {
            is_lost: AtomicBool::default(),
            is_long: AtomicBool::default(),
            has_asked: AtomicBool::default(),
            is_former: AtomicBool::default(),
            prompt: OnceLock::new(),
            shown_prompt: Mutex::default(),
            times: Mutex::default(),
            interrupted: Mutex::default(),
            signals: Mutex::default(),
            link: Arc::clone(link),
            guests: Arc::clone(guests),
            journal: Arc::clone(journal),
        }
    }

    /// Returns how long home has been awake, if the node has not been in contact since home's last sleep.
    pub fn time_awake(&self) -> Option<Duration> {
        self.times.lock().woke.map(|woke| uptime().saturating_sub(woke))
    }

    /// Returns the time since the node was last known to be reachable, including home's sleep.
    pub(super) fn time_away(&self) -> Duration {
        uptime().saturating_sub(self.times.lock().heard)
    }

    /// Returns whether a lack of contact is probably due to home's own sleep.
    pub fn is_waking(&self) -> bool {
        self.time_awake().is_some_and(|awake| awake < WAKING_TIME)
    }

    /// Returns whether the node has been reported to users as unreachable.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Returns how long the node has been silent, if it has been reported as unreachable.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.is_lost()
            .then(|| self.link.writer().status().map(|status| status.silent))
            .flatten()
    }

    /// Returns whether the link is connected and has recently received data.
    pub(crate) fn is_connected(&self) -> bool {
        is_up(self.link.writer())
    }

    /// Returns whether the node has been out of contact for longer than a routine reconnect takes.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.link
            .writer()
            .status()
            .is_some_and(|status| is_without_contact(&status))
    }

    /// Checks whether the node is reachable and notifies its jobs of any change. If it has just been lost, returns
    /// when it was last heard.
    fn update(&self, is_catching_up: bool) -> Result<Option<Instant>, SessionError> {
        let Some(status) = self.link.writer().status() else {
            return Ok(None);
        };
        let is_lost = is_without_contact(&status);
        let away = self.times.lock().advance(uptime(), status.silent, is_lost);
        if !is_catching_up {
            self.interrupted.lock().clear();
        }

        // The first report of an outage names the cause anyway.
        if !self.has_asked.swap(status.needs_login, Ordering::Relaxed) && status.needs_login && self.is_lost()
        {
            let text = format!("node {}: no contact{}", self.link.name(), cause(&status));
            self.journal.record(Kind::Link, Pid::NONE, text.clone());
            self.notify_jobs(|_| ToDeputy::Outage(text.clone()))?;
            self.notify_jobs(|_| ToDeputy::TerminalNotice(text.clone()))?;
        }
        if is_lost && status.silent >= LONG_SILENCE && !self.is_long.swap(true, Ordering::Relaxed) {
            self.notify_jobs(|job| ToDeputy::Outage(self.unreachable_message(&status, job)))?;
        }
        if self.is_lost.swap(is_lost, Ordering::Relaxed) == is_lost {
            return Ok(None);
        }

        let now = Instant::now();
        if !is_lost {
            let text = format!(
                "node {}: in contact again after {}",
                self.link.name(),
                format_duration(away)
            );
            self.journal.record(Kind::Link, Pid::NONE, text.clone());
            if self.is_long.swap(false, Ordering::Relaxed) {
                self.notify_jobs(|_| ToDeputy::Outage(text.clone()))?;
            }
            return self
                .notify_jobs(|_| ToDeputy::TerminalNotice(text.clone()))
                .map(|()| None);
        }

        let heard = now.checked_sub(status.silent).unwrap_or(now);
        let text = format!("node {}: no contact{}", self.link.name(), cause(&status));
        self.journal.record(Kind::Link, Pid::NONE, text);
        self.notify_jobs(|job| ToDeputy::TerminalNotice(self.unreachable_message(&status, job)))?;
        Ok(Some(heard))
    }

    fn show_prompt(&self) -> Result<(), SessionError> {
        let lines = self
            .prompt
            .get()
            .filter(|_| self.is_lost())
            .map(|lines| lines.lock().clone());
        let texts = Vec::from_iter(
            lines
                .iter()
                .flatten()
                .map(|line| format!("node {}: reconnecting: {line}", self.link.name())),
        );
        let shown = std::mem::replace(&mut *self.shown_prompt.lock(), texts.clone());

        for text in texts.iter().filter(|text| !shown.contains(text)) {
            self.notify_jobs(|_| ToDeputy::Outage(text.clone()))?;
            self.notify_jobs(|_| ToDeputy::TerminalNotice(text.clone()))?;
        }
        Ok(())
    }

    /// Returns the end of a sentence that explains the loss of a node, if home has slept beyond its grace period.
    pub(super) fn overslept(&self, welcome: &Welcome) -> Option<String> {
        let times = self.times.lock();
        let (away, grace) = (times.woke?.saturating_sub(times.heard), welcome.outage.grace?);
        (away > grace).then(|| {
            let [away, grace] = [away, grace].map(format_duration);
            format!(
                "; home was away for {away}, and the node keeps jobs for only {grace} without contact \
                (`link.grace_seconds`)"
            )
        })
    }

    fn unreachable_message(&self, status: &Status, job: Pid) -> String {
        let (name, seconds, cause) = (self.link.name(), status.silent.as_secs(), cause(status));
        let when = if status.needs_login {
            "once you have logged in"
        } else {
            "by itself"
        };
        // Mention `kill` because programs such as editors read Ctrl-C as a character.
        format!(
            "node {name}: no contact for {seconds} s{cause}; the job continues until it needs this machine, and afield \
             reconnects {when}; Ctrl-C or `kill {job}` ends the job"
        )
    }

    /// Notifies a newly started job if its node is currently unreachable.
    pub(crate) fn notify_if_unreachable(&self, deputy: &DeputyEntry) -> Result<(), SessionError> {
        match self
            .link
            .writer()
            .status()
            .filter(|status| self.is_lost() && is_without_contact(status))
        {
            Some(status) => {
                let text = self.unreachable_message(&status, deputy.job);
                let message = match self.is_long.load(Ordering::Relaxed) {
                    true => ToDeputy::Outage(text),
                    false => ToDeputy::TerminalNotice(text),
                };
                self.guests.channels().tell(deputy, &message)?;

                let prompt = self.shown_prompt.lock().clone();
                prompt
                    .into_iter()
                    .try_for_each(|text| self.guests.channels().tell(deputy, &ToDeputy::Outage(text)))
            }
            None => Ok(()),
        }
    }

    /// Tells the node's jobs about a change in the node's reachability. The deputy of each job's first process
    /// prints the message. Skips jobs that would restart on another machine, since they print their own message.
    fn notify_jobs(&self, message: impl Fn(Pid) -> ToDeputy) -> Result<(), SessionError> {
        let waits =
            |job: &Job| self.is_waking() && job.supervisor.is_none() || !self.guests.is_recoverable(job);
        for deputy in self
            .guests
            .deputies()
            .all()
            .iter()
            .filter(|deputy| deputy.pid == deputy.job && waits(&deputy.job_record))
        {
            self.guests.channels().tell(deputy, &message(deputy.job))?;
        }
        Ok(())
    }
}

pub(crate) fn is_without_contact(status: &Status) -> bool {
    status.silent >= SILENCE_MAX || !status.is_resting && status.down.is_some_and(|down| down >= DOWN_MAX)
}

fn is_up(link: &Writer) -> bool {
    link.status()
        .is_none_or(|status| status.down.is_none() && !is_without_contact(&status))
}

/// Formats the cause of an outage, if it is known, for the end of a sentence.
fn cause(status: &Status) -> String {
    let cause = status.cause.as_deref().map(afield_link::wire::presentable);
    cause.map(|cause| format!(" ({cause})")).unwrap_or_default()
}

/// The signals with which users terminate or stop jobs. `SIGHUP` waits for the node, because home cannot tell whether
/// the guest has run `nohup`.
const JOB_CONTROL_SIGNALS: [i32; 4] = [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGTSTP];

impl Outages {
    /// Formats the message that tells users that this node is gone, and `why`.
    pub fn gone(&self, why: &str) -> String {
        format!(
            "node {} is gone: {why}{}",
            self.link.name(),
            self.contact.overslept(self.link.welcome()).unwrap_or_default()
        )
    }

    /// Returns a message for the user that explains why the connection to the node ended.
    pub fn close_message(&self) -> String {
        let why = self.guests.ending().reason().cloned().map(|reason| reason.why);
        self.gone(&why.unwrap_or_default())
    }

    /// Updates the node's reachability. At the start of an outage, acts on the signals that may not have arrived.
    pub(crate) fn check_contact(&self) -> Result<(), SessionError> {
        self.contact.show_prompt()?;
        let Some(heard) = self.contact.update(self.is_catching_up())? else {
            return Ok(());
        };

        let signals = std::mem::take(&mut *self.contact.signals.lock());
        for (sent, deputy, signal) in signals {
            if let Some(deputy) = deputy
                .upgrade()
                .filter(|it| sent > heard && !self.withholds(it, signal))
            {
                self.act_on_signal(&deputy, signal)?;
            }
        }
        Ok(())
    }

    /// Handles a terminating or stopping signal at home if the guest's node is unreachable. The signal's default
    /// action is then applied to the deputy. Returns `false` if the caller must forward the signal to the guest
    /// instead.
    pub(crate) fn handle_signal_if_unreachable(
        &self,
        deputy: &Arc<DeputyEntry>,
        signal: i32,
    ) -> Result<bool, SessionError> {
        // The deputy ignores the signals that were ignored when its job started.
        let ignored = || afield_linux::proc::Status::of(deputy.pid).ok()?.mask("SigIgn");
        if !JOB_CONTROL_SIGNALS.contains(&signal)
            || ignored().is_some_and(|set| set & afield_home_sys::signals::only(signal) != 0)
        {
            return Ok(false);
        }

        if self.contact.is_lost() {
            // The last check may be a second old, and a guest that is reachable again handles its own
            // signals.
            self.check_contact()?;
        }
        if self.contact.is_lost() {
            self.act_on_signal(deputy, signal)?;
            return Ok(true);
        }

        // The guest gets the signal at once, but its response is queued behind the spooled writes.
        if signal == libc::SIGINT && self.is_catching_up() {
            if !self.contact.interrupted.lock().insert(deputy.pid) {
                self.act_on_signal(deputy, signal)?;
                return Ok(true);
            }
            // A terminal signals a whole process group.
            if deputy.pid == deputy.job
                || afield_home_sys::process::group(deputy.pid) == deputy.pid.to_rustix()
            {
                let text = "the job's writes from the outage are still arriving; another Ctrl-C ends the job without them";
                self.guests.notices().on_terminal(deputy, text.to_owned())?;
            }
        }

        let mut signals = self.contact.signals.lock();
        let now = Instant::now();
        signals.retain(|(sent, ..)| now - *sent < 2 * SILENCE_MAX);
        if signals.len() < SIGNALS_MAX {
            signals.push_back((now, Arc::downgrade(deputy), signal));
        }
        Ok(false)
    }

    /// Applies a signal's default action (terminate or stop) to a deputy.
    fn act_on_signal(&self, deputy: &DeputyEntry, signal: i32) -> Result<(), SessionError> {
        if signal != libc::SIGTSTP {
            deputy.status.lock().sent.fatal_signal.get_or_insert(signal);
            // The guest is killed when the node learns of the deputy's exit.
            return self
                .guests
                .channels()
                .tell(deputy, &ToDeputy::Exit { status: signal });
        }

        self.guests.life_cycle().stop(deputy, signal as u32, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_is_remembered_until_contact_is_certain() {
        let mut times = Times::default();
        let mut check = |now, silent, is_lost| {
            let away = times.advance(Duration::from_secs(now), Duration::from_secs(silent), is_lost);
            (away.as_secs(), times.woke.is_some())
        };

        check(100, 0, false);
        assert_eq!(check(105, 5, true), (5, false));
        assert_eq!(check(106, 0, false), (6, false));

        // The link's clock has been paused.
        assert_eq!(check(30_106, 1, false), (30_000, true));
        assert_eq!(check(30_107, 0, false), (30_001, true));
        assert_eq!(check(30_112, 5, true), (30_006, true));
        assert_eq!(check(30_116, 0, false), (30_010, false));
    }
}
