//! Migrates guests to and from this node.
//!
//! Home coordinates a migration (`afield_agent::migration`). The source stops the guest ([`departure`]), and
//! home relays the guest's state and memory. The target restores them into a new process ([`arrival`]). On
//! this node, one worker thread per migrating guest executes home's commands in order.
//!
//! To shorten the pause, most memory is copied while the guest still runs ([`precopy`]). The target then
//! creates the new process early, and applies the remaining state once the guest has stopped ([`renewal`]).
//! The workers of a pool are forked from the first one to arrive ([`siblings`]).

mod arrival;
mod common;
mod departure;
mod descriptors;
mod precopy;
mod renewal;
mod sharing;
mod siblings;
mod swap;

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use afield_context::threads::start;
use afield_fuse_server::FuseServer;
use afield_intercept::SupervisorState;
use afield_link::migration::{
    CHUNKS_IN_FLIGHT_MAX, FRAME_BYTES_MAX, MovedGuest, PrecopyStart, Refusal, SwapStep,
};
use afield_link::page_cache::{Chunk, PageStore};
use afield_link::sharing::SharedDescriptors;
use afield_linux::Pid;
use afield_rpc::Answer;
use afield_sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, sync_channel};
use afield_sync::{Mutex, MutexGuard};
use tracing::debug;

use crate::priority::Booster;
use crate::session::SessionError;
use crate::spawner::Task;
pub use sharing::{read_mappings, sharers};

/// A command from home to carry out one step of a guest's migration. Each migrating guest has a worker thread
/// that executes these commands.
#[derive(Debug)]
pub enum Step {
    /// Tells a migration's source node to start another pass of copying the guest's memory. If the guest is
    /// stopped for a checkpoint, the node instead resumes the guest and tracks which pages it dirties.
    Round(Answer<Result<(), String>>),
    /// Tells a migration's source node to start another round of copying the running guest's memory. The
    /// round is skipped unless the number of dirty bytes is within the given range.
    NextRound(RangeInclusive<u64>, Answer<Result<Option<u64>, String>>),
    /// Tells the node to swap a stopped guest's memory out to home's disk, or back in.
    Swap(SwapStep, Answer<Result<(), String>>),
    /// Tells a migration's source node to finish pre-copying the guest's memory, and to stop and checkpoint
    /// the guest.
    Depart(Answer<Result<MovedGuest, Refusal>>),
    /// Asks a migration's source node to describe the guest's shared memory descriptors. The first field
    /// lists the pids of the guests that share the memory. All of them are stopped by now.
    Shared(Vec<Pid>, Answer<Result<SharedDescriptors, Refusal>>),
    /// Tells a migration's source node to send the next chunk of the guest's memory.
    Pages(Answer<Result<u32, String>>),
    /// Tells a migration's source node to abort the migration and resume the guest.
    Stay,
    /// Tells a migration's source node to kill its copy of the guest, which now runs on another machine.
    Departed,
    /// Gives a migration's target node a chunk of the guest's memory to write into the process being
    /// restored.
    Fill(Vec<u8>),
    /// Like `Fill`, for chunks that refer to stored pages.
    FillStored(Vec<Chunk>),
    /// Asks the node to reply once all received pages are in the guest's memory.
    Filled(Answer<Result<(), String>>),
    /// Gives a migration's target node the guest's final state, once the guest has stopped. The node applies
    /// this state to the process that received the guest's memory in advance.
    Renew(Box<MovedGuest>, Answer<Result<(), String>>),
    /// Tells a migration's target node to finish restoring the guest, all of whose memory has now been sent.
    Complete(Answer<Result<(), String>>),
    /// Tells a migration's target node to resume the restored guest.
    Run(Answer<Result<(), String>>),
}

impl Step {
    /// Rejects a migration step that home requested at the wrong point in the migration. Sends home the error
    /// `why` if the step expects a reply, and otherwise logs it.
    fn refuse(self, why: &str) {
        match self {
            Self::Depart(answer) => reply(answer, &Err(why.into())),
            Self::Shared(_, answer) => reply(answer, &Err(why.into())),
            Self::Pages(answer) => reply(answer, &Err(why.to_owned())),
            Self::NextRound(_, answer) => reply(answer, &Err(why.to_owned())),
            Self::Round(answer)
            | Self::Swap(_, answer)
            | Self::Renew(_, answer)
            | Self::Filled(answer)
            | Self::Run(answer)
            | Self::Complete(answer) => {
                reply(answer, &Err(why.to_owned()));
            }
            Self::Fill(_) | Self::FillStored(_) | Self::Stay | Self::Departed => debug!("{why}"),
        }
    }
}

