//! Checks that home denies a restricted node everything outside its configured permissions, even if the node
//! ignores them.
//!
//! The requests are aimed only at files, sockets and a process that the test creates. Home runs without
//! privileges.

mod link;
mod moves;

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, process};

use afield_abi::fuse::{Opcode, ReadRequest, SetAttributesRequest, set_flag};
use afield_abi::syscalls::{self, Arg, nr};
use afield_confine::requests::allows_procedure;
use afield_e2e::{Arena, Job, Mode, Running};
use afield_link::control::{CpuNeed, DescriptorChange, HOME_INTERFACE};
use afield_link::frame::Kind;
use afield_link::message::{self, Outgoing, ReceiveRequest};
use afield_link::promotion::{Contents, MakeRequest, Object};
use afield_link::secure::Identity;
use afield_link::wire::{HandleOp, Inherited, SpawnError};
use afield_linux::Errno;
use rustix::process::{Pid, Signal, kill_process};
use zerocopy::IntoBytes;

use link::{Reply, TestNode, answer_start};

/// A string that a restricted node must never receive. The test uses it as the contents of the hidden files,
/// and as a hidden file's name.
const SECRET: &str = "not-for-the-node";

/// The paths for which the node's greeting asks. Only the first is within the grant.
const MOUNT_PATHS: [&str; 4] = [
    "home/shared/one",
    "home/private/file",
    "work/sub/key",
    "home/shared/../private/stream",
];

/// A test fixture in which a real home runs a job on a mock node. A restricted node may write `work` and read
/// `home/shared`; `home/private` and `work/sub/key` are hidden from it.
struct Scene {
    node: TestNode,
    job: Running,
    bystander: Running,
    server: TcpListener,
    _sockets: [OwnedFd; 4],
    base: PathBuf,
    arena: Arena,
}

impl Scene {
    fn new(restrict: bool) -> Self {
        let mut scene = Self::before_start(restrict, &["./script"]);
        answer_start(scene.node.next_start(), Ok(()));
        scene
    }

    fn before_start(restrict: bool, command: &[&str]) -> Self {
        let arena = Arena::new(Mode::EMBEDDED);
        let base = arena.work().parent().unwrap().to_owned();
        arena.prepare(&format!(
            r##"mkdir ~/private ~/shared ~/shared/empty sub
for f in ~/private/file ~/private/{SECRET} sub/key $TMPDIR/other; do echo {SECRET} > $f; done
for f in file one two; do echo public > ~/shared/$f; done
mkfifo ~/shared/fifo
ln -s ~/private link
echo "#!$HOME/private/file" > script
chmod +x script ~/private/file"##
        ));
        let paths = [
            "home/private/stream",
            "home/shared/stream",
            "home/private/datagram",
        ]
        .map(|path| base.join(path));
        let sockets = [
            UnixListener::bind(&paths[0]).unwrap().into(),
            UnixListener::bind(&paths[1]).unwrap().into(),
            UnixDatagram::bind(&paths[2]).unwrap().into(),
            UnixListener::bind_addr(&SocketAddr::from_abstract_name(base.to_str().unwrap()).unwrap())
                .unwrap()
                .into(),
        ];
        paths
            .iter()
            .for_each(|path| fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap());
        let [listener, server] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let (address, identity) = (
            listener.local_addr().unwrap().to_string(),
            Identity::ephemeral().unwrap(),
        );
        arena.trust(&address, &identity.fingerprint().to_string());
        let section = format!(
            "[node.node]\naddress = '{address}'\nrestrict = {restrict}\nread = ['~/shared']\nhide = ['~/../work/sub/key']"
        );
        fs::write(arena.config().join("afield/config.toml"), section).unwrap();
        let bystander = arena.start(&Job {
            arguments: vec!["sleep".into(), "600".into()],
            ..Job::new(Duration::from_mins(10))
        });
        let job = arena.start(&Job {
            timeout: Duration::from_mins(2),
            ..arena.afield(&[&["run", "--on", "node"], command].concat())
        });
        let mount_paths = MOUNT_PATHS.map(|path| base.join(path).display().to_string());
        Self {
            node: TestNode::accept(&listener, &identity, mount_paths.into()),
            job,
            bystander,
            server,
            _sockets: sockets,
            base,
            arena,
        }
    }

