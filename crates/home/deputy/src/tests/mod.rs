//! Test harness that runs a deputy in a separate process. The test acts as the agent, which normally relays
//! the node's requests.

mod calls;
mod mirror;
mod objects;
mod processes;
mod promotion;
mod signals;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::{interrupt, process, signals as kernel_signals};
use afield_link::frame::{Frame, Kind};
use afield_link::wire::{self, Buffer, CallHeader, CallReply, HandleHeader, HandleOp, HandleReply, Variant};
use afield_linux::Pid;
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::messages::{FromDeputy, ToDeputy};
use zerocopy::IntoBytes;

use super::{Deputy, DeputyConfig, Handles, MainLoop, RootJob};

/// The environment variable that makes the test binary run as a deputy. Its value is the number of
/// descriptors that the deputy receives at startup, over the Unix socket on its standard input.
const OBJECTS: &str = "AFIELD_TEST_DEPUTY_OBJECTS";

/// The environment variable that tells a test deputy which open file is standard error. If it is set, the
/// deputy acts as a job's first process.
const STDERR: &str = "AFIELD_TEST_DEPUTY_STDERR";

/// Runs a deputy instead of `main` when a test re-executes the test binary for that purpose. At that point
/// the new process is still single-threaded.
///
/// A test cannot simply fork a deputy: locks held by other threads would never be released in the child.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = become_deputy;

extern "C" fn become_deputy() {
    let Ok(count) = std::env::var(OBJECTS) else {
        return;
    };
    kernel_signals::set_blocked(kernel_signals::ALL);
    interrupt::install();
    let channel = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3).unwrap();
    let mut incoming = Incoming::default();
    let mut handles = Handles::default();
    let mut keep = vec![channel.as_raw_fd()];
    for handle in 1..=count.parse().unwrap() {
        incoming.wait_frame(channel.as_fd()).unwrap();
        let object = incoming.take_descriptor().unwrap();
        keep.push(object.as_raw_fd());
        handles.insert(handle, object);
    }
    keep.sort_unstable();
    process::close_all_but(&keep);
    let deputy = Deputy::new(DeputyConfig {
        channel,
        handles,
        ignored: 0,
        root: std::env::var(STDERR).ok().map(|stderr| RootJob {
            name: "job".to_owned(),
            stderr: stderr.parse().ok(),
        }),
        terminal: None,
        dump_directory: Arc::new("/tmp".into()),
    });
    MainLoop::new(incoming).serve(deputy.unwrap()).fail()
}

/// A mock of the agent, connected to the deputy under test.
struct FakeAgent {
    pid: Pid,
    channel: OwnedFd,
    incoming: Incoming,
    /// The eventfd with which the deputy announces that it is about to forward signals. The deputy increments
    /// it before dequeuing them.
    announced: Option<OwnedFd>,
    id_next: u64,
    /// Whether the deputy is the test's child and must be killed on drop.
    is_child: bool,
}

/// A decoded frame from a deputy.
#[derive(Debug)]
enum DeputyFrame {
    Call { id: u64, result: i64, output: Vec<u8> },
    Operation { id: u64, result: i64, data: Vec<u8> },
    Message { id: u64, message: FromDeputy },
}

impl FakeAgent {
    /// Starts a deputy that has `objects` open as handles 1, 2, …
    fn start(objects: &[&OwnedFd]) -> Self {
        Self::start_with(objects, None)
    }

