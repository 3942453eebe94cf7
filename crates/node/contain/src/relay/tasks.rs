//! The relay's threads, in a form that survives its fork.
//!
//! Any call on one of home's descriptors may wait for home, so each task has a thread. A task keeps its state outside that thread,
//! and changes it in steps. The relay forks between steps, and the heir gives each task a new thread.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_linux::process;
use afield_sync::{Mutex, RwLock, RwLockWriteGuard, rank};
use rustix::event::{PollFd, PollFlags};

use super::Init;
use crate::messages::FromRelay;

const FLUSH_INTERVAL: Duration = Duration::from_millis(1);
/// How long the end of a job waits for the connections to its published ports.
const CLIENT_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) trait Task: Send + 'static {
    /// Returns the events for which the next step waits. Without any, it follows at once.
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)>;

    /// Acts on the `events` of those descriptors. Returns whether the task continues. An error goes to the user.
    fn step(&mut self, events: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool>;

    /// Returns whether data that the job has sent may not have left for home yet. Asked when all members have exited.
    fn has_output(&self) -> bool {
        false
    }

    /// Returns whether it serves a connection to a published port. That may never end, since the client need not read, and the server
    /// may be another job's.
    fn serves_client(&self) -> bool {
        false
    }
}

/// `None` once the task has ended.
type Slot = Arc<Mutex<Option<Box<dyn Task>>, rank::RelayTask>>;

pub(super) struct Tasks {
    pub init: Init,
    slots: Mutex<Vec<Slot>>,
    /// A task's thread holds this for reading whenever it holds any other lock.
    running: RwLock<(), rank::RelayRunning>,
}

impl Tasks {
    pub fn new(init: &Init) -> Arc<Self> {
        Arc::new(Self {
            init: Arc::clone(init),
            slots: Mutex::default(),
            running: RwLock::default(),
        })
    }

    pub fn add(self: &Arc<Self>, task: impl Task) {
        self.start(Arc::new(Mutex::new(Some(Box::new(task)))));
    }

    fn start(self: &Arc<Self>, slot: Slot) {
        self.slots.lock().push(Arc::clone(&slot));

        let (tasks, own) = (Arc::clone(self), Arc::clone(&slot));
        let run = move || {
            let result = tasks.run(&own);
            let _running = tasks.running.read();
            tasks.remove(&own, result);
        };
        if let Err(error) = crate::spawn(run) {
            self.remove(&slot, Err(error));
        }
    }

    fn run(self: &Arc<Self>, slot: &Slot) -> io::Result<()> {
        let mut events: Option<Vec<PollFlags>> = None;
        loop {
            let polls: Vec<PollFd> = {
                let (_running, mut state) = (self.running.read(), slot.lock());
                let Some(mut task) = state.take() else {
                    return Ok(());
                };
                if !events.map_or(Ok(true), |events| task.step(&events, self))? {
                    return Ok(());
                }

                // Only this thread closes them.
                let waits = state.insert(task).waits().into_iter();
                waits
                    .map(|(file, flags)| PollFd::from_borrowed_fd(process::borrow(file.as_raw_fd()), flags))
                    .collect()
            };
            events = Some(if polls.is_empty() {
                Vec::new()
            } else {
                crate::wait(polls, None)?
            });
        }
    }

    fn remove(&self, slot: &Slot, result: io::Result<()>) {
        drop(slot.lock().take());
        self.slots.lock().retain(|other| !Arc::ptr_eq(other, slot));
        if let Err(error) = result {
            self.tell_user(format!(
                "a connection of the contained job to home has ended: {error}"
            ));
        }
    }

    pub fn tell_user(&self, text: String) {
        // Without init, the job is over and nothing leads to the user.
        let _ = self.init.send(&FromRelay::Notice(text));
    }

    /// Waits until all data has left for home, and returns whether it has. If an heir can follow, it is left to serve slow clients.
    /// Meanwhile a signal ends the job.
    pub fn flush(&self, may_have_heir: bool) -> bool {
        let began = Instant::now();
        while self.any(|task| task.has_output()) {
            let is_overdue = may_have_heir && began.elapsed() >= CLIENT_TIME_MAX;
            if is_overdue && !self.any(|task| task.has_output() && !task.serves_client()) {
                return false;
            }
            std::thread::sleep(FLUSH_INTERVAL);
        }
        true
    }

    fn any(&self, test: impl Fn(&dyn Task) -> bool) -> bool {
        // A task that has ended may have added another.
        let slots = self.slots.lock().clone();
        slots.iter().any(|slot| slot.lock().as_deref().is_none_or(&test))
    }

    /// Keeps all tasks between two steps.
    pub fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.running.write()
    }

    /// Continues the tasks in a process that was forked during a pause.
    pub fn restart(&self) -> Arc<Self> {
        let tasks = Self::new(&self.init);
        let slots = std::mem::take(&mut *self.slots.lock());
        slots.into_iter().for_each(|slot| tasks.start(slot));
        tasks
    }
}
