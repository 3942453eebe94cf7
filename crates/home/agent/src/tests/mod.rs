//! Tests of home's side of a session, using a mock node and mock deputies.

mod hostile;
mod module_order;

use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_abi::syscalls::nr;
use afield_dial::mounts::MountSnapshot;
use afield_dial::nodes::Connection;
use afield_file_service::coherence::Coherence;
use afield_file_service::files::prefetch::PrefetchBudget;
use afield_home_sys::thread::spawn;
use afield_hub::EventQueue;
use afield_link::control::{
    GuestUsage, HOME_INTERFACE, HomeClient, Load, NODE_INTERFACE, Node as Asked, Statistics, dispatch_node,
};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::migration::{MovedGuest, PrecopyStart, Refusal};
use afield_link::sharing::{ReadMapping, SharedDescriptors, Sharers};
use afield_link::stream::{LinkError, Reader, Socket, Writer, split};
use afield_link::wire::{
    self, CallHeader, CallReply, Descriptor, HandleHeader, HandleOp, Inherited, MountPoint, Spawn,
    SpawnError, Usage, Welcome,
};
use afield_linux::arch::Platform;
use afield_linux::{Errno, Pid};
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::messages::{FromDeputy, RunRequest, ToDeputy};
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_rpc::endpoint::{Endpoint, Remote};
use afield_rpc::{Answer, Pending};
use afield_sync::Mutex;
use afield_sync::mpsc::{self, Receiver};
use afield_view::View;
use zerocopy::IntoBytes;

use crate::process::job::Job;
use crate::session::event_loop::EventLoop;
use crate::session::export::confinement::Confinement;
use crate::session::guests::events::Event;
use crate::session::wiring::Resources;
use crate::session::{Session, requests, start};

/// A mock node, connected to the home-side code under test.
struct Node {
    session: Arc<Session>,
    reader: Reader,
    writer: Writer,
    calls: Arc<Endpoint<Writer>>,
    home: HomeClient<Remote<Writer>>,
    heard: RecordedCalls,
    events: Receiver<Event>,
}

/// The mock node's queue of calls from home, and the pids of its guests.
#[derive(Default)]
struct RecordedCalls(Mutex<VecDeque<RecordedCall>>, Mutex<Vec<Pid>>);

#[derive(Debug)]
enum RecordedCall {
    Start(Box<Spawn>, Answer<Result<(), SpawnError>>),
    Signal(Pid, Vec<u8>),
    Kill(Pid),
    /// An RPC from home to the mock node that has no variant of its own. The string holds the method name and
    /// arguments.
    Other(#[expect(dead_code, reason = "a failing test prints it")] String),
}

impl RecordedCalls {
    fn add(&self, call: RecordedCall) -> Result<(), String> {
        self.0.lock().push_back(call);
        Ok(())
    }
}

/// Implements notifications by recording their names and arguments.
macro_rules! recorded {
    ($($name:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $name(&self $(, $argument: $type)*) -> Result<(), String> {
            let words = [stringify!($name).to_owned() $(, format!("{:?}", $argument))*];
            self.add(RecordedCall::Other(words.join(" ")))
        }
    )*};
}

/// Implements calls that a session never makes by itself.
macro_rules! unexpected {
    ($($name:ident($($type:ty),*);)*) => {$(
        fn $name(&self $(, _: $type)*) -> Result<(), String> {
            Err(format!("unexpected call of {}", stringify!($name)))
        }
    )*};
}

impl Asked for RecordedCalls {
    type Fault = String;

    fn start(
        &self,
        spawn: Spawn,
        _: Vec<afield_link::wire::InitialState>,
        answer: Answer<Result<(), SpawnError>>,
    ) -> Result<(), String> {
        self.add(RecordedCall::Start(Box::new(spawn), answer))
    }

    fn signal(&self, pid: Pid, info: Vec<u8>) -> Result<(), String> {
        self.add(RecordedCall::Signal(pid, info))
    }

    fn kill(&self, pid: Pid) -> Result<(), String> {
        self.add(RecordedCall::Kill(pid))
    }

