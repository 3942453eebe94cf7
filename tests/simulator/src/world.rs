//! Chooses the order of a run's events, and checks the result.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_file_client::Client;
use afield_file_service::coherence::Coherence;
use afield_link::shortcuts::Shortcut;
use fastrand::Rng;
use tempfile::TempDir;

use crate::home::{Notice, Process, SimulatedAgent, Upward};
use crate::kernel::Thread;
use crate::node::Node;
use crate::oracle::{History, first_failure};
use crate::script::{Call, GUESTS, NODES, Plan, Theme};
use crate::tasks::Task;
use crate::{Coverage, columns, guest, lockers, named_file, protocols, saves, workdays};

/// Number of choices that find nothing to do, after which every action is tried in turn.
const MISSES_MAX: usize = 200;

/// Number of seconds after which the node has released everything that it does not use.
const IDLE_SECONDS: usize = 40;

/// Bound on the number of writes for which a spool has capacity.
const SPOOLED_WRITES_MAX: usize = 8;

#[derive(Debug)]
pub struct Failure {
    pub violation: String,
    /// The events that have led to it.
    pub history: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Guest(usize),
    Serve,
    Deliver,
    Invalidate,
    Work,
    Receive,
    Execute,
    Reply,
    CallAtHome,
    // A run is complete without the following ones.
    CallElsewhere,
    /// Home checks the shared files that the node knows, as periodically and when a job starts.
    Poll,
    Flush,
    Evict,
    Tick,
    Kill,
    Cut,
    /// The link goes down, hours pass without it, or it returns.
    Outage,
}

struct Machine {
    node: Rc<Node>,
    threads: Vec<(Rc<Thread>, Task)>,
    notifier: Task,
    session: SimulatedAgent,
    /// Whether no deferred request may fail.
    is_exact: bool,
    /// Whether no frames pass for now.
    is_down: bool,
}

