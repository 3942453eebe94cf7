//! Catches `SIGILL` in processes that have moved home from a CPU with more features.
//!
//! Guests always have a tracer, but a process at home normally has none. So one monitor thread traces these
//! processes and their forked children, until they execute another program. On a `SIGILL` for a missing
//! instruction, the monitor keeps the faulting thread stopped and reports the fault. All other signals are
//! delivered.
//!
//! A thread can have only one tracer, so each migration must take over from the monitor. During the handover,
//! the traced thread is `Parked` in a spin loop so that its program cannot run. The monitor is global because
//! every [`StoppedProcess`](crate::StoppedProcess) must request such a handover.

use std::collections::HashMap;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_linux::arch::Call;
use afield_linux::inject::Detour;
use afield_linux::proc::empty_if_gone;
use afield_linux::ptrace::{self, Resume, log_failure};
use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};

use crate::arch::{IllegalInstruction, local_cpu};
use crate::origin::{self, Origin};
use crate::procfs;

/// Shortest polling interval of the thread that traces processes to catch `SIGILL`. While nothing happens,
/// the interval grows up to `POLL_MAX`. The thread polls because it cannot block on `waitpid` and a channel
/// at once.
const POLL_MIN: Duration = Duration::from_micros(50);
const POLL_MAX: Duration = Duration::from_millis(20);
/// Maximum time to wait for all threads of a process to stop.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
const REQUESTS_MAX: usize = 64;

static REQUESTS: OnceLock<SyncSender<Request>> = OnceLock::new();
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

/// A `SIGILL` that a monitored process raised by executing an instruction that this CPU lacks.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// The pid of the process that raised `SIGILL`.
    pub pid: Pid,
    /// The address of the unsupported instruction.
    pub address: u64,
}

enum Request {
    Adopt(Box<Parked>),
    Take(Pid, SyncSender<Vec<Parked>>),
    Resolve { pid: Pid, deliver: bool },
}

/// Starts the thread that traces processes to catch `SIGILL`, and calls `report` for each fault. `report`
/// must not block. If it returns true, the caller must later [`resolve`] the fault.
///
/// # Errors
/// If the thread cannot be created.
pub fn start(report: impl Fn(Fault) -> bool + Send + 'static) -> io::Result<()> {
    let (sender, requests) = sync_channel(REQUESTS_MAX);
    let thread = std::thread::Builder::new().name("monitor".to_owned());
    thread.spawn(move || Monitor::default().serve(&requests, &report))?;
    // A second monitor exits when its sender is dropped here.
    let _ = REQUESTS.set(sender);
    Ok(())
}

/// Whether any process is being traced to catch instructions that this CPU lacks.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Relaxed)
}

/// Tells the tracer that caught a `SIGILL` in process `pid` that the [`Fault`] has been handled. If `deliver`
/// is true, the process receives the signal. Pass false if the process has migrated to retry the instruction
/// on another machine.
pub fn resolve(pid: Pid, deliver: bool) {
    send(Request::Resolve { pid, deliver });
}

/// Detaches from a stopped thread. If its program migrated from a CPU with features that this CPU lacks, a
/// monitor thread takes over as tracer to catch `SIGILL`.
pub fn detach(tid: Pid) {
    match REQUESTS.get().and_then(|_| Parked::new(tid)) {
        Some(parked) => parked.give_back(),
        None => log_failure(tid, "detaching", ptrace::detach(tid, 0).or_else(|_| reap(tid))),
    }
}

/// Lets go of a thread that has left its stop. One that was detached first may have killed it with `execve`, and then
/// waits until it is reaped.
fn reap(tid: Pid) -> std::io::Result<()> {
    if afield_linux::proc::Status::of(tid)?.number("Tgid") == Some(tid.get()) {
        return Ok(());
    }

    ptrace::interrupt(tid)?;
    match libc::WIFSTOPPED(ptrace::wait(tid)?) {
        true => ptrace::detach(tid, 0),
        false => Ok(()),
    }
}

/// Makes afield's thread that watches for `SIGILL` stop tracing process `pid`, so that the caller can attach
/// with ptrace. Returns the detached threads. The list is empty if the process was not being watched or did
/// not stop in time.
pub(crate) fn take(pid: Pid) -> Vec<Parked> {
    let (sender, threads) = sync_channel(1);
    send(Request::Take(pid, sender));
    threads.recv().unwrap_or_default()
}

fn send(request: Request) {
    if let Some(requests) = REQUESTS.get() {
        // The monitor runs until the program exits.
        let _ = requests.send(request);
    }
}

