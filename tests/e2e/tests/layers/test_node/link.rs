//! A fake node that runs no guests. It lets a test send any request to home's real daemon and deputy.

use std::io::Read;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, ROOT_INODE, ReplyHeader, RequestHeader};
use afield_abi::syscalls::{self, Arg};
use afield_link::carrier::Carrier;
use afield_link::control::{HOME_INTERFACE, HomeClient, NODE_INTERFACE};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::preamble::{Answer, PREAMBLE_BYTES, SessionId};
use afield_link::prefetch::{self, Item, PrefetchedRequest};
use afield_link::secure::{self, Identity, SecureStream};
use afield_link::shortcuts::Shortcut;
use afield_link::stream::{self, Reader, Socket, Writer};
use afield_link::wire::{
    self, Buffer, CallHeader, HandleHeader, HandleOp, Hello, InitialState, NODE_HANDLE, Spawn, SpawnError,
    Welcome,
};
use afield_linux::Pid;
use afield_linux::arch::Platform;
use afield_rpc::endpoint::{Endpoint, Execution, Remote};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use zerocopy::{FromBytes, IntoBytes};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Home's reply to a request from the mock node: a value or an errno.
pub type Reply<T> = Result<T, i32>;

pub struct TestNode {
    reader: Reader,
    pub writer: Writer,
    calls: Arc<Endpoint<Writer>>,
    pub home: HomeClient<Remote<Writer>>,
    hello: Hello,
    /// The pid of the job's deputy.
    pub pid: u32,
    /// The request that started the job.
    pub spawn: Option<Spawn>,
    /// The concatenated payloads of all frames from home, including prefetched replies and invalidations.
    pub received: Vec<u8>,
    /// The existing names that home has prefetched for the sandbox's mounts.
    pub mount_names: Vec<String>,
    last_id: u64,
}

impl TestNode {
    /// Accepts a connection from home and completes the handshake, acting as a node with the key `identity`.
    pub fn accept(listener: &TcpListener, identity: &Identity, mount_paths: Vec<String>) -> Self {
        set_socket_timeout(listener, Timeout::Recv, Some(TIMEOUT)).unwrap();
        let (mut socket, _) = listener.accept().unwrap();
        socket.set_nodelay(true).unwrap();
        socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
        Answer::Accepted.write(&mut socket).unwrap();
        let deadline = Instant::now() + TIMEOUT;
        let stream =
            Arc::new(SecureStream::new(secure::accept(socket, identity, deadline).unwrap()).unwrap());
        let carrier =
            Carrier::begin_on_node(stream, Default::default(), SessionId::random().unwrap(), deadline)
                .unwrap();
        carrier.start_maintenance().unwrap();
        let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
        reader.set_timeout(Some(TIMEOUT)).unwrap();
        let hello: Hello = wire::decode(&reader.read_frame().unwrap().payload).unwrap();
        let welcome = Welcome {
            protocol: hello.protocol,
            version: hello.version.clone(),
            platform: Platform::local(),
            refusal: None,
            name: "test".to_owned(),
            cpus: 1,
            caches_contents: true,
            is_cache_warm: false,
            finds_copies: false,
            direct: Vec::new(),
            file_systems: 1,
            mount_paths,
            outage: Default::default(),
            interfaces: vec![NODE_INTERFACE.offer()],
            kernel: String::new(),
            cpu_model: String::new(),
            wall_ms: None,
            cpu: Default::default(),
        };
        writer
            .write_frame(Kind::Welcome, 0, &[&wire::encode(&welcome).unwrap()])
            .unwrap();
        let calls = Endpoint::new(
            writer.clone(),
            &[&NODE_INTERFACE],
            &[&HOME_INTERFACE],
            &hello.interfaces,
        )
        .unwrap();
        Self {
            reader,
            writer,
            home: HomeClient::new(calls.remote(0)),
            calls,
            hello,
            pid: 0,
            spawn: None,
            received: Vec::new(),
            mount_names: Vec::new(),
            last_id: 0,
        }
    }

    /// Waits until home asks to start a program, and returns the unanswered call.
    pub fn next_start(&mut self) -> Execution {
        loop {
            if let ("start", call) = self.next_call() {
                let (spawn, _) = call.arguments::<(Spawn, Vec<InitialState>), String>().unwrap();
                self.pid = self.spawn.insert(spawn).pid.get();
                return call;
            }
        }
    }

    /// Waits for home's next remote call, and returns it with its name.
    pub fn next_call(&mut self) -> (&'static str, Execution) {
        loop {
            if let (_, Some(call)) = self.receive() {
                return (NODE_INTERFACE.operations[usize::from(call.operation)].name, call);
            }
        }
    }

    /// Asks for a directory's present path.
    pub fn path_of(&mut self, inode: u64) -> Option<Vec<u8>> {
        let (sender, replies) = std::sync::mpsc::channel();
        let sent = self
            .home
            .path_of_then(inode, move |reply| sender.send(reply.unwrap()).unwrap());
        sent.unwrap();
        loop {
            self.receive();
            if let Ok(path) = replies.try_recv() {
                return path;
            }
        }
    }

