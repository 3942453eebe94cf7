//! Simulates a home and a node on one machine, with two network namespaces and a veth pair.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

use crate::process::Backoff;
use crate::sys::{ChildSetup, prepare};

/// The node's address on the veth link.
pub(crate) const NODE_ADDRESS: &str = "10.77.0.2";

/// Home's addresses on the veth link.
pub(crate) const HOME_ADDRESSES: [&str; 2] = ["10.77.0.1", "10.77.0.3"];

/// Two network namespaces joined by a `veth` pair, with no external connectivity.
pub(crate) struct Network {
    pub home: Vec<(i32, Arc<OwnedFd>)>,
    pub node: Vec<(i32, Arc<OwnedFd>)>,
    /// Two idle processes that keep home's and the node's network namespaces alive. They live until this
    /// `Network` is dropped.
    _holders: [Holder; 2],
}

struct Holder {
    child: Child,
    input: Option<ChildStdin>,
}

impl Holder {
    /// Starts an idle `cat` process in a new network namespace.
    fn new() -> Self {
        let surroundings = ChildSetup {
            unshare: libc::CLONE_NEWNET,
            ..ChildSetup::default()
        };
        let mut command = Command::new("cat");
        command
            .env("PATH", afield_runner::PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        prepare(&mut command, &surroundings);
        let mut child = command
            .spawn()
            .expect("namespaces can be made (see afield doctor)");
        let input = child.stdin.take();
        Self { child, input }
    }

    fn namespace(&self) -> Arc<OwnedFd> {
        let path = format!("/proc/{}/ns/net", self.child.id());
        Arc::new(File::open(path).expect("a holder's namespaces are ours").into())
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.wait();
    }
}

impl Network {
    pub fn new() -> Self {
        let (home_holder, node_holder) = (Holder::new(), Holder::new());
        let join = |holder: &Holder| vec![(libc::CLONE_NEWNET, holder.namespace())];
        let (home, node) = (join(&home_holder), join(&node_holder));
        let peer = node_holder.child.id();
        let [first, second] = HOME_ADDRESSES;
        configure(
            &home,
            &format!(
                "link set lo up\nlink add cable type veth peer name cable netns {peer}\n\
                 address add {first}/29 dev cable\naddress add {second}/29 dev cable\nlink set cable up\n"
            ),
        );
        configure(
            &node,
            &format!("link set lo up\naddress add {NODE_ADDRESS}/29 dev cable\nlink set cable up\n"),
        );
        Self {
            home,
            node,
            _holders: [home_holder, node_holder],
        }
    }

    /// Sets the node's veth device up or down. While it is down, packets are silently lost in both
    /// directions.
    pub fn set_network_up(&self, carries: bool) {
        let state = if carries { "up" } else { "down" };
        configure(&self.node, &format!("link set cable {state}\n"));
        if carries {
            // Flush failed neighbour entries, which would keep the node unreachable for a while.
            configure(&self.home, "neigh flush dev cable\n");
        }
    }
}

fn configure(namespaces: &[(i32, Arc<OwnedFd>)], batch: &str) {
    let mut command = Command::new(afield_runner::find("ip").expect("looked for before"));
    command.args(["-batch", "-"]).stdin(Stdio::piped());
    prepare(
        &mut command,
        &ChildSetup {
            namespaces: namespaces.to_vec(),
            ..ChildSetup::default()
        },
    );
    let mut child = command.spawn().expect("ip runs");
    child
        .stdin
        .take()
        .unwrap()
        .write_all(batch.as_bytes())
        .expect("ip reads its input");
    assert!(
        child.wait().expect("the child is ours").success(),
        "ip could not do:\n{batch}"
    );
}

/// Waits until the network namespace of `pid` has a listener on `port`.
pub(crate) fn is_listening(pid: i32, port: u16, bound: Duration) -> bool {
    let deadline = Instant::now() + bound;
    let wanted = format!(":{port:04X}");
    let mut pace = Backoff::new();
    while Instant::now() < deadline {
        let sockets = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/{pid}/net/{name}")));
        let found = sockets
            .iter()
            .flatten()
            .flat_map(|table| table.lines())
            .any(|line| {
                let mut fields = line.split_whitespace();
                // 0A is the listening state.
                fields.nth(1).is_some_and(|local| local.ends_with(&wanted)) && fields.nth(1) == Some("0A")
            });
        if found {
            return true;
        }
        pace.pause();
    }
    false
}

/// Returns a free port on a loopback address unique to this test, so that no other test can take it first.
pub fn free_address() -> String {
    static COUNT: AtomicU8 = AtomicU8::new(0);
    let [.., high, low] = std::process::id().to_be_bytes();
    let address = Ipv4Addr::new(
        127,
        1 + high % 250,
        low,
        1 + COUNT.fetch_add(1, Ordering::Relaxed) % 250,
    );
    // Another thread's child may hold the socket until it calls `execve`. With `SO_REUSEADDR` and without
    // `listen`, that does not prevent a node from binding the port.
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    );
    let socket = socket.expect("a descriptor is available");
    sockopt::set_socket_reuseaddr(&socket, true).expect("it is a socket");
    bind(&socket, &SocketAddrV4::new(address, 0)).expect("all of 127.0.0.0/8 is this machine");
    let free = TcpListener::from(socket);
    free.local_addr().expect("it is bound").to_string()
}