/// Maximum number of home's commands queued for the thread that migrates a guest. Home sends at most
/// [`CHUNKS_IN_FLIGHT_MAX`] unacknowledged memory chunks, and few other commands.
const STEPS_MAX: usize = 4 * CHUNKS_IN_FLIGHT_MAX;

/// Tracks the migrations of a home's guests to and from this node.
#[derive(Debug)]
pub struct Moves {
    supervisor: Arc<SupervisorState>,
    files: Arc<FuseServer>,
    /// The channel to the thread that creates a process for each guest that migrates to this node.
    spawner: Sender<Task>,
    /// Set if guests run at idle priority.
    booster: Option<Booster>,
    /// Limit in bytes on the total memory of this home's guests. A migration to this node is refused if it
    /// would exceed the limit.
    memory_bytes: Option<u64>,
    state: Mutex<State>,
    pages: Mutex<PageStore>,
    siblings: siblings::Siblings,
}

#[derive(Debug, Default)]
struct State {
    /// The worker thread of each guest's latest migration, by pid.
    threads: HashMap<Pid, Worker>,
    number_next: u64,
    arriving: sharing::Arriving,
}

#[derive(Debug)]
struct Worker {
    number: u64,
    /// The channel that passes home's commands to the thread that is migrating the guest. `None` once the
    /// migration is cancelled.
    steps: Option<SyncSender<Step>>,
    /// A channel that disconnects when the migration's worker thread exits.
    end: Receiver<()>,
}