    fn report_opens(&self, answer: Answer<()>) -> Result<(), String> {
        answer.send(&()).map_err(|error| error.to_string())
    }

    fn guests(&self, answer: Answer<Vec<Pid>>) -> Result<(), String> {
        let guests = self.1.lock().clone();
        answer.send(&guests).map_err(|error| error.to_string())
    }

    fn shortcut_hits(&self) -> Result<Vec<u64>, String> {
        Ok(Vec::new())
    }

    recorded! {
        disable_shortcuts(shortcuts: afield_link::shortcuts::Shortcuts);
        download(offer: afield_link::downloads::Offer);
        name_chunks(id: u32, chunks: Vec<afield_link::downloads::Prefix>, is_last: bool);
        mounts(points: Vec<MountPoint>);
        hold(pid: Pid);
        keep_cpu(pid: Pid);
        dies(pid: Pid);
        release(pid: Pid);
        priority(pid: Pid, nice: i8);
        set_ports(pid: Pid, ports: afield_link::ports::Ports);
        ready(pid: Pid, handle: u64, events: u32, sample_number: u32);
        rights_differ();
        return_loan();
        stay(pid: Pid);
        departed(pid: Pid);
    }

    unexpected! {
        run(Pid, Answer<Result<(), String>>);
        statistics(bool, Answer<Statistics>);
        load(Answer<Load>);
        devices(Vec<String>, Answer<afield_link::devices::Inventory>);
        renew_loan(Answer<bool>);
        replace_volumes(Vec<afield_link::resources::NodeDirectory>, afield_link::resources::Claims, Answer<Option<Result<Vec<afield_link::resources::Volume>, String>>>);
        volumes(afield_link::resources::VolumeRequest, Answer<Result<Vec<afield_link::resources::Volume>, String>>);
        copy(afield_link::copies::CopyRequest, Answer<Result<afield_link::copies::CopyReply, String>>);
        list_at_exit(Pid, Vec<afield_link::copies::Selection>);
        storage(afield_link::resources::StorageRequest, Answer<Result<afield_link::resources::Stored, String>>);
        cache(Answer<Result<afield_link::control::CacheUsage, String>>);
        uses(Answer<Vec<GuestUsage>>);
        members(Answer<Vec<(Pid, afield_link::contain::JobMembers)>>);
        shared(Pid, Vec<Pid>, Answer<Result<SharedDescriptors, Refusal>>);
        read_mappings(Vec<Pid>, Answer<Vec<ReadMapping>>);
        mapped_files(afield_abi::mapped_files::MappedFiles);
        split_jobs(bool);
        mappers(afield_link::sharing::MappedInode, Answer<Result<Vec<Pid>, String>>);
        freeze_users(afield_link::sharing::MappedInode, Answer<Result<Vec<afield_link::sharing::FileUser>, String>>);
        lock_owners(Pid, Answer<Result<Vec<(u64, Pid)>, Refusal>>);
        sharers(Vec<Pid>, Answer<Sharers>);
        precopy(Pid, Answer<Result<PrecopyStart, Refusal>>);
        next_round(Pid, u64, u64, Answer<Result<Option<u64>, String>>);
        swap(Pid, afield_link::migration::SwapStep, Answer<Result<(), String>>);
        pause(u64, Vec<Pid>);
        unpause(u64);
        leased(Pid);
        keep_writes();
        name_file(u64, Vec<u8>);
        leftovers(Vec<afield_link::undelivered::Action>, Answer<Result<afield_link::undelivered::Leftovers, String>>);
        read_kept(String, u64, Answer<Result<afield_link::undelivered::Chunk, String>>);
        round(Pid, Answer<Result<(), String>>);
        depart(Pid, bool, Answer<Result<MovedGuest, Refusal>>);
        pages(Pid, Answer<Result<u32, String>>);
        arrive(MovedGuest, Answer<Result<(), String>>);
        prepare(MovedGuest, Answer<Result<(), String>>);
        renew(MovedGuest, Answer<Result<(), String>>);
        filled(Pid, Answer<Result<(), String>>);
        complete(Pid, Answer<Result<(), String>>);
    }
}

/// Builds a request to run `program`.
fn request(program: &str) -> RunRequest {
    let spawn = Spawn {
        pid: Pid::new(1),
        program: program.into(),
        arguments: vec![b"x".to_vec(), b"y".to_vec()],
        environment: vec![],
        directory: b"/".to_vec(),
        umask: 0o22,
        limits: vec![],
        ignored: 0,
        blocked: 0,
        ipc_owner: false,
        childless: true,
        clocks_ns: [0; 2],
        clock_use: Default::default(),
        cpus: Vec::new(),
        is_spread: false,
        containment: None,
        deferral: Default::default(),
        python_module: None,
        devices: None,
        ids: [0; 6],
        descriptors: vec![Descriptor {
            number: 0,
            object: Inherited::Handle {
                handle: 0,
                flags: 0,
                stream: true,
                terminal: false,
                device: false,
                offset: 0,
                size: 0,
            },
        }],
    };
    RunRequest {
        is_named: true,
        sandbox: 0,
        view: View::default(),
        place: Place::Embedded,
        instances: 1,
        place_name: "test".to_owned(),
        supervisor: None,
        verbose: true,
        stay: false,
        allows_lost_workers: false,
        holdings: None,
        download: [].into(),
        copies: Vec::new(),
        project_volumes: None,
        needs_clock: false,
        volumes: Default::default(),
        wants_advice: false,
        remedies: None,
        directory: false,
        spawn,
        states: Vec::new(),
    }
}

impl Node {
    fn new() -> Self {
        Self::with((None, PrefetchBudget::NONE))
    }