    /// Starts a deputy. If the handle `stderr` is given, the deputy acts as a job's first process.
    #[expect(clippy::zombie_processes, reason = "it is reaped when this is dropped")]
    fn start_with(objects: &[&OwnedFd], stderr: Option<u64>) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let child = Command::new("/proc/self/exe")
            .env(OBJECTS, objects.len().to_string())
            .envs(stderr.map(|stderr| (STDERR, stderr.to_string())))
            .stdin(OwnedFd::from(theirs))
            .spawn()
            .unwrap();
        ours.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let mut fake = Self::new(Pid::of(&child), ours.into(), true);
        for object in objects {
            fake.send_message(&ToDeputy::ExecDirectly, Some(object));
        }
        fake
    }

    fn new(pid: Pid, channel: OwnedFd, is_child: bool) -> Self {
        Self {
            pid,
            channel,
            incoming: Incoming::default(),
            announced: None,
            id_next: 1,
            is_child,
        }
    }

    fn send(&mut self, kind: Kind, id: u64, payload: &[u8]) {
        channel::send(self.channel.as_fd(), kind, id, &[payload], None).unwrap();
    }

    fn send_message(&mut self, message: &ToDeputy, descriptor: Option<&OwnedFd>) -> u64 {
        let id = self.new_id();
        let descriptor = descriptor.map(AsFd::as_fd);
        channel::send_control(self.channel.as_fd(), id, message, descriptor).unwrap();
        id
    }

    fn new_id(&mut self) -> u64 {
        self.id_next += 1;
        self.id_next
    }

    /// Sends a system call and returns its request id.
    fn call(&mut self, number: u32, arguments: [u64; 6], buffers: &[Buffer<'_>]) -> u64 {
        let header = CallHeader {
            pid: self.pid.into(),
            tid: self.pid.into(),
            number: number.into(),
            buffers: (buffers.len() as u32).into(),
            arguments: arguments.map(Into::into),
            result: 0.into(),
            context: Default::default(),
        };
        let mut payload = header.as_bytes().to_vec();
        for buffer in buffers {
            wire::encode_buffer(&mut payload, buffer);
        }
        let id = self.new_id();
        self.send(Kind::Call, id, &payload);
        id
    }

    /// Asks the deputy to perform `op` on its open file `handle`. Returns the request's ID.
    fn operate(
        &mut self,
        op: impl Into<(HandleOp, Variant)>,
        handle: u64,
        (offset, argument, size): (i64, u64, u32),
        flags: i32,
        data: &[u8],
    ) -> u64 {
        let (op, variant) = op.into();
        let header = HandleHeader {
            pid: self.pid.into(),
            op: (op as u32).into(),
            handle: handle.into(),
            offset: offset.into(),
            argument: argument.into(),
            size: size.into(),
            flags: (flags as u32).into(),
            variant: (variant as u32).into(),
        };
        let mut payload = header.as_bytes().to_vec();
        payload.extend_from_slice(data);
        let id = self.new_id();
        self.send(Kind::Handle, id, &payload);
        id
    }

    fn cancel(&mut self, id: u64) {
        self.send(Kind::Cancel, id, &[]);
    }

    /// Returns the deputy's next frame, skipping bookkeeping messages. If the frame carries a signal, asserts
    /// that the deputy first gave notice by writing to its eventfd.
    fn try_receive(&mut self) -> Result<DeputyFrame, ChannelError> {
        loop {
            let received = self.try_receive_unfiltered()?;
            match &received {
                DeputyFrame::Message {
                    message: FromDeputy::EventCounter,
                    ..
                } => self.announced = Some(self.incoming.take_descriptor()?),
                DeputyFrame::Message {
                    message: FromDeputy::EpollCreated,
                    ..
                } => drop(self.incoming.take_descriptor()?),
                DeputyFrame::Message {
                    message: FromDeputy::EventsFlushed,
                    ..
                } => assert!(self.take_announcement()),
                DeputyFrame::Message {
                    message: FromDeputy::Signal(_),
                    ..
                } => {
                    assert!(self.take_announcement());
                    let announced = self.announced.as_ref().unwrap();
                    rustix::io::write(announced, &1u64.to_ne_bytes()).unwrap();
                    return Ok(received);
                }
                _ => return Ok(received),
            }
        }
    }

    fn take_announcement(&self) -> bool {
        rustix::io::read(self.announced.as_ref().unwrap(), &mut [0; 8]) == Ok(8)
    }

    fn try_receive_unfiltered(&mut self) -> Result<DeputyFrame, ChannelError> {
        let Frame { kind, id, payload } = self.incoming.wait_frame(self.channel.as_fd())?;
        Ok(match kind {
            Kind::CallReply => {
                let (head, rest) = wire::split::<CallReply>(&payload, "").unwrap();
                DeputyFrame::Call {
                    id,
                    result: head.result.get(),
                    output: rest.to_vec(),
                }
            }
            Kind::HandleReply => {
                let (head, rest) = wire::split::<HandleReply>(&payload, "").unwrap();
                DeputyFrame::Operation {
                    id,
                    result: head.result.get(),
                    data: rest.to_vec(),
                }
            }
            _ => DeputyFrame::Message {
                id,
                message: wire::decode(&payload).unwrap(),
            },
        })
    }

    fn receive(&mut self) -> DeputyFrame {
        self.try_receive().unwrap()
    }

    /// Expects the next frame to be the reply to call `wanted`.
    fn call_answer(&mut self, wanted: u64) -> (i64, Vec<u8>) {
        match self.receive() {
            DeputyFrame::Call { id, result, output } if id == wanted => (result, output),
            other => panic!("instead of the answer to {wanted}: {other:?}"),
        }
    }

    /// Expects the next frame to be the reply to operation `wanted`.
    fn operation_answer(&mut self, wanted: u64) -> (i64, Vec<u8>) {
        match self.receive() {
            DeputyFrame::Operation { id, result, data } if id == wanted => (result, data),
            other => panic!("instead of the answer to {wanted}: {other:?}"),
        }
    }

    /// Expects the next frame to be a control message.
    fn message(&mut self) -> (u64, FromDeputy) {
        match self.receive() {
            DeputyFrame::Message { id, message } => (id, message),
            other => panic!("instead of a message: {other:?}"),
        }
    }

    /// Expects the next frame to be a signal, and returns its number, code and pid.
    fn signal(&mut self) -> (i32, i32, Pid) {
        match self.message() {
            (_, FromDeputy::Signal(info)) => {
                let word = |at: usize| i32::from_le_bytes(info[at..at + 4].try_into().unwrap());
                (word(0), word(8), Pid::new(word(16) as u32))
            }
            other => panic!("instead of a signal: {other:?}"),
        }
    }

    /// Makes a non-blocking call without memory arguments and returns its result.
    fn simple(&mut self, number: u32, arguments: [u64; 6]) -> i64 {
        let id = self.call(number, arguments, &[]);
        self.call_answer(id).0
    }

    fn fork(&mut self) -> Self {
        self.fork_as(libc::SIGCHLD as u32, false)
    }

    fn fork_as(&mut self, exit_signal: u32, sibling: bool) -> Self {
        let asked = self.send_message(&ToDeputy::Fork { exit_signal, sibling }, None);
        match self.message() {
            (id, FromDeputy::Forked(Ok(pid))) if id == asked => {
                let channel = UnixStream::from(self.incoming.take_descriptor().unwrap());
                channel.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                Self::new(pid, channel.into(), false)
            }
            other => panic!("instead of a fork: {other:?}"),
        }
    }

    /// Returns the deputy's open descriptors with their link targets in `/proc`.
    fn descriptors(&self) -> BTreeMap<i32, String> {
        let entries = std::fs::read_dir(format!("/proc/{}/fd", self.pid)).unwrap();
        let described = entries.filter_map(|entry| {
            let entry = entry.unwrap();
            // The descriptor may have been closed in the meantime.
            let what = std::fs::read_link(entry.path()).ok()?;
            let number = entry.file_name().to_str().unwrap().parse().unwrap();
            Some((number, what.to_str().unwrap().to_owned()))
        });
        described.collect()
    }

    /// Orders the deputy to exit with `status`, and returns the wait status that the test observes.
    fn exit(mut self, status: i32) -> i32 {
        self.send_message(&ToDeputy::Exit { status }, None);
        self.is_child = false;
        process::reap(self.pid).unwrap()
    }

    /// Kills a child, and reports its usage as its node would.
    fn kill_child(&mut self, pid: Pid) {
        process::kill(pid, libc::SIGKILL).unwrap();
        let usage = Default::default();
        self.send_message(&ToDeputy::ChildUsage { pid, usage }, None);
    }

    /// Ends a child as the agent does, which first reports its usage to the parent.
    fn end_child(&mut self, child: &mut Self, status: i32) {
        let (pid, usage) = (child.pid, Default::default());
        self.send_message(&ToDeputy::ChildUsage { pid, usage }, None);
        child.send_message(&ToDeputy::Exit { status }, None);
    }
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        if self.is_child {
            process::kill_and_reap(self.pid);
        }
    }
}

fn output(argument: u8, length: usize) -> Buffer<'static> {
    Buffer {
        argument,
        input: false,
        output: true,
        length,
        data: &[],
    }
}

fn in_out(argument: u8, data: &[u8]) -> Buffer<'_> {
    Buffer {
        argument,
        input: true,
        output: true,
        length: data.len(),
        data,
    }
}

fn input(argument: u8, data: &[u8]) -> Buffer<'_> {
    Buffer {
        argument,
        input: true,
        output: false,
        length: data.len(),
        data,
    }
}

/// Returns whether `/proc/PID/stat` shows this state letter.
fn has_state(pid: Pid, state: &str) -> bool {
    afield_home_sys::proc::stat_field(pid, 3).as_deref() == Some(state)
}

/// Polls until `holds` returns true. Panics after 20 seconds.
fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(20), "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