impl Moves {
    /// Creates the state that tracks guest migrations to and from this node.
    pub fn new(
        supervisor: Arc<SupervisorState>,
        files: Arc<FuseServer>,
        spawner: Sender<Task>,
        booster: Option<Booster>,
        memory_bytes: Option<u64>,
    ) -> Self {
        let (total_bytes, _) = afield_linux::machine::memory();
        let store_bytes = memory_bytes.map_or(total_bytes, |limit| limit.min(total_bytes)) / 2;
        Self {
            pages: Mutex::new(PageStore::new(store_bytes)),
            siblings: siblings::Siblings::new(store_bytes / 2),
            supervisor,
            files,
            spawner,
            booster,
            memory_bytes,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Unregisters the finished migration thread `number` of guest `pid`. If the guest has begun a newer
    /// migration, that migration's thread stays registered.
    fn leave(&self, pid: Pid, number: u64) {
        let mut state = self.lock();
        state.arriving.remove(&pid);
        if state
            .threads
            .get(&pid)
            .is_some_and(|worker| worker.number == number)
        {
            state.threads.remove(&pid);
        }
    }

    /// Cancels the migration of guest `pid`. Call when that guest is about to be killed.
    pub fn forget(&self, pid: Pid) {
        let steps = self
            .lock()
            .threads
            .get_mut(&pid)
            .and_then(|worker| worker.steps.take());
        let guests = &self.supervisor.context.guests;
        if steps.is_some() && guests.process(pid) == Some(false) {
            sharing::disown_mutexes(guests, pid);
        }
    }

    /// Queues `step` for the thread that is migrating guest `pid`. Fails, handing `step` back, if there is no
    /// such thread or its queue is full.
    fn queue_step(&self, pid: Pid, step: Step) -> Result<(), TrySendError<Step>> {
        match self
            .lock()
            .threads
            .get(&pid)
            .and_then(|worker| worker.steps.as_ref())
        {
            Some(thread) => thread.try_send(step),
            None => Err(TrySendError::Disconnected(step)),
        }
    }

    /// Passes `step`, a migration command from home, to the thread that is migrating guest `pid`. Called by
    /// the thread that reads frames from home.
    pub fn step(&self, pid: Pid, step: Step) {
        let (TrySendError::Full(step) | TrySendError::Disconnected(step)) = match self.queue_step(pid, step) {
            Ok(()) => return,
            Err(unsent) => unsent,
        };
        // The link reader must not write to the link, so reply from another thread.
        let refuse = move |_: &Arc<_>| step.refuse(&format!("process {pid} is not being moved"));
        self.supervisor.calls.with_memory(Box::new(refuse));
    }

    /// Queues a chunk of memory to be written into guest `pid`, which is migrating to this node. Called by
    /// the thread that reads frames from home.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is too large or home has sent too many unacknowledged chunks.
    pub fn fill(&self, pid: u64, piece: Vec<u8>) -> Result<(), SessionError> {
        match piece.len() {
            bytes @ ..=FRAME_BYTES_MAX => self.queue_memory(pid, bytes, Step::Fill(piece)),
            bytes => Err(SessionError::Violation(format!(
                "no buffer space for {bytes} bytes of a guest's memory"
            ))),
        }
    }

    fn queue_memory(&self, pid: u64, bytes: usize, step: Step) -> Result<(), SessionError> {
        let given = match u32::try_from(pid).map(Pid::new) {
            Ok(pid) => self.queue_step(pid, step),
            Err(_) => Err(TrySendError::Full(step)),
        };
        match given {
            // A disconnected queue means that the move was aborted.
            Ok(()) | Err(TrySendError::Disconnected(_)) => Ok(()),
            Err(TrySendError::Full(_)) => Err(SessionError::Violation(format!(
                "no buffer space for {bytes} bytes of a guest's memory"
            ))),
        }
    }

    /// Like [`Self::fill`], for chunks that refer to stored pages. Their new pages are stored even if the move was aborted.
    pub fn fill_cached(&self, pid: u64, payload: &[u8]) -> Result<(), SessionError> {
        let chunks = self.pages.lock().decode(payload);
        let chunks = chunks.map_err(|error| SessionError::Violation(error.to_string()))?;
        if chunks.is_empty() {
            self.siblings.clear();
            return Ok(());
        }
        self.queue_memory(pid, payload.len(), Step::FillStored(chunks))
    }

    /// Starts migrating guest `pid` off this node, stopping the guest before any of its memory is copied.
    /// Called by the thread that reads frames from home.
    pub fn depart(self: &Arc<Self>, pid: Pid, answer: Answer<Result<MovedGuest, Refusal>>) {
        self.begin(pid, answer, move |moves, steps, answer| {
            departure::depart(moves, pid, None, &steps, answer);
        });
    }

    /// Starts migrating guest `pid` off this node by copying its memory while it still runs. Called by the
    /// thread that reads frames from home.
    pub fn precopy(self: &Arc<Self>, pid: Pid, answer: Answer<Result<PrecopyStart, Refusal>>) {
        self.begin(pid, answer, move |moves, steps, answer| {
            precopy::send(moves, pid, &steps, answer);
        });
    }

    /// Starts restoring a guest that is migrating to this node. With `precopy`, the guest still runs
    /// elsewhere, so only its address space is set up at first. Called by the thread that reads frames from
    /// home.
    pub fn arrive(self: &Arc<Self>, guest: MovedGuest, precopy: bool, answer: Answer<Result<(), String>>) {
        let pid = guest.spawn.pid;
        self.begin(pid, answer, move |moves, steps, answer| {
            if !arrival::arrive(moves, guest, precopy, &steps, answer) {
                arrival::discard(moves, pid);
            }
        });
    }

    fn begin<T, E>(
        self: &Arc<Self>,
        pid: Pid,
        answer: Answer<Result<T, E>>,
        work: impl FnOnce(&Self, Receiver<Step>, Answer<Result<T, E>>) + Send + 'static,
    ) where
        T: serde::Serialize + Send + 'static,
        E: serde::Serialize + Send + 'static,
    {
        let ((sender, steps), (alive, end)) = (sync_channel(STEPS_MAX), sync_channel(0));
        let (number, previous) = {
            let mut state = self.lock();
            state.number_next += 1;
            let (number, steps) = (state.number_next, Some(sender));
            let previous = state.threads.insert(pid, Worker { number, steps, end });
            (number, previous.map(|worker| worker.end))
        };
        self.supervisor.context.facts.disable();
        let working = Arc::clone(self);
        let started = start("move", move || {
            // Home begins a move only after it has ended the last one, whose thread may still have steps in its queue.
            if let Some(end) = previous {
                let _ = end.recv();
            }
            work(&working, steps, answer);
            working.leave(pid, number);
            drop(alive);
        });
        if let Err(error) = started {
            // Dropping the `Answer` reports the failure to home.
            debug!("moving {pid}: {error}");
            self.leave(pid, number);
        }
    }

    /// Raises a guest's threads from idle to normal priority if `hurries` is set, and lowers them again
    /// otherwise. Does nothing on a node that runs guests at normal priority.
    ///
    /// A migration injects system calls into the guest's threads. At idle priority, those calls would delay
    /// the migration and the thread that traces all guests.
    fn set_priority_boost(&self, pid: Pid, hurries: bool) {
        if let Some(booster) = &self.booster {
            booster.hurry(&self.supervisor.context.guests, pid, hurries);
        }
    }
}

fn reply<T: serde::Serialize>(answer: Answer<T>, value: &T) {
    if let Err(error) = answer.send(value) {
        debug!("notifying home: {error}");
    }
}