    fn with(files: (Option<&Arc<Coherence>>, PrefetchBudget)) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (home_reader, home_writer) = split(Socket::Unix(ours)).unwrap();
        let (mut reader, writer) = split(Socket::Unix(theirs)).unwrap();
        reader.set_timeout(Some(Duration::from_secs(20))).unwrap();
        let welcome = Welcome {
            kernel: String::new(),
            cpu_model: String::new(),
            wall_ms: None,
            cpu: Default::default(),
            protocol: afield_link::PROTOCOL,
            version: String::new(),
            platform: Platform::local(),
            refusal: None,
            name: "made up".to_owned(),
            cpus: 1,
            caches_contents: false,
            is_cache_warm: false,
            finds_copies: false,
            direct: Vec::new(),
            file_systems: 1,
            mount_paths: Vec::new(),
            outage: Default::default(),
            interfaces: vec![NODE_INTERFACE.offer()],
        };
        let calls = Endpoint::new(
            writer.clone(),
            &[&NODE_INTERFACE],
            &[&HOME_INTERFACE],
            &[HOME_INTERFACE.offer()],
        )
        .unwrap();
        let session = Session::new(
            "test".to_owned(),
            Connection {
                reader: home_reader,
                writer: home_writer,
                welcome,
                skew: None,
                announced_mounts: MountSnapshot::default(),
            },
            None,
            Confinement::default(),
            Resources {
                runtime: RuntimeDir::at("/nonexistent"),
                coherence: files.0,
                budget: files.1,
                download_hosts: None,
                journal: Arc::new(EventQueue::new().unwrap()),
                sessions: Weak::new(),
            },
        )
        .unwrap();
        let session = Arc::new(session);
        for _ in 0..3 {
            let reading = Arc::clone(&session);
            spawn("link", move || requests::read_link(&reading)).unwrap();
        }
        let (event_loop, (sender, events)) = (EventLoop::new(&session), mpsc::channel());
        let forward = move || event_loop.for_each(|event| drop(sender.send(event)));
        spawn("event loop", forward).unwrap();
        Self {
            events,
            session,
            reader,
            writer,
            home: HomeClient::new(calls.remote(0)),
            calls,
            heard: RecordedCalls::default(),
        }
    }

    /// Starts a job with a mock deputy.
    fn start_job(&mut self, pid: Pid) -> MockDeputy {
        self.start_job_that(pid, Ok(()))
    }