/// A thread that is passing from one tracer to another. It spins in an injected loop with all signals
/// blocked, so that its program cannot run untraced.
#[derive(Debug)]
pub(crate) struct Parked {
    pub(crate) tid: Pid,
    detour: Detour,
}

impl Parked {
    /// Detaches from a stopped thread, leaving it in a spin loop until another tracer attaches.
    ///
    /// A program that has migrated from a CPU with more features must not run untraced: an unsupported
    /// instruction would kill it with `SIGILL`. Returns `None` if this CPU has all the features of the
    /// original CPU, or on failure.
    fn new(tid: Pid) -> Option<Self> {
        let origin = Origin::recorded(tid)
            .filter(|origin| !(origin.cpu.features - local_cpu().features).is_empty())?;

        Self::spin(tid, origin.page? + origin::SPIN)
            .inspect_err(|error| tracing::debug!("thread {tid} is not watched for SIGILL: {error}"))
            .ok()
    }

    fn spin(tid: Pid, address: u64) -> io::Result<Self> {
        let detour = Detour::after_call(tid, ptrace::registers(tid)?).without_signals()?;
        ptrace::set_registers(tid, &detour.registers.calling(address, Call::new(0, [])))?;
        ptrace::detach(tid, 0)?;
        Ok(Self { tid, detour })
    }

    /// Restores a thread's registers and signal mask after a handover between tracers. During the handover,
    /// the thread ran a spin loop instead of its program. The caller must have seized and stopped the thread.
    pub(crate) fn unpark(self) {
        log_failure(self.tid, "ending a handover", self.detour.restore());
    }

    /// Hands this thread to the monitor, a tracer that catches instructions that this CPU lacks. The thread
    /// spins in an injected loop until the monitor attaches, so its program never runs untraced.
    pub(crate) fn give_back(self) {
        send(Request::Adopt(Box::new(self)));
    }
}

/// The state of a monitored thread.
enum State {
    /// The thread has just been taken over from another tracer. Its saved registers and signal mask are
    /// restored at its first stop.
    Adopted(Box<Parked>),
    Running,
    /// The thread is stopped after raising `SIGILL`. afield has yet to decide whether to migrate the process
    /// or deliver the signal.
    Faulted,
    /// The thread is stopped for a handover to another tracer, which has called [`take`].
    Stopped,
}

#[derive(Default)]
struct Monitor {
    /// Maps the id of each thread that is traced for `SIGILL` to its process's pid and its tracing state.
    threads: HashMap<Pid, (Pid, State)>,
    /// Pending requests to detach from a traced process, so that another tracer can [`take`] it over. Maps
    /// the process's pid to the request's reply channel and deadline.
    takers: HashMap<Pid, (SyncSender<Vec<Parked>>, Instant)>,
    /// Pids of the processes that got `SIGILL` for an instruction that home's CPU lacks. A pid stays here
    /// until afield has either migrated the process or decided to deliver the signal.
    reported: Vec<Pid>,
}

