//! The deputy of a guest that leaves its node. At most one session listens to it at a time; its messages for the guest are
//! queued, and go to whichever machine has the guest in the end.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_link::moving::Refusal;

use crate::agent::deputies::DeputyEntry;
use crate::agent::lock;
use crate::agent::session::Session;
use crate::messages::{FromDeputy, ToDeputy};

/// How long a guest stands still because its peers do not read.
const CLEAR_TIME_MAX: Duration = Duration::from_millis(500);

/// What a guest's deputy says to it while it is being moved.
#[derive(Debug, Default)]
pub struct News(Vec<FromDeputy>);

impl News {
    /// Keeps a message that is for the guest; gives back any other.
    pub fn keep(&mut self, message: FromDeputy) -> Option<FromDeputy> {
        match message {
            FromDeputy::Signal(_) | FromDeputy::Ready { .. } | FromDeputy::Released => {
                self.0.push(message);
                None
            }
            other => Some(other),
        }
    }

    /// The signals in it.
    pub(in crate::agent) fn signals(self) -> impl Iterator<Item = Vec<u8>> {
        self.0.into_iter().filter_map(|message| match message {
            FromDeputy::Signal(info) => Some(info),
            _ => None,
        })
    }
}

/// A deputy and the session that its guest leaves.
pub(super) struct Passage<'a> {
    pub(super) source: &'a Arc<Session>,
    pub(super) deputy: Arc<DeputyEntry>,
}

impl Passage<'_> {
    /// What the deputy says to its guest is kept from now on.
    pub(super) fn keep_news(&self) -> Result<(), Refusal> {
        // Whoever listens to the deputy holds this, so that what it has said before has gone to the source.
        let _heard = lock(&self.deputy.incoming);
        let mut status = lock(&self.deputy.status);
        if status.ending {
            return Err("it has ended".into());
        }
        if !status.started || status.hidden {
            return Err(Refusal::temporary("it has not started yet"));
        }
        if status.news.is_some() {
            return Err(Refusal::temporary("it is being moved already"));
        }
        status.news = Some(News::default());
        Ok(())
    }

    /// The target writes to connections by the deputy: what was written before has to be there.
    pub(super) fn await_clear_streams(&self) -> Result<(), Refusal> {
        let until = Instant::now() + CLEAR_TIME_MAX;
        while !self.source.streams.are_clear(self.deputy.pid) {
            if Instant::now() >= until {
                let why = "a connection's peer is not reading the data written to it";
                return Err(Refusal::temporary(why));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// The target's session listens to the deputy from now on: it answers what the guest's process asks while it is being made. Without one, the mover does.
    pub(super) fn hand_over(&self, target: Option<&Arc<Session>>) -> std::io::Result<()> {
        let _heard = lock(&self.deputy.incoming);
        self.source.poller.remove(&self.deputy);
        self.deputy.set_listener(target.map_or(0, |target| target.number));
        let Some(target) = target else { return Ok(()) };
        {
            // Until it is there, files that its process closes are none of those.
            let mut status = lock(&self.deputy.status);
            status.left_lock_files = std::mem::take(&mut status.lock_files);
        }
        target.deputies.add_arriving(&self.deputy);
        Ok(target.poller.add(&self.deputy)?)
    }

    /// From here on the guest is at the target.
    pub(super) fn commit(&self, target: &Arc<Session>) -> Result<(), String> {
        let (pid, deputy) = (self.deputy.pid, &self.deputy);
        let _heard = lock(&deputy.incoming);
        if self.source.is_over()
            || !self.source.deputies.contains(deputy)
            || !target.deputies.remove_arriving(pid)
        {
            return Err("it has ended meanwhile".to_owned());
        }
        if let Some(why) = target.adopt(deputy) {
            return Err(target.gone(&why));
        }
        for handle in self.source.streams.leaves(pid) {
            target.streams.inherited(pid, handle);
        }
        self.source.let_go(deputy);
        self.renumber_locks(target);
        let way = target.files.end_start(pid);
        let (news, is_stopped) = {
            let mut status = lock(&deputy.status);
            status.directory = way;
            status.has_area = false;
            // The target has not been told yet.
            status.nice = 0;
            (
                status.news.take().unwrap_or_default(),
                status.held || status.stopping,
            )
        };
        if is_stopped {
            // If the link is gone, the session ends and reports that.
            let _ = target.node.hold(pid);
        }
        self.deliver(target, news);
        let _ = self.source.node.departed(pid);
        Ok(())
    }

    /// Removes a deputy that has become its program again from the session.
    pub(super) fn retire(&self) {
        // Its locks are the program's: closing what is left on the node drops none, and nobody would answer.
        lock(&self.deputy.status).lock_files.clear();
        // Before it runs, so that it is never in two places.
        let _ = self.source.node.departed(self.deputy.pid);
        self.source.exiting.parent_is_gone(self.deputy.pid);
        self.source.streams.leaves(self.deputy.pid);
        self.source.unregister_this(&self.deputy);
        self.tell_parent();
    }

    /// The parent's deputy waits for it as for any process from now on.
    fn tell_parent(&self) {
        let agent = self.source.agent.get().and_then(Weak::upgrade);
        let (Some(parent), Some(agent)) = (self.deputy.parent, agent) else {
            return;
        };
        if let Some((parent, session)) = agent.find_guest(parent) {
            let pid = self.deputy.pid;
            // If it cannot be told it ends.
            let _ = session.tell(&parent, 0, &ToDeputy::ChildIsHome { pid }, None);
        }
    }

    /// Returns the deputy to the source's session, and delivers its queued messages there.
    pub(super) fn take_back(&self, target: Option<&Arc<Session>>) {
        let deputy = &self.deputy;
        let _heard = lock(&deputy.incoming);
        if deputy.listener() != self.source.number {
            if let Some(target) = target {
                target.poller.remove(deputy);
                target.deputies.remove_arriving(deputy.pid);
                target.pending.remove_all_of(deputy);
                let mut status = lock(&deputy.status);
                status.lock_files = std::mem::take(&mut status.left_lock_files);
            } else {
                let _ = self.source.tell(deputy, 0, &ToDeputy::Remain, None);
            }
            deputy.set_listener(self.source.number);
            // If it has ended meanwhile, that is heard at once.
            let _ = self.source.poller.add(deputy);
        }
        let news = lock(&deputy.status).news.take().unwrap_or_default();
        self.deliver(self.source, news);
    }

    /// What the deputy has said meanwhile is heard, in its order, by whoever has the guest.
    fn deliver(&self, session: &Arc<Session>, news: News) {
        for message in news.0 {
            if let Err(error) = session.hear_message(&self.deputy, 0, message, None) {
                session.end(&error);
            }
        }
    }
}