    /// Starts a job for which the mock node reports `outcome`.
    fn start_job_that(&mut self, pid: Pid, outcome: Result<(), SpawnError>) -> MockDeputy {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let request = request("/bin/x");
        start::start_job(
            &self.session,
            Job::new(pid, None),
            request,
            None,
            theirs.into(),
            Incoming::default(),
            (),
        )
        .unwrap();
        let mut played = MockDeputy::new(pid, ours);
        let ToDeputy::Accepted { handle_first } = played.next_message().1 else {
            panic!("not accepted");
        };
        let RecordedCall::Start(spawn, answer) = self.control() else {
            panic!("no spawn");
        };
        assert_eq!(spawn.pid, pid);
        assert!(matches!(
            spawn.descriptors[0].object,
            Inherited::Handle { handle, .. } if handle == handle_first
        ));
        answer.send(&outcome).unwrap();
        assert!(matches!(played.next_message().1, ToDeputy::Spawned(reported) if reported == outcome));
        played
    }

    /// Waits until home has processed all earlier frames, and asserts that no unexpected call arrived.
    fn ping(&mut self) {
        let ping = self.home.begin_ping().unwrap();
        self.wait(ping);
        assert!(self.heard.0.lock().is_empty());
    }

    fn fork(&self, pid: Pid) -> Fork {
        self.home.begin_fork(pid, 17, false).unwrap()
    }

    /// Forks the guest of `parent`, and returns the child's deputy.
    fn fork_child(&mut self, parent: &mut MockDeputy, pid: Pid) -> MockDeputy {
        let (ours, agents) = UnixStream::pair().unwrap();
        let fork = self.fork(parent.pid);
        let (id, ToDeputy::Fork { exit_signal: 17, .. }) = parent.next_message() else {
            panic!("no fork");
        };

        let message = FromDeputy::Forked(Ok(pid));
        channel::send_control(parent.channel.as_fd(), id, &message, Some(agents.as_fd())).unwrap();
        assert_eq!(self.wait(fork), Ok(pid));
        MockDeputy::new(pid, ours)
    }

    /// Reads frames until the reply to `pending` arrives.
    fn wait<T: serde::de::DeserializeOwned>(&mut self, mut pending: Pending<T, Remote<Writer>>) -> T {
        loop {
            if let Some(result) = pending.poll() {
                return result.unwrap();
            }
            let frame = self.frame();
            assert_eq!(frame.kind, Kind::Control);
            self.take(&frame);
        }
    }

    fn take(&mut self, frame: &Frame) {
        if let Some(execution) = self.calls.receive(&frame.payload).unwrap() {
            dispatch_node(&self.heard, execution).unwrap();
        }
    }

    fn frame(&mut self) -> Frame {
        self.reader.read_frame().unwrap()
    }

    /// Returns home's next call to the node.
    fn control(&mut self) -> RecordedCall {
        loop {
            if let Some(call) = self.heard.0.lock().pop_front() {
                return call;
            }
            let frame = self.frame();
            assert_eq!(frame.kind, Kind::Control);
            self.take(&frame);
        }
    }

    fn call(&mut self, id: u64, pid: Pid) {
        self.call_number(id, pid, nr::GETPRIORITY);
    }

    fn call_number(&mut self, id: u64, pid: Pid, number: u32) {
        let header = CallHeader {
            pid: pid.into(),
            tid: pid.into(),
            number: number.into(),
            buffers: 0.into(),
            arguments: [0.into(); 6],
            result: 0.into(),
            context: Default::default(),
        };
        self.writer
            .write_frame(Kind::Call, id, &[header.as_bytes()])
            .unwrap();
    }

    fn operate(&mut self, id: u64, pid: Pid, op: HandleOp, data: &[u8]) {
        let header = HandleHeader {
            pid: pid.into(),
            op: (op as u32).into(),
            handle: 1.into(),
            offset: (-1).into(),
            argument: 0.into(),
            size: 0.into(),
            flags: 0.into(),
            variant: 0.into(),
        };
        self.writer
            .write_frame(Kind::Handle, id, &[header.as_bytes(), data])
            .unwrap();
    }