// A ptrace request fails only if the thread has been killed, which `waitpid` reports next.
impl Monitor {
    fn serve(mut self, requests: &Receiver<Request>, report: &dyn Fn(Fault) -> bool) {
        let (mut last_event, mut has_tracees) = (Instant::now(), false);
        loop {
            let request = match has_tracees {
                true => requests
                    .recv_timeout((last_event.elapsed() / 8).clamp(POLL_MIN, POLL_MAX))
                    .ok(),
                false => match requests.recv() {
                    Ok(request) => Some(request),
                    Err(_) => return,
                },
            };
            if let Some(request) = request {
                self.handle_request(request);
                last_event = Instant::now();
            }

            // Bounded, so that a storm of signals does not starve requests.
            for _ in 0..=self.threads.len() {
                let event = ptrace::poll_any();
                has_tracees = event.is_ok();
                let Ok(Some(event)) = event else { break };
                self.handle_event(event.tid, event.status, report);
                last_event = Instant::now();
            }

            self.serve_takers();
            IS_ACTIVE.store(has_tracees, Ordering::Relaxed);
        }
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Adopt(parked) => {
                let tid = parked.tid;
                if ptrace::seize(tid, crate::hold::OPTIONS)
                    .and_then(|()| ptrace::interrupt(tid))
                    .is_ok()
                {
                    self.threads
                        .insert(tid, (process_of(tid), State::Adopted(parked)));
                }
            }
            Request::Take(pid, sender) if self.threads.contains_key(&pid) => {
                for (tid, _) in self.threads_of(pid) {
                    log_failure(tid, "interrupting", ptrace::interrupt(tid));
                }
                self.takers.insert(pid, (sender, Instant::now() + STOP_TIME_MAX));
            }
            Request::Take(..) => {}
            Request::Resolve { pid, deliver } => {
                self.reported.retain(|&other| other != pid);
                for (tid, state) in self
                    .threads_of(pid)
                    .filter(|(_, state)| matches!(state, State::Faulted))
                {
                    *state = State::Running;
                    log_failure(
                        tid,
                        "resuming",
                        ptrace::resume(tid, Resume::Run, if deliver { libc::SIGILL } else { 0 }),
                    );
                }
            }
        }
    }

    fn threads_of(&mut self, pid: Pid) -> impl Iterator<Item = (Pid, &mut State)> {
        let threads = self
            .threads
            .iter_mut()
            .filter(move |(_, (process, _))| *process == pid);
        threads.map(|(&tid, (_, state))| (tid, state))
    }

    fn handle_event(&mut self, tid: Pid, status: i32, report: &dyn Fn(Fault) -> bool) {
        let known = self.threads.remove(&tid);
        if !libc::WIFSTOPPED(status) {
            return;
        }

        let (pid, state) = known.unwrap_or_else(|| (process_of(tid), State::Running));
        if let State::Adopted(parked) = state {
            parked.unpark();
        }

        let is_wanted = self.takers.contains_key(&pid);
        let resume = |signal| {
            // Any stop cancels an earlier interrupt request.
            if is_wanted {
                log_failure(tid, "interrupting", ptrace::interrupt(tid));
            }
            log_failure(tid, "resuming", ptrace::resume(tid, Resume::Run, signal));
            State::Running
        };

        let state = match (status >> 16, libc::WSTOPSIG(status)) {
            (libc::PTRACE_EVENT_EXEC, _) => {
                self.threads.retain(|_, (process, _)| *process != pid);
                log_failure(tid, "detaching", ptrace::detach(tid, 0));
                return;
            }
            (ptrace::EVENT_STOP, _) if is_wanted => State::Stopped,
            (ptrace::EVENT_STOP, signal) if signal != libc::SIGTRAP => {
                log_failure(tid, "resuming", ptrace::resume(tid, Resume::Listen, 0));
                State::Running
            }
            (0, libc::SIGILL) => match IllegalInstruction::examine(tid) {
                IllegalInstruction::Emulated => resume(0),
                IllegalInstruction::Missing(_) if self.reported.contains(&pid) => State::Faulted,
                IllegalInstruction::Missing(address) if report(Fault { pid, address }) => {
                    self.reported.push(pid);
                    State::Faulted
                }
                _ => resume(libc::SIGILL),
            },
            (0, signal) => resume(crate::hold::signal_to_deliver(tid, signal)),
            _ => resume(0),
        };
        self.threads.insert(tid, (pid, state));
    }

    /// Stops tracing the processes that another tracer has asked to take over, for example to migrate them. A
    /// process is handed over only once all its threads have stopped. If they do not stop in time, the
    /// process resumes under its current tracer.
    fn serve_takers(&mut self) {
        for (pid, (sender, deadline)) in std::mem::take(&mut self.takers) {
            // Without the list, the threads would be forgotten while they are still stopped.
            let tids = empty_if_gone(procfs::threads(pid));
            let is_stopped =
                |tid| matches!(self.threads.get(tid), Some((_, State::Stopped | State::Faulted)));

            if let Ok(tids) = tids
                && tids.iter().all(is_stopped)
            {
                self.threads.retain(|_, (process, _)| *process != pid);
                let park = |tid| {
                    let parked = Parked::new(tid);
                    if parked.is_none() {
                        log_failure(tid, "detaching", ptrace::detach(tid, 0));
                    }
                    parked
                };
                // `take` waits until it has the answer.
                let _ = sender.send(tids.into_iter().filter_map(park).collect());
            } else if Instant::now() < deadline && self.threads.contains_key(&pid) {
                self.takers.insert(pid, (sender, deadline));
            } else {
                for (tid, state) in self
                    .threads_of(pid)
                    .filter(|(_, state)| matches!(state, State::Stopped))
                {
                    *state = State::Running;
                    // The next stop reports whether job control has stopped the process.
                    log_failure(
                        tid,
                        "interrupting",
                        ptrace::interrupt(tid).and_then(|()| ptrace::resume(tid, Resume::Run, 0)),
                    );
                }
            }
        }
    }
}

fn process_of(tid: Pid) -> Pid {
    procfs::status(tid).map_or(tid, |status| status.process)
}