pub struct World<'a> {
    random: Rng,
    /// The actions of each node, each repeated as often as it is likely. A rare action is a long delay.
    actions: Vec<(usize, Action)>,
    machines: Vec<Machine>,
    /// The process at home and the other client, each with its remaining calls, last first.
    processes: [(&'a mut Process, Vec<Call>); 2],
    intrusion: Option<Call>,
    is_shared: bool,
    has_outages: bool,
    has_named_file: bool,
    theme: Theme,
    history: History,
    start: Instant,
    now: Instant,
    events: usize,
    log: Vec<(usize, String)>,
    coherence: Arc<Coherence>,
    tree: TempDir,
}

impl Machine {
    /// Ends an outage. Returns false if there is none.
    fn reconnect(&mut self) -> bool {
        self.node.set_spool(None);
        std::mem::take(&mut self.is_down)
    }
}

fn required_actions() -> impl Iterator<Item = Action> {
    use Action::*;
    (0..GUESTS).map(Guest).chain([
        Serve, Deliver, Invalidate, Work, Receive, Execute, Reply, CallAtHome,
    ])
}

impl<'a> World<'a> {
    pub fn new(plan: &Plan, tree: TempDir, processes: &'a mut [Process; 2]) -> Self {
        let (history, now) = (History::new(tree.path()), Instant::now());
        workdays::forget_traces(tree.path());
        let coherence = Coherence::without_thread().expect("fanotify or inotify");
        // Requests for leases would change the schedules of the seeds that have found faults.
        let is_off = |it: &Shortcut| {
            plan.disabled.contains(*it) || *it == Shortcut::LockLeases && !plan.has_named_file
        };
        let disabled = Shortcut::ALL.iter().copied().filter(is_off).collect();
        let machine = |index: usize| {
            let has_cache = plan.has_content_cache[index];
            let node = Rc::new(Node::new(history.root, (plan, index), disabled, now));
            let thread = |guest: usize| {
                let thread = Rc::new(Thread {
                    guest,
                    ..Thread::default()
                });
                let script = plan.scripts[index * GUESTS + guest].clone();
                (
                    Rc::clone(&thread),
                    Task::new(guest::run(Rc::clone(&node), thread, script)),
                )
            };
            let mut session = SimulatedAgent::new((index, tree.path()), &coherence, has_cache, plan.disabled);
            plan.shared.inspect(|client| session.files.assume_shared(*client));
            if plan.has_record_locks {
                node.kernel.has_record_locks.set(true);
                session.files.open_files.owner_locks.enable();
            }
            plan.is_owned.then(|| session.own_tree(plan.named));
            session.is_removable = plan.theme == Theme::Workday && index == 1;
            session.lateness = (plan.theme == Theme::Saves).then(Default::default);
            Machine {
                is_exact: plan.is_exact(index),
                threads: (0..GUESTS).map(thread).collect(),
                notifier: Task::DONE,
                is_down: false,
                session,
                node,
            }
        };
        let machines = (0..NODES).map(machine).collect();
        let mut scripts = plan.scripts[NODES * GUESTS..].iter();
        let processes = processes.each_mut().map(|process| {
            process.enter(tree.path());
            process.has_record_locks =
                (plan.has_named_file || plan.theme == Theme::ForeignFiles) && plan.has_record_locks;
            (
                process,
                scripts.next().into_iter().flatten().rev().cloned().collect(),
            )
        });

        let mut world = Self {
            random: Rng::with_seed(plan.schedule),
            actions: Vec::new(),
            machines,
            processes,
            intrusion: plan.intrusion.clone(),
            is_shared: plan.shared.is_some(),
            has_outages: plan.has_outages,
            has_named_file: plan.has_named_file,
            theme: plan.theme,
            history,
            start: now,
            now,
            events: 0,
            log: Vec::new(),
            coherence,
            tree,
        };
        world.choose_speeds();
        world
    }

    fn choose_speeds(&mut self) {
        self.actions.clear();
        for node in 0..NODES {
            let shared = [Action::CallElsewhere, Action::Poll].into_iter();
            for action in required_actions()
                .chain(shared.filter(|_| self.is_shared))
                .chain(self.has_outages.then_some(Action::Outage))
                .chain([
                    Action::Flush,
                    Action::Evict,
                    Action::Tick,
                    Action::Kill,
                    Action::Cut,
                ])
            {
                let weights = match action {
                    Action::CallAtHome if self.theme == Theme::Saves => [8; 4],
                    Action::CallAtHome if self.theme == Theme::Workday => [0, 0, 0, 1],
                    // The link goes down while changes are on their way.
                    Action::Receive if self.theme == Theme::Saves => [2, 4, 8, 40],
                    Action::CallAtHome | Action::Flush | Action::Evict => [0, 1, 2, 4],
                    Action::Receive if self.intrusion.is_some() => [1, 1, 2, 8],
                    Action::Guest(0) | Action::Serve if self.intrusion.is_some() => [40; 4],
                    Action::CallElsewhere | Action::Outage => [1, 1, 2, 4],
                    Action::Poll | Action::Tick | Action::Kill | Action::Cut => [0, 0, 0, 1],
                    _ => [1, 8, 40, 40],
                };
                self.actions.extend(std::iter::repeat_n(
                    (node, action),
                    weights[self.random.usize(..4)],
                ));
            }
        }
    }

    pub fn run(mut self, coverage: &mut Coverage) -> Result<(), Failure> {
        let result = self.play().and_then(|()| self.check());
        coverage.runs += 1;
        for machine in &self.machines {
            let state = machine.node.state.borrow();
            coverage.observations += state.observations.len();
            coverage.evictions += state.evictions;
            coverage.interrupted_writes += state.answered.len();
            coverage
                .hits
                .iter_mut()
                .zip(state.client.hits())
                .for_each(|(sum, hits)| *sum += hits);
            for (index, before) in state.hits_of_watcher.iter().flatten().enumerate() {
                coverage.hits_after_watcher[index] += state.client.hits()[index] - before;
            }
            let failure = machine
                .session
                .failure
                .as_ref()
                .filter(|_| self.theme == Theme::Saves);
            coverage.protected_saves += usize::from(failure.is_some_and(|text| text.contains("was delayed")));
        }

        result.map_err(|(event, violation)| {
            // Other nodes matter only through what they do at home.
            let others = (0..NODES).map(|index| format!("node {index}:"));
            let others: Vec<_> = others
                .filter(|node| violation.starts_with("node") && !violation.starts_with(node))
                .collect();
            let matters = |line: &str| {
                line.contains("executes")
                    || line.contains("at home")
                    || line.contains("other client")
                    || !others.iter().any(|node| line.contains(node))
            };
            let lines = self
                .log
                .into_iter()
                .filter(|(of, line)| *of <= event + 1 && matters(line));
            Failure {
                violation: format!("at event {event}: {violation}"),
                history: lines.map(|(_, line)| line).collect(),
            }
        })
    }

    /// Runs the scripts to their ends.
    fn play(&mut self) -> Result<(), (usize, String)> {
        let mut misses = 0;
        while misses < MISSES_MAX || self.sweep() {
            let (node, action) = self.actions[self.random.usize(..self.actions.len())];
            let is_optional = !required_actions().any(|required| required == action);
            misses = if self.act(node, action) && !is_optional {
                0
            } else {
                misses + 1
            };
            if self.random.u32(..1000) == 0 {
                self.choose_speeds();
            }

            for (index, machine) in self.machines.iter().enumerate() {
                if let Some(violation) = machine.node.kernel.violation.take() {
                    return Err((self.events, format!("node {index}: {violation}")));
                }
            }
        }

        match self
            .machines
            .iter()
            .flat_map(|machine| &machine.threads)
            .all(|(_, task)| task.is_done())
        {
            true => Ok(()),
            false => Err((self.events, "guests wait for ever".to_owned())),
        }
    }

    /// Takes the first action that is possible. Returns false if there is none.
    fn sweep(&mut self) -> bool {
        // An action that is not possible may have begun a recall.
        let mut nodes = (0..NODES).chain(0..NODES);
        nodes.any(|node| required_actions().any(|action| self.act(node, action)))
            || self.machines.iter_mut().any(Machine::reconnect)
            || self.has_named_file && self.repeat_recalls()
    }

    /// Waits until home repeats a recall that has overtaken its lease. Returns false if there is none.
    fn repeat_recalls(&mut self) -> bool {
        self.now += Duration::from_millis(100);
        (0..NODES).any(|node| self.act(node, Action::Reply))
    }

    /// Lets the process at home lock, count and unlock within one round trip, which random delays rarely allow.
    fn intrude(&mut self, index: usize) {
        let session = &self.machines[index].session;
        let is_acknowledged = matches!(session.upward.front(), Some(Upward::File(_, Some(_))));
        if is_acknowledged
            && session.failure.is_none()
            && self.processes[0].1.is_empty()
            && self.random.u8(..4) == 0
        {
            self.processes[0].1.extend(self.intrusion.clone());
            while self.act(index, Action::CallAtHome) {}
        }
    }

    /// Lets the user edit a few files just before a job starts.
    fn edit_before_job(&mut self, index: usize) {
        let next = self.machines[index].session.upward.front();
        if let Some(Upward::Message(_, Some(Notice::Start(_)))) = next {
            for _ in 0..self.random.usize(..16) {
                self.act(index, Action::CallAtHome);
            }
        }
    }

    /// Returns whether anything has happened.
    fn act(&mut self, index: usize, action: Action) -> bool {
        self.now += Duration::from_micros(20);
        if action == Action::Receive {
            self.intrude(index);
            self.edit_before_job(index);
        }

        // The user saves while an outage holds a change up.
        let is_held_up = |it: &Machine| it.is_down && it.session.upward.iter().any(saves::is_change);
        let is_idle_at_home = self.theme == Theme::Saves && !is_held_up(&self.machines[0]);
        let (machine, choice) = (&mut self.machines[index], self.random.usize(..));
        let (node, session, history) = (&machine.node, &mut machine.session, &mut self.history);
        node.kernel.event.set(self.events + 1);
        node.state.borrow_mut().client.set_time(self.now);
        node.state.borrow_mut().freshness.now = history.now;
        if let Some(lateness) = &mut session.lateness {
            lateness.elapsed = self.now - self.start;
        }
        let [(at_home_process, at_home_script), (other_process, other_script)] = &mut self.processes;
        let is_connected = node.state.borrow().is_connected;

        let is_leased = || self.has_named_file && named_file::open_would_block(self.tree.path());
        let silent = |has_happened: bool| has_happened.then(String::new);
        let at_home = |text: Option<String>| text.map(|text| format!("home {text}"));
        let text = match action {
            Action::Guest(guest) => silent(machine.threads[guest].1.step()),
            Action::Serve => node.serve(),
            Action::Invalidate => silent(machine.notifier.step()),
            Action::Work => node.work(choice),
            Action::Evict => node.kernel.evict(choice).map(|inode| format!("evicts {inode:x}")),
            Action::CallAtHome if is_idle_at_home => None,
            Action::CallAtHome if at_home_script.last().is_some_and(named_file::opens) && is_leased() => None,
            Action::CallAtHome => (!at_home_script.is_empty()).then(|| {
                let Some(call) = at_home_process.step(at_home_script) else {
                    return String::new();
                };
                history.record(matches!(call, Call::Write(..) | Call::Increment));
                format!("process at home calls {call:?}")
            }),
            Action::CallElsewhere => other_script.pop().map(|call| {
                let has_succeeded = self.coherence.unobserved(|| other_process.execute(&call));
                if !has_succeeded.expect("the events") {
                    return String::new();
                }
                history.record_silent(matches!(call, Call::Write(..)));
                format!("other client calls {call:?}")
            }),
            Action::Tick => {
                // Home does not poll for other clients' changes while it is away.
                if node.state.borrow().spool.is_none() {
                    node.state.borrow_mut().freshness.tick();
                }
                self.now += Duration::from_secs(1);
                node.step(Client::handle_tick);
                Some("a second passes".to_owned())
            }
            Action::Kill if choice % 16 == 0 => {
                let guest = self.random.usize(..GUESTS);
                machine.threads[guest].0.is_killed.set(true);
                Some(format!("guest {guest} is killed"))
            }

            _ if !is_connected => None,
            Action::Outage if session.lateness.as_ref().is_some_and(|it| !it.has_opened) => None,
            Action::Outage if !machine.is_down => {
                // The node notices later, when leases have expired.
                machine.is_down = true;
                self.now += Duration::from_secs(3);
                Some("the link goes down".to_owned())
            }
            Action::Outage if choice % 4 == 0 => {
                machine.is_down = false;
                node.set_spool(None);
                Some("the link returns".to_owned())
            }
            Action::Outage => {
                node.set_spool(Some(self.random.usize(..SPOOLED_WRITES_MAX)));
                self.now += Duration::from_secs(8 * 3600);
                Some("a night passes".to_owned())
            }
            Action::Deliver | Action::Receive if machine.is_down => None,
            Action::Deliver => session
                .transmit(choice % 2 == 0, history.now)
                .map(|(frame, sent_at)| node.receive(frame, sent_at)),
            Action::Receive => at_home(session.receive(history, is_leased)),
            Action::Execute => at_home(session.start(choice, history, is_leased)),
            Action::Reply if session.files.open_files.lock_leases.check(self.now) => {
                Some("home recalls or ends a lease".to_owned())
            }
            Action::Reply => at_home(session.finish(choice, history.now)),
            Action::Poll => {
                session.files.cache.revalidate_shared(Instant::now());
                history.now += 1;
                node.state.borrow_mut().freshness.polled(history.now);
                Some("home polls".to_owned())
            }
            Action::Flush => silent(session.flush(None, history.now)),
            Action::Cut if choice % 64 == 0 => {
                Some(session.failure.insert("the link is lost".to_owned()).clone())
            }
            Action::Kill | Action::Cut => None,
        };
        let Some(text) = text else {
            return false;
        };

        if is_connected && session.failure.is_some() {
            machine
                .threads
                .iter()
                .for_each(|(thread, _)| thread.is_killed.set(true));
            node.disconnect();
            session.files.open_files.close_all();
            // Home cannot copy a removed link source that is being written.
            // Whether a change is late depends on the real clock.
            // So does whether a lease is returned in time.
            let excuses = ["Text file busy", "was delayed", "did not answer"];
            let is_excused = action == Action::Cut || excuses.iter().any(|excuse| text.contains(excuse));
            if machine.is_exact && !is_excused {
                node.kernel
                    .violation
                    .replace(Some(format!("another process has made the job fail: {text}")));
            }
        }
        let state = &mut *node.state.borrow_mut();
        if let Some(lateness) = &mut session.lateness {
            lateness.elapsed = self.now - self.start;
            for frame in &state.upward {
                if let Upward::File(request, _) = frame {
                    lateness.note_made(request, history.now);
                }
            }
        }
        session.upward.extend(state.upward.drain(..));
        if machine.notifier.is_done() && state.client.is_invalidating() {
            machine.notifier = Task::new(Rc::clone(node).invalidate());
        }

        self.events += 1;
        for line in std::iter::once(text)
            .chain(state.log.drain(..))
            .filter(|line| !line.is_empty() && !line.contains("BatchForget"))
        {
            let line = format!("{:5} time {:3} node {index}: {line}", self.events, history.now);
            self.log.push((self.events, line));
        }
        true
    }

    fn check(&mut self) -> Result<(), (usize, String)> {
        // The user knows not to trust a job that has failed.
        let finished = self
            .machines
            .iter()
            .filter(|machine| machine.session.failure.is_none());
        let stores = finished
            .clone()
            .flat_map(|machine| machine.node.kernel.stores.take());
        let stores = Vec::from_iter(stores.chain(self.processes[0].0.stores.clone()));
        if !stores.is_empty() {
            let file = std::fs::read(self.tree.path().join(columns::PATH)).expect("the mapped file");
            columns::check(&file, &stores).map_err(|text| (self.events, text))?;
        }

        let tokens = finished.flat_map(|machine| machine.node.state.borrow().tokens.clone());
        protocols::check(tokens.chain(self.processes[0].0.tokens.clone()).collect())
            .map_err(|text| (self.events, text))?;
        if let Some(file) = self.history.missed {
            return Err((
                self.events,
                format!("file {file} is older than a stamp from before it existed"),
            ));
        }

        if let Some(file) = self.history.lowered {
            return Err((self.events, format!("a date has lowered the time of file {file}")));
        }

        if let Some((file, time)) = self.history.lost_save {
            return Err((
                self.events,
                format!("a late change has destroyed the save in file {file} at time {time}"),
            ));
        }

        let has_all_closed = self.machines.iter().all(|it| it.session.failure.is_none());
        if self.theme == Theme::ForeignFiles && has_all_closed {
            lockers::check_released(self.processes[0].0).map_err(|text| (self.events, text))?;
        }

        let mut locks = Vec::new();
        for (index, Machine { node, session, .. }) in self.machines.iter().enumerate() {
            let (state, on_node) = (&mut *node.state.borrow_mut(), |text| {
                format!("node {index}: {text}")
            });
            let answered = state
                .answered
                .iter()
                .filter_map(|(unique, request)| Some((*request, *session.written.get(unique)?)));
            for (request, time) in session.confirmed.iter().copied().chain(answered) {
                state.acknowledged[request].executed = Some(time);
            }
            let lost = state
                .acknowledged
                .iter()
                .find(|request| request.executed.is_none());
            if let (Some(lost), None) = (lost, &session.failure) {
                return Err((
                    lost.answered,
                    on_node(format!("{:?} is neither at home nor reported", lost.changes)),
                ));
            }

            let checked = self
                .history
                .check(&state.observations, &state.acknowledged, &session.numbers);
            checked.map_err(|(event, text)| (event, on_node(text)))?;
            let end = first_failure(&state.acknowledged);
            let checked = state
                .timeline
                .check((index, end), &self.history, &session.numbers);
            checked.map_err(|(event, text)| (event, on_node(text)))?;
            for seen in &state.free_space {
                let checked = seen.check(&state.acknowledged);
                checked.map_err(|text| (seen.begun, on_node(text)))?;
            }
            let number = |file| session.numbers.get(&file).copied().unwrap_or(file);
            // A node that has lost its lease may grant a lock once more, which then ends the job without any effect.
            let may_overlap = self.has_named_file && session.failure.is_some();
            locks.extend(
                state
                    .locks
                    .iter()
                    .filter(|_| !may_overlap)
                    .map(|&(file, start, end)| (number(file), start, end)),
            );
        }

        locks.sort_unstable();
        if let Some(pair) = locks
            .windows(2)
            .find(|pair| pair[0].0 == pair[1].0 && pair[1].1 < pair[0].2)
        {
            return Err((
                pair[1].1,
                format!("two guests hold the lock of file {}", pair[0].0),
            ));
        }
        (0..NODES).try_for_each(|index| self.check_leaks(index))
    }

    /// Checks that home holds nothing for a node whose kernel has forgotten everything.
    fn check_leaks(&mut self, index: usize) -> Result<(), (usize, String)> {
        for _ in 0..IDLE_SECONDS {
            while self.act(index, Action::Evict) || self.sweep() {}
            self.act(index, Action::Tick);
        }
        while self.sweep() {}

        // The root stays, and may be open.
        let session = &self.machines[index].session;
        let counts = session.files.counts();
        match (counts.inodes + counts.link_sources, counts.handles) {
            (inodes @ 2.., handles) | (inodes, handles @ 2..) if session.failure.is_none() => Err((
                self.events,
                format!("node {index}: home still has {inodes} inodes and {handles} handles"),
            )),
            _ => Ok(()),
        }
    }
}