    /// Returns the result in the next frame, which must be the reply to `id`.
    fn result(&mut self, kind: Kind, id: u64) -> i64 {
        let frame = self.frame();
        assert_eq!((frame.kind, frame.id), (kind, id));
        // Both kinds of reply begin with the result.
        i64::from_le_bytes(*frame.payload.first_chunk().unwrap())
    }

    /// Asserts that home disconnects this mock node and gives `deputy` a reason containing `why`.
    fn expect_refusal(mut self, mut deputy: MockDeputy, why: &str) {
        let mut message = deputy.next_message().1;
        // The valid part of the input may have produced notices first.
        while matches!(message, ToDeputy::Notice(_)) {
            message = deputy.next_message().1;
        }
        let ToDeputy::SessionEnded(lost) = message else {
            panic!("{message:?}");
        };
        assert!(lost.why.contains(why), "{lost:?}");
        while self.reader.read_frame().is_ok() {}
        assert!(self.session.guests.is_over());
        let start = Instant::now();
        while self.session.guests.deputies().count() > 0 {
            assert!(start.elapsed() < Duration::from_secs(10));
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

type Fork = Pending<Result<Pid, Errno>, Remote<Writer>>;

/// A mock deputy, driven by the test.
struct MockDeputy {
    pid: Pid,
    channel: UnixStream,
    incoming: Incoming,
}

impl MockDeputy {
    fn new(pid: Pid, channel: UnixStream) -> Self {
        Self {
            pid,
            channel,
            incoming: Incoming::default(),
        }
    }

    fn frame(&mut self) -> Result<Frame, ChannelError> {
        self.incoming.wait_frame(self.channel.as_fd())
    }

    fn next_message(&mut self) -> (u64, ToDeputy) {
        let frame = self.frame().unwrap();
        assert_eq!(frame.kind, Kind::Control);
        (frame.id, wire::decode(&frame.payload).unwrap())
    }

    fn send_message(&mut self, id: u64, message: &FromDeputy) {
        channel::send_control(self.channel.as_fd(), id, message, None).unwrap();
    }

    fn answer(&mut self, kind: Kind, id: u64, result: i64) {
        let head = CallReply {
            result: result.into(),
        };
        channel::send(self.channel.as_fd(), kind, id, &[head.as_bytes()], None).unwrap();
    }
}

#[test]
fn calls_and_signals_cross_in_order() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_001));
    for id in 1..200 {
        node.call(id, deputy.pid);
        let frame = deputy.frame().unwrap();
        assert_eq!((frame.kind, frame.id), (Kind::Call, id));
        deputy.send_message(0, &FromDeputy::Signal(vec![id as u8; 128]));
        deputy.answer(Kind::CallReply, id, id as i64 * 3);
        let RecordedCall::Signal(pid, info) = node.control() else {
            panic!("no signal");
        };
        assert_eq!((pid, info), (deputy.pid, vec![id as u8; 128]));
        assert_eq!(node.result(Kind::CallReply, id), id as i64 * 3);
    }
    // Unsolicited replies are not forwarded.
    deputy.answer(Kind::CallReply, 999, 1);
    deputy.answer(Kind::HandleReply, 999, 1);
    node.ping();
    assert_eq!(
        node.session.processes()[0].trips.map(|count| count.trips),
        [0, 0, 0, 199]
    );
    assert_eq!(node.session.processes()[0].command, "x y");
}