    fn receive(&mut self) -> (Frame, Option<Execution>) {
        let frame = self.reader.read_frame().unwrap();
        self.received.extend(&frame.payload);
        if (frame.kind, frame.id) == (Kind::Prefetch, Shortcut::Mounts as u64) {
            for item in prefetch::decode(&frame.payload).unwrap() {
                if let Item::Answer {
                    request: PrefetchedRequest::MountName { name, .. },
                    result: Ok(entry),
                } = item
                    && u64::read_from_prefix(entry).unwrap().0 != 0
                {
                    self.mount_names.push(String::from_utf8_lossy(name).into_owned());
                }
            }
        }
        let call = (frame.kind == Kind::Control).then(|| self.calls.receive(&frame.payload).unwrap());
        (frame, call.flatten())
    }

    /// Sends a request, and returns its reply if one is `expected`.
    fn exchange(&mut self, kind: Kind, parts: &[&[u8]], expected: Option<Kind>) -> Reply<Vec<u8>> {
        self.last_id += 1;
        let id = self.last_id | if kind == Kind::Call { 0 } else { FILE_ID };
        self.writer.write_frame(kind, id, parts).unwrap();
        let expected = expected.ok_or(libc::ENOMSG)?;
        loop {
            let (frame, _) = self.receive();
            if (frame.kind, frame.id) == (expected, id) {
                return Ok(frame.payload);
            }
        }
    }

    pub fn new_handle(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id | NODE_HANDLE
    }

    /// Sends a FUSE request to home and returns the first 8 bytes of the reply's body, or 0 if it is shorter.
    /// They hold the inode ID for a lookup, and the file handle for an open.
    pub fn file(&mut self, opcode: Opcode, node: u64, parts: &[&[u8]]) -> Reply<u64> {
        let body = parts.concat();
        let header = RequestHeader {
            length: (size_of::<RequestHeader>() + body.len()) as u32,
            opcode: opcode as u32,
            unique: 2 * self.last_id + 2,
            inode: node,
            uid: self.hello.uid,
            gid: self.hello.gid,
            pid: Pid::new(self.pid),
            ..Default::default()
        };
        let is_answered = !matches!(
            opcode,
            Opcode::Forget | Opcode::BatchForget | Opcode::Interrupt | Opcode::NotifyReply
        );
        let reply = self.exchange(
            Kind::File,
            &[header.as_bytes(), &body],
            is_answered.then_some(Kind::FileReply),
        )?;
        match ReplyHeader::read_from_prefix(&reply).unwrap() {
            (ReplyHeader { error: 0, .. }, data) => {
                Ok(u64::read_from_prefix(data).map_or(0, |(first, _)| first))
            }
            (header, _) => Err(-header.error),
        }
    }

    /// Resolves an absolute path by sending home one FUSE lookup per component. Returns the inode ID of the
    /// last component.
    pub fn walk(&mut self, path: impl AsRef<Path>) -> Reply<u64> {
        path.as_ref()
            .iter()
            .skip(1)
            .try_fold(ROOT_INODE, |directory, name| {
                let inode = self.file(Opcode::Lookup, directory, &[name.as_bytes(), b"\0"])?;
                if inode == 0 { Err(libc::ENOENT) } else { Ok(inode) }
            })
    }

    /// Forwards a system call. `inputs` fill its pointer arguments in order. Returns the handle of any new descriptor.
    pub fn call(&mut self, number: u32, values: &[u64], inputs: &[&[u8]]) -> Reply<u64> {
        let arguments: [u64; 6] = std::array::from_fn(|index| values.get(index).copied().unwrap_or(0));
        let pointers = (0..)
            .zip(syscalls::row(number).unwrap().shape(&arguments))
            .filter(|(_, kind)| !matches!(kind, Arg::None | Arg::Value | Arg::Fd));
        let (mut count, mut body) = (0u32, Vec::new());
        for ((argument, kind), data) in pointers.zip(inputs) {
            wire::encode_buffer(
                &mut body,
                &Buffer {
                    argument,
                    input: kind.is_input(),
                    output: kind.is_output(),
                    length: data.len(),
                    data,
                },
            );
            count += 1;
        }
        let handle = self.new_handle();
        let header = CallHeader {
            pid: Pid::new(self.pid).into(),
            tid: Pid::new(self.pid).into(),
            number: number.into(),
            buffers: count.into(),
            arguments: arguments.map(Into::into),
            result: handle.into(),
            context: Default::default(),
        };
        result_of(&self.exchange(Kind::Call, &[header.as_bytes(), &body], Some(Kind::CallReply))?)
            .map(|_| handle)
    }

    /// Asks the deputy to perform `op` on its open file `handle`, and returns the result.
    pub fn operate(
        &mut self,
        op: HandleOp,
        handle: u64,
        argument: u64,
        offset: i64,
        data: &[u8],
    ) -> Reply<u64> {
        let header = HandleHeader {
            pid: Pid::new(self.pid).into(),
            op: (op as u32).into(),
            handle: handle.into(),
            offset: offset.into(),
            argument: argument.into(),
            size: 64.into(),
            ..Default::default()
        };
        result_of(&self.exchange(
            Kind::Handle,
            &[header.as_bytes(), data],
            op.is_answered().then_some(Kind::HandleReply),
        )?)
    }
}

pub fn answer_start(mut call: Execution, result: Result<(), SpawnError>) {
    call.answer::<_, String>().unwrap().send(&result).unwrap();
}

fn result_of(reply: &[u8]) -> Reply<u64> {
    let (result, _) = i64::read_from_prefix(reply).unwrap();
    u64::try_from(result).map_err(|_| -result as i32)
}