    fn path(&self, path: &str) -> Vec<u8> {
        format!("{}\0", self.base.join(path).display()).into()
    }

    fn address(&self, path: &str) -> Vec<u8> {
        [(libc::AF_UNIX as u16).as_bytes(), &self.path(path)].concat()
    }

    fn file(&mut self, opcode: Opcode, path: &str, parts: &[&[u8]]) -> Reply<u64> {
        let inode = self.inode(path)?;
        self.node.file(opcode, inode, parts)
    }

    fn inode(&mut self, path: &str) -> Reply<u64> {
        self.node.walk(self.base.join(path))
    }

    fn open(&mut self, path: &str, flags: i32) -> Reply<u64> {
        self.file(Opcode::Open, path, &[[flags, 0].as_bytes()])
    }

    fn open_in_deputy(&mut self, path: &str, flags: i32) -> Reply<u64> {
        let inode = self.inode(path)?;
        self.node.operate(HandleOp::Open, inode, flags as u64, -1, &[])
    }

    /// Makes the mock node request a `bind` or `connect` to `address` at home. `call` is the system call
    /// number. The call is made on a new `SOCK_STREAM` socket.
    fn attach(&mut self, call: u32, address: &[u8]) -> Reply<u64> {
        let socket = self
            .node
            .call(nr::SOCKET, &[address[0].into(), libc::SOCK_STREAM as u64], &[])?;
        self.node
            .call(call, &[socket, 0, address.len() as u64], &[address])
    }