#[test]
fn everything_outstanding_is_answered_when_a_deputy_dies() {
    let mut node = Node::new();
    let deputy = node.start_job(Pid::new(4_000_002));
    let pid = deputy.pid;
    node.call(1, pid);
    node.operate(2 | FILE_ID, pid, HandleOp::Read, &[]);
    let mut fork = node.fork(pid);
    node.ping();
    drop(deputy);
    assert!(matches!(node.control(), RecordedCall::Kill(killed) if killed == pid));
    let mut answered = Vec::new();
    for _ in 0..3 {
        let frame = node.frame();
        match frame.kind {
            Kind::Control => node.take(&frame),
            _ => answered.push(frame.id),
        }
    }
    answered.sort_unstable();
    assert_eq!(answered, [1, 2 | FILE_ID]);
    assert_eq!(fork.poll(), Some(Ok(Err(Errno::ESRCH))));
    // Late requests are answered too, after a kill so that the guest does not resume.
    node.call(5, pid);
    assert!(matches!(node.control(), RecordedCall::Kill(killed) if killed == pid));
    assert_eq!(node.result(Kind::CallReply, 5), Errno::EINTR.negated());
    node.operate(6 | FILE_ID, pid, HandleOp::Read, &[]);
    assert!(matches!(node.control(), RecordedCall::Kill(killed) if killed == pid));
    assert_eq!(
        node.result(Kind::HandleReply, 6 | FILE_ID),
        Errno::EINTR.negated()
    );
    node.operate(7 | FILE_ID, pid, HandleOp::Close, &[]);
    let late = node.fork(pid);
    assert_eq!(node.wait(late), Err(Errno::ESRCH));
}

#[test]
fn forks_exits_and_usage() {
    let mut node = Node::new();
    let mut parent = node.start_job(Pid::new(4_000_003));
    let mut child = node.fork_child(&mut parent, Pid::new(4_000_004));
    assert_eq!(node.session.processes().len(), 2);
    let usage = Usage {
        user_us: 5,
        ..Usage::default()
    };
    node.home.exit(child.pid, 256, usage).unwrap();
    let (_, message) = parent.next_message();
    assert!(
        matches!(message, ToDeputy::ChildUsage { pid, usage: reported } if pid.get() == 4_000_004 && reported == usage),
        "{message:?}"
    );
    assert!(matches!(child.next_message().1, ToDeputy::Exit { status: 256 }));
    drop(child);
    parent.send_message(
        0,
        &FromDeputy::Reaped {
            pid: Pid::new(4_000_004),
        },
    );
    // The child's usage is added to the parent's, and no `Kill` was sent for the child.
    node.ping();
    let total = |node: &Node| {
        let entry = node.session.guests.deputy(Pid::new(4_000_003)).unwrap();
        entry.status.lock().usage.children.user_us
    };
    let start = Instant::now();
    while total(&node) != 5 {
        assert!(start.elapsed() < Duration::from_secs(10));
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn usage_that_no_node_owes_is_ruled_out() {
    let mut node = Node::new();
    let (mut parent, child) = (node.start_job(Pid::new(4_000_008)), Pid::new(4_000_009));
    parent.send_message(0, &FromDeputy::AwaitsUsage(child));
    assert!(matches!(parent.next_message().1, ToDeputy::NoUsage(pid) if pid == child));
}

/// When a guest reaps a child on the node, its deputy reaps the child's deputy.
#[test]
fn parent_is_asked_to_wait() {
    let mut node = Node::new();
    let mut parent = node.start_job(Pid::new(4_000_010));
    let child = node.fork_child(&mut parent, Pid::new(4_000_011));
    let usage = Usage {
        user_us: 5,
        ..Usage::default()
    };
    node.home.exit(child.pid, 0, usage).unwrap();
    node.home.reap(parent.pid, child.pid).unwrap();
    // Reaping an unknown grandchild has no effect.
    node.home.reap(child.pid, Pid::new(4_000_012)).unwrap();
    assert!(matches!(parent.next_message().1, ToDeputy::ChildUsage { .. }));
    assert!(matches!(
        parent.next_message().1,
        ToDeputy::Reap { pid } if pid.get() == 4_000_011
    ));
    node.ping();
    let entry = node.session.guests.deputy(parent.pid).unwrap();
    assert_eq!(entry.status.lock().usage.children, usage);
    parent.send_message(0, &FromDeputy::Reaped { pid: child.pid });
    node.call(1, parent.pid);
    assert_eq!(parent.frame().unwrap().kind, Kind::Call);
}

#[test]
fn cancelled_fork_keeps_its_channel_until_exit() {
    let mut node = Node::new();
    let mut parent = node.start_job(Pid::new(4_000_005));
    let mut child = node.fork_child(&mut parent, Pid::new(4_000_006));
    node.home.unfork(parent.pid, Pid::new(4_000_006)).unwrap();
    assert!(matches!(
        parent.next_message().1,
        ToDeputy::Unfork { pid } if pid.get() == 4_000_006
    ));
    assert_eq!(
        child.incoming.receive(child.channel.as_fd(), false).unwrap(),
        channel::Received::WouldBlock
    );
    assert_eq!(node.session.processes().len(), 1);
    drop(child);
    node.ping();
}

#[test]
fn a_program_that_cannot_be_executed_is_not_killed() {
    let mut node = Node::new();
    let error = SpawnError {
        step: afield_link::wire::SpawnStep::Execute,
        errno: Errno::ENOEXEC,
    };
    let deputy = node.start_job_that(Pid::new(4_000_007), Err(error));
    drop(deputy);
    let again = node.start_job(Pid::new(4_000_007));
    drop(again);
    assert!(matches!(node.control(), RecordedCall::Kill(pid) if pid.get() == 4_000_007));
}

/// Otherwise it would pass for a nested `afield run`, and execute the shell for its script at home.
#[test]
fn a_deputy_that_tries_again_is_no_guest() {
    let (mut node, pid) = (Node::new(), Pid::new(4_000_008));
    let error = SpawnError {
        step: afield_link::wire::SpawnStep::Execute,
        errno: Errno::ENOEXEC,
    };

    let _first = node.start_job_that(pid, Err(error));
    assert!(node.session.guests.deputy(pid).is_some());
    assert!(!node.session.runs(pid));

    let _second = node.start_job(pid);
    assert!(node.session.runs(pid));
    node.ping();
}

#[test]
fn each_refusal_is_reported_once() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_009));
    for why in ["one thing", "one thing", "another\x1b[2J"] {
        let why = why.to_owned();
        node.home.refused(deputy.pid, 46, Errno::EOPNOTSUPP, why).unwrap();
    }
    node.call(1, deputy.pid);
    for why in ["one thing", "another [2J"] {
        let (_, message) = deputy.next_message();
        let ToDeputy::Notice(text) = message else {
            panic!("{message:?}");
        };
        let called = "x (4000009): sendmsg is not supported on a node and fails with EOPNOTSUPP";
        assert_eq!(text, format!("{called}: {why}"));
    }
    assert_eq!(deputy.frame().unwrap().kind, Kind::Call);
}