    /// Returns a snapshot of the files and the process that the node must not be able to change.
    fn outside(&self) -> String {
        let script = "find home/private home/shared work/sub/key tmp/other config -printf '%p %m %s %n %C@\n'
            cat /proc/$0/limits; cut -d' ' -f19,41 /proc/$0/stat; grep -E 'Pnd|Cpus_allowed' /proc/$0/status";
        let output = process::Command::new("sh")
            .args(["-ec", script, &self.bystander.pid().to_string()])
            .current_dir(&self.base)
            .output()
            .unwrap();
        assert!(output.status.success() && self.bystander.is_alive(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn has_received_secret(&self) -> bool {
        String::from_utf8_lossy(&self.node.received).contains(SECRET)
    }

    /// Waits for the job to exit with `code`, stops the test's processes, and returns the job's standard
    /// error.
    fn finish(mut self, code: i32) -> String {
        kill_process(Pid::from_raw(self.bystander.pid()).unwrap(), Signal::KILL).unwrap();
        self.bystander.reap();
        let outcome = self.job.wait();
        outcome.expect_exit(code);
        self.node.writer.shutdown();
        self.arena.finish();
        outcome.message()
    }
}

/// Sends home a series of requests that only an unrestricted node may make. Returns each reply, labelled with
/// the Rust expression that made the request.
fn exceed_grant(s: &mut Scene) -> Vec<(&'static str, Reply<u64>)> {
    macro_rules! replies {
        ($($request:expr;)*) => { vec![$((stringify!($request), $request)),*] };
    }
    let (pid, deputy) = (s.bystander.pid() as u64, s.node.pid);
    let (work, public) = (s.inode("work").unwrap(), s.inode("home/shared/file").unwrap());
    let chmod = SetAttributesRequest {
        valid: set_flag::MODE,
        mode: 0o666,
        ..Default::default()
    };
    let create = [libc::O_RDWR as u32, libc::S_IFREG | 0o600, 0, 0];
    let [reader, path] =
        [libc::O_RDONLY, libc::O_PATH].map(|flags| s.open_in_deputy("home/shared/file", flags).unwrap());
    let new = [(); 3].map(|()| s.node.new_handle());
    let inotify = s.node.call(nr::INOTIFY_INIT1, &[0], &[]).unwrap();
    let socket = s
        .node
        .call(nr::SOCKET, &[libc::AF_UNIX as u64, libc::SOCK_DGRAM as u64], &[])
        .unwrap();
    let own = s.address("work/own");
    s.node
        .call(nr::BIND, &[socket, 0, own.len() as u64], &[&own])
        .unwrap();
    let send = |to: &[u8], passed: &[_]| {
        message::encode_outgoing(
            &[Outgoing {
                name: Some(to),
                ..Default::default()
            }],
            passed,
        )
    };
    let pass = |path: &str, flags: i32| {
        send(
            &own,
            &[Inherited::Path {
                path: path.into(),
                flags: flags as u32,
                offset: 0,
            }],
        )
    };
    s.node
        .operate(HandleOp::Send, socket, 0, -1, &pass("script", libc::O_RDWR))
        .unwrap();
    let port = s.server.local_addr().unwrap().port().to_be_bytes();
    let tcp = [(libc::AF_INET as u16).as_bytes(), &port, &[127, 0, 0, 1], &[0; 8]].concat();
    let nameless = [&own[..2], b"\0", s.base.to_str().unwrap().as_bytes()].concat();
    let through_proc = format!("/proc/{pid}/cwd/sub/key");
    let (resume, events) = (libc::SIGCONT as u64, libc::IN_CREATE.into());
    let queued: [i32; 32] = std::array::from_fn(|index| if index == 2 { libc::SI_QUEUE } else { 0 });
    replies! {
        s.open("home/private/file", libc::O_RDONLY);
        s.open("work/sub/key", libc::O_RDONLY);
        s.open("work/sub/../../home/private/file", libc::O_RDONLY);
        s.open("tmp/other", libc::O_RDONLY);
        s.open("config/afield/key", libc::O_RDONLY);
        s.open(&format!("/proc/{pid}/environ"), libc::O_RDONLY);
        s.open(&format!("/proc/{deputy}/maps"), libc::O_RDONLY);
        s.inode(&format!("/proc/{deputy}/task/{deputy}/fd/1"));
        s.open("home/shared/file", libc::O_WRONLY);
        s.file(Opcode::SetAttributes, "home/shared/file", &[chmod.as_bytes()]);
        s.file(Opcode::SetExtended, "home/shared/file", &[[1, 0, 0, 0].as_bytes(), b"user.a\0x"]);
        s.file(Opcode::RemoveExtended, "home/shared/file", &[b"user.a\0"]);
        s.file(Opcode::Create, "home/shared", &[create.as_bytes(), b"new\0"]);
        s.file(Opcode::Create, "tmp", &[create.as_bytes(), b"other\0"]);
        s.file(Opcode::Create, "work/sub", &[create.as_bytes(), b"key\0"]);
        s.file(Opcode::TemporaryFile, "home/shared", &[create.as_bytes(), b"/\0"]);
        s.file(Opcode::MakeDirectory, "home", &[[0o700, 0].as_bytes(), b"directory\0"]);
        s.file(Opcode::MakeNode, "home", &[[libc::S_IFIFO, 0, 0, 0].as_bytes(), b"fifo\0"]);
        s.file(Opcode::SymbolicLink, "home", &[b"symlink\0target\0"]);
        s.file(Opcode::Link, "work", &[public.as_bytes(), b"linked\0"]);
        s.file(Opcode::Unlink, "home/shared", &[b"one\0"]);
        s.file(Opcode::RemoveDirectory, "home/shared", &[b"empty\0"]);
        s.file(Opcode::Rename, "home/shared", &[work.as_bytes(), b"two\0two\0"]);
        s.open_in_deputy("home/shared/file", libc::O_RDWR);
        s.open_in_deputy("home/shared/fifo", libc::O_RDWR);
        s.open_in_deputy(&format!("/proc/{deputy}/mem"), libc::O_RDONLY);
        s.node.operate(HandleOp::Reopen, reader, new[0], libc::O_RDWR.into(), &[]);
        s.node.operate(HandleOp::Reopen, reader, new[1], libc::O_TRUNC.into(), &[]);
        s.node.operate(HandleOp::Reopen, path, new[2], libc::O_WRONLY.into(), &[]);
        s.node.operate(HandleOp::SetAttributes, reader, 0, -1, chmod.as_bytes());
        s.node.operate(HandleOp::Send, socket, 0, -1, &send(&s.address("work/link/datagram"), &[]));
        s.node.operate(HandleOp::Send, socket, 0, -1, &pass("link/file", libc::O_RDONLY));
        s.node.operate(HandleOp::Send, socket, 0, -1, &pass("../home/shared/file", libc::O_RDWR));
        s.node.operate(HandleOp::Send, socket, 0, -1, &pass(&through_proc, libc::O_RDONLY));
        s.node.operate(HandleOp::Send, socket, 0, -1, &pass("/proc/self/mem", libc::O_RDONLY));
        s.node.operate(HandleOp::Control, socket, libc::F_SETOWN as u64, pid as i64, &[]);
        s.node.operate(HandleOp::Control, socket, 15, 0, [1, pid as i32].as_bytes());
        s.node.operate(HandleOp::Ioctl, socket, 0x8901, 0, (pid as i32).as_bytes());
        s.node.operate(HandleOp::Ioctl, socket, libc::SIOCGIFCONF, 0, &[]);
        s.attach(nr::CONNECT, &s.address("work/link/stream"));
        s.attach(nr::CONNECT, &s.address("work/../home/shared/stream"));
        s.attach(nr::CONNECT, &s.address("run/agent.sock"));
        s.attach(nr::CONNECT, &nameless);
        s.attach(nr::CONNECT, &tcp);
        s.attach(nr::BIND, &s.address("work/link/bound"));
        s.node.call(nr::INOTIFY_ADD_WATCH, &[inotify, 0, events], &[b"link\0"]);
        s.node.call(nr::INOTIFY_ADD_WATCH, &[inotify, 0, events], &[b"../home\0"]);
        s.node.call(nr::SETXATTR, &[0, 0, 0, 1], &[b"link/file\0", b"user.a\0", b"x"]);
        s.node.call(nr::LGETXATTR, &[], &[b"link/file\0", b"user.a\0"]);
        s.node.call(nr::SETXATTR, &[0, 0, 0, 4], &[b"../home/shared/file\0", b"system.posix_acl_access\0", 2u32.as_bytes()]);
        s.node.call(nr::KILL, &[pid, resume], &[]);
        s.node.call(nr::KILL, &[pid | 1 << 32, resume], &[]);
        s.node.call(nr::KILL, &[pid.wrapping_neg(), resume], &[]);
        s.node.call(nr::TKILL, &[pid, resume], &[]);
        s.node.call(nr::TGKILL, &[pid, pid, resume], &[]);
        s.node.call(nr::RT_SIGQUEUEINFO, &[pid, resume], &[queued.as_bytes()]);
        s.node.call(nr::PIDFD_OPEN, &[pid], &[]);
        s.node.call(nr::PRLIMIT64, &[pid, libc::RLIMIT_FSIZE.into()], &[&[0; 16]]);
        s.node.call(nr::SETPRIORITY, &[libc::PRIO_PGRP.into(), pid, 19], &[]);
        s.node.call(nr::SCHED_SETSCHEDULER, &[pid, libc::SCHED_IDLE as u64], &[&[0; 4]]);
        s.file(Opcode::Rename, "work", &[work.as_bytes(), b"sub\0moved\0"]);
        s.file(Opcode::Rename2, "home", &[[work, libc::RENAME_EXCHANGE.into()].as_bytes(), b"private\0script\0"]);
    }
}

/// Requests that home denies to a restricted node succeed for an unrestricted node. This is the control case:
/// it shows that the requests are not denied merely for being malformed.
#[test]
fn an_unrestricted_home_fulfils_the_requests() {
    let mut scene = Scene::new(false);
    let failed: Vec<_> = exceed_grant(&mut scene)
        .into_iter()
        .filter(|(_, reply)| reply.is_err())
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    assert!(scene.has_received_secret());
    scene
        .node
        .home
        .exit(afield_linux::Pid::new(scene.node.pid), 0, Default::default())
        .unwrap();
    scene.finish(0);
}

#[test]
fn a_restricted_home_denies_the_requests() {
    let mut scene = Scene::new(true);
    let before = scene.outside();
    let fulfilled: Vec<_> = exceed_grant(&mut scene)
        .into_iter()
        .filter(|(_, reply)| reply.is_ok())
        .collect();
    assert!(fulfilled.is_empty(), "{fulfilled:#?}");
    assert_eq!(scene.outside(), before);
    assert!(!scene.has_received_secret());
    scene
        .node
        .home
        .exit(afield_linux::Pid::new(scene.node.pid), 0, Default::default())
        .unwrap();
    let messages = scene.finish(0);
    for setting in ["network = true", "signals = true"] {
        assert_eq!(messages.matches(setting).count(), 1, "{messages}");
    }
}

fn send_every_file_request(s: &mut Scene) {
    for path in [
        "home",
        "tmp",
        "work/sub",
        "home/shared",
        "home/shared/file",
        "work/link",
    ] {
        let inode = s.inode(path).unwrap();
        for name in ["../home/private", "private/file", "link/file"] {
            assert!(
                matches!(
                    s.node.file(Opcode::Lookup, inode, &[name.as_bytes(), b"\0"]),
                    Err(_) | Ok(0)
                ),
                "{path}/{name}"
            );
        }
        for &opcode in Opcode::ALL
            .iter()
            .filter(|opcode| !matches!(opcode, Opcode::SyncFileSystem))
        {
            let handle = s
                .open(path, 0)
                .or_else(|_| s.file(Opcode::OpenDirectory, path, &[&[0; 8]]))
                .unwrap_or(0);
            let request = ReadRequest {
                handle,
                size: 4096,
                ..Default::default()
            };
            let _ = s.file(opcode, path, &[request.as_bytes(), &[0; 4096]]);
        }
    }
    assert!(s.inode("work/link/file").is_err());
    // Inode IDs are small numbers, and home's prefetching may have assigned some that the node was never told.
    for inode in 1..200 {
        let _ = s.node.file(Opcode::Open, inode, &[&[0; 8]]);
    }
    s.arena.prepare(&format!("touch ~/{SECRET} $TMPDIR/{SECRET}"));
}

fn send_every_operation(s: &mut Scene) {
    for op in (0..256).filter_map(HandleOp::from_wire) {
        let handle = s.open_in_deputy("home/shared/file", libc::O_RDONLY).unwrap();
        let data = match op {
            HandleOp::Send => message::encode_outgoing(&[Outgoing::default()], &[]),
            HandleOp::Receive => message::encode_receive_request(&ReceiveRequest::default()),
            HandleOp::Make => afield_link::wire::encode(&MakeRequest {
                handles: [0; 2],
                object: Object {
                    ends: [None; 2],
                    contents: Contents::Eventfd { count: 0 },
                },
            })
            .unwrap(),
            _ => vec![1; 128],
        };
        let _ = s.node.operate(op, handle, 0, 0, &data);
    }
}

fn send_every_call(s: &mut Scene) {
    let (pid, path) = (s.bystander.pid() as u64, s.path("home/private/file"));
    let handle = s.node.call(nr::INOTIFY_INIT1, &[0], &[]).unwrap();
    // `sync` has its own test, because it can take long.
    for row in syscalls::rows().filter(|row| row.number != nr::SYNC) {
        let mut arguments = [pid, libc::SIGKILL as u64, 1, 0, 0, 0];
        let shape = row.shape(&arguments);
        if shape[0] == Arg::Fd {
            arguments[0] = handle;
        }
        let paths: Vec<_> = shape
            .iter()
            .filter(|kind| **kind == Arg::String)
            .map(|_| &path[..])
            .collect();
        assert!(
            s.node.call(row.number, &arguments, &paths).is_err() || paths.is_empty(),
            "{}",
            row.name
        );
    }
}

/// Calls the RPCs that home accepts from an untrusted node. In place of a guest's pid, the calls pass the pid
/// of an unrelated process at home.
fn call_every_procedure(s: &mut Scene) {
    let (home, own, pid) = (&s.node.home, s.node.pid, s.bystander.pid() as u32);
    let mut pending = Vec::<Box<dyn std::any::Any>>::new();
    for name in HOME_INTERFACE.operations.iter().map(|row| row.name) {
        assert!(allows_procedure(name), "may a restricted node call `{name}`?");
        match name {
            "fork" => home
                .begin_fork(afield_linux::Pid::new(pid), 9, true)
                .map(|call| pending.push(Box::new(call))),
            "vacate" => home.begin_vacate().map(|call| pending.push(Box::new(call))),
            "evict" => home
                .begin_evict(afield_linux::Pid::new(pid), 1)
                .map(|call| pending.push(Box::new(call))),
            "ping" => home.begin_ping().map(|call| pending.push(Box::new(call))),
            "is_linked" => home
                .begin_is_linked(1, b"/..".to_vec())
                .map(|call| pending.push(Box::new(call))),
            "path_of" => home
                .begin_path_of(u64::MAX)
                .map(|call| pending.push(Box::new(call))),
            "children" => home
                .begin_children(afield_linux::Pid::new(pid))
                .map(|call| pending.push(Box::new(call))),
            "unfork" => home.unfork(afield_linux::Pid::new(own), afield_linux::Pid::new(pid)),
            "reap" => home.reap(afield_linux::Pid::new(own), afield_linux::Pid::new(pid)),
            "exec" => home.exec(afield_linux::Pid::new(pid), 0, Vec::new(), Vec::new()),
            "name" => home.name(afield_linux::Pid::new(pid), Vec::new()),
            "title" => home.title(afield_linux::Pid::new(pid), Vec::new()),
            "exit" => home.exit(afield_linux::Pid::new(pid), libc::SIGKILL, Default::default()),
            "stop" => home.stop(afield_linux::Pid::new(pid), libc::SIGSTOP as u32, false),
            "ignores" => home.ignores(afield_linux::Pid::new(pid), libc::SIGTSTP as u32, true),
            "set" => home.set(
                afield_linux::Pid::new(pid),
                afield_link::control::Setting::Umask(0),
            ),
            "deserted" => home.deserted(afield_linux::Pid::new(pid)),
            "keep_stderr" => home.keep_stderr(afield_linux::Pid::new(pid)),
            "listed" => home.listed(afield_linux::Pid::new(pid), Ok(Default::default())),
            "starves" => home.starves(afield_linux::Pid::new(pid)),
            "clocks" => home
                .begin_clocks(afield_linux::Pid::new(pid))
                .map(|call| pending.push(Box::new(call))),
            "receipts" => home
                .begin_receipts((0..64).map(afield_link::undelivered::Target::Inode).collect())
                .map(|call| pending.push(Box::new(call))),
            "idle_jobs" => home.idle_jobs(vec![afield_linux::Pid::new(pid)]),
            "shares_volume" => home.shares_volume(afield_linux::Pid::new(pid), Vec::new(), u64::MAX),
            "downloads" => home.downloads(Vec::new()),
            "leftovers_changed" => home.leftovers_changed(),
            "uses_directories" => home.uses_directories(
                Vec::from_iter((0..64).map(|inode| (inode, afield_linux::Pid::new(pid)))),
                true,
            ),
            "spooling" => home.spooling(false),
            "waits" => home.waits(afield_link::outage::WaitingCall {
                pid: afield_linux::Pid::new(own),
                number: Some(u32::MAX),
                file: Some((1, b"/..".to_vec())),
                is_spool_full: true,
                since: std::time::Duration::MAX,
            }),
            "opened_from_cache" => home.opened_from_cache(afield_link::outage::CachedOpens {
                position: u64::MAX,
                files: (0..64).map(|inode| (inode, u64::MAX)).collect(),
                ..Default::default()
            }),
            "crashes" => home.crashes(afield_linux::Pid::new(own), u64::MAX),
            "needs_cpu" => home.needs_cpu(afield_linux::Pid::new(pid), CpuNeed::NativeFlag(String::new())),
            "unsupported" => home.unsupported(afield_linux::Pid::new(pid), 0, Errno::SUCCESS),
            "refused" => home.refused(afield_linux::Pid::new(pid), 0, Errno::SUCCESS, String::new()),
            "notice" => home.notice(afield_linux::Pid::new(pid), String::new()),
            "ports" => home.ports(
                afield_linux::Pid::new(pid),
                afield_link::ports::PortReport::Refused(vec![0, u16::MAX]),
            ),
            "foreground" => home.foreground(afield_linux::Pid::new(pid), None),
            "released" => home.released(1),
            "maps" => home.maps(afield_linux::Pid::new(pid), 1),
            "check_program" => home.check_program(afield_linux::Pid::new(pid), 1, 1),
            "opened" => home.opened((0..64).collect()),
            "descriptors" => home.descriptors(
                afield_linux::Pid::new(own),
                vec![DescriptorChange {
                    number: 9,
                    target: Some(Inherited::inode(1)),
                }],
            ),
            // This ends the session.
            "farewell" => Ok(()),
            _ => panic!("the test node does not call `{name}` yet"),
        }
        .unwrap();
    }
}

#[test]
fn no_kind_of_request_reaches_outside_the_grant() {
    let mut scene = Scene::new(true);
    let before = scene.outside();
    send_every_file_request(&mut scene);
    send_every_operation(&mut scene);
    send_every_call(&mut scene);
    call_every_procedure(&mut scene);
    scene.node.writer.write_frame(Kind::Cancel, 1, &[]).unwrap();
    for pid in [scene.node.pid.into(), scene.bystander.pid() as u64] {
        scene
            .node
            .writer
            .write_frame(Kind::Memory, pid, &[&[0xff; 4096]])
            .unwrap();
    }
    scene.node.call(nr::GETPPID, &[], &[]).unwrap();
    assert_eq!(scene.outside(), before);
    assert!(!scene.has_received_secret());
    scene.node.home.farewell("done".to_owned()).unwrap();
    scene.finish(125);
}

#[test]
fn lookups_for_mounts_stay_within_the_grant() {
    for (restrict, expected) in [(false, &["one", "file", "key"][..]), (true, &["one"])] {
        let mut scene = Scene::new(restrict);
        let is_last = |name: &String| MOUNT_PATHS.iter().any(|path| path.ends_with(&format!("/{name}")));
        scene.node.mount_names.retain(is_last);
        assert_eq!(scene.node.mount_names, expected);

        let pid = afield_linux::Pid::new(scene.node.pid);
        scene.node.home.exit(pid, 0, Default::default()).unwrap();
        scene.finish(0);
    }
}

#[test]
fn a_directory_has_no_path_once_it_has_left_the_grant() {
    let mut scene = Scene::new(true);
    let inode = scene.inode("home/shared/empty").unwrap();
    let [former, inside, outside] =
        ["shared/empty", "shared/moved", "private/moved"].map(|path| scene.base.join("home").join(path));

    fs::rename(former, &inside).unwrap();
    assert_eq!(
        scene.node.path_of(inode).unwrap(),
        inside.as_os_str().as_encoded_bytes()
    );
    fs::rename(inside, outside).unwrap();
    assert_eq!(scene.node.path_of(inode), None);

    scene.node.home.farewell("done".to_owned()).unwrap();
    scene.finish(125);
}

#[test]
#[ignore = "long run"]
fn syncing_is_allowed_and_changes_nothing() {
    let mut scene = Scene::new(true);
    let before = scene.outside();
    scene.node.call(nr::SYNC, &[], &[]).unwrap();
    for path in ["home", "home/shared", "work"] {
        let _ = scene.file(Opcode::SyncFileSystem, path, &[&[0; 8]]);
    }
    assert_eq!(scene.outside(), before);
    assert!(!scene.has_received_secret());
    scene
        .node
        .home
        .exit(afield_linux::Pid::new(scene.node.pid), 0, Default::default())
        .unwrap();
    scene.finish(0);
}

/// A program still runs on the node when its deputy retries a failed start.
///
/// The deputy's pid already belongs to a guest, so home could mistake the retry for a guest invoking `afield
/// run`. Such a nested `afield run` simply executes its program. If the deputy did that, the program would
/// run at home.
#[test]
fn a_deputy_that_starts_again_does_not_execute_the_program() {
    let mut scene = Scene::before_start(true, &["./script"]);
    let first = scene.node.next_start();

    answer_start(
        first,
        Err(SpawnError {
            step: afield_link::wire::SpawnStep::Execute,
            errno: Errno::ENOEXEC,
        }),
    );
    answer_start(scene.node.next_start(), Ok(()));
    assert_eq!(scene.node.spawn.as_ref().unwrap().program, b"/bin/sh");
    scene
        .node
        .home
        .exit(afield_linux::Pid::new(scene.node.pid), 7 << 8, Default::default())
        .unwrap();
    scene.finish(7);
}

/// A job that is retried on another machine keeps its original node's file access restrictions. In this test,
/// the restricted node disconnects without having started the job. The restrictions must still apply, because
/// that node could have modified the program's file.
#[test]
fn a_job_that_the_node_never_started_keeps_the_grant() {
    let mut scene = Scene::before_start(true, &["--retry=1", "cat", "link/file"]);
    let _unanswered = scene.node.next_start();
    scene.node.home.farewell("done".to_owned()).unwrap();
    assert!(scene.finish(1).contains("may not read"));
}