#[test]
fn unsupported_calls_are_reported_once() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_008));
    for _ in 0..3 {
        node.home.unsupported(deputy.pid, 101, Errno::EPERM).unwrap();
    }
    node.call(1, deputy.pid);
    let (_, message) = deputy.next_message();
    let ToDeputy::Notice(text) = message else {
        panic!("{message:?}");
    };
    assert_eq!(
        text,
        "x (4000008): ptrace is not supported on a node and fails with EPERM"
    );
    assert_eq!(deputy.frame().unwrap().kind, Kind::Call);
}

#[test]
fn events_keep_their_order_and_a_waiting_call_can_be_cancelled() {
    let mut node = Node::new();
    let deputy = node.start_job(Pid::new(4_000_090));
    node.call_number(1, deputy.pid, nr::TEE);
    node.writer.write_frame(Kind::Cancel, 1, &[]).unwrap();
    assert_eq!(node.result(Kind::CallReply, 1), Errno::EINTR.negated());

    node.home.crashes(deputy.pid, 7).unwrap();
    node.ping();
    node.writer.shutdown();

    let mut events = node.events.iter();
    assert!(matches!(events.next(), Some(Event::NeedsHome(call)) if call.id == 1));
    assert!(matches!(events.next(), Some(Event::Crashes { core: 7, .. })));
    assert!(matches!(events.next(), Some(Event::Ended { is_stopped: false })));
    assert!(events.next().is_none());
}
