//! Starts and stops a test's node daemons.

use std::ffi::OsString;
use std::fs;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::{Arena, Job, NODE_PORT, daemon_timeout, listen_address, make_folder, put};
use crate::Place;
use crate::process::Process;
use crate::run::Running;
use crate::sys::ChildSetup;

impl Arena {
    /// Starts the node daemon, if the test reaches its node over TCP.
    pub fn start_node(&mut self) {
        if self.mode.place == Place::Tcp {
            self.start_node_in(self.node_namespaces(), &self.node_address());
        }
    }

    /// Affects only nodes started afterwards.
    pub fn set_node_variable(&mut self, name: &str, value: impl Into<OsString>) {
        self.node_variables.push((name.into(), value.into()));
    }

    /// Starts the node daemon in the mount namespace of `process`.
    pub fn start_node_with_mounts_of(&mut self, process: u32) {
        let network = self.network.as_ref().expect("a mode with a network");
        let mounts = fs::File::open(format!("/proc/{process}/ns/mnt")).expect("the process lives");
        let mut namespaces = network.node.clone();
        namespaces.push((libc::CLONE_NEWNS, Arc::new(mounts.into())));
        let address = self.node_address();
        self.start_node_in(namespaces, &address);
    }

    /// Starts `count` additional node daemons, each with its own key and directories.
    pub fn start_more_nodes(&mut self, count: u16) {
        let home = self.fingerprint(self.afield(&[]));
        for number in 2..2 + count {
            let folder = self.base.join(format!("node{number}"));
            for part in ["", "config", "run", "cache"] {
                make_folder(&folder.join(part), self.accounts.node);
            }
            put(
                self.accounts.node,
                &folder.join("config/afield"),
                "authorized_homes",
                &format!("priority=normal {home}\n"),
            );
            let address = listen_address(self.mode, NODE_PORT + number);
            let with_its_own = |mut job: Job| {
                job.as_node = true;
                job.environment = vec![
                    ("XDG_CONFIG_HOME".into(), folder.join("config").into()),
                    ("XDG_CACHE_HOME".into(), folder.join("cache").into()),
                    ("XDG_DATA_HOME".into(), folder.join("data").into()),
                    ("AFIELD_RUNTIME_DIR".into(), folder.join("run").into()),
                ];
                job
            };
            let key = self.fingerprint(with_its_own(self.afield(&[])));
            let name = format!("node{number}");
            self.run(&self.afield(&["trust", "add", &name, &address, &key]))
                .expect_exit(0);
            let job = with_its_own(self.afield(&["node", "--listen", &address]));
            let node = self.start_daemon(job, self.node_namespaces());
            assert!(
                node.prints_before("listening on ", Instant::now() + daemon_timeout()),
                "{name} does not listen"
            );
            self.more_nodes.push(node);
        }
    }

    /// Pids of all node daemons.
    pub fn node_pids(&self) -> Vec<i32> {
        self.node
            .iter()
            .chain(&self.more_nodes)
            .map(Running::pid)
            .collect()
    }

    /// Starts a node daemon at `address` in home's network namespace.
    pub fn start_node_at(&mut self, address: &str) {
        self.start_node_in(self.home_namespaces(), address);
    }

    fn start_daemon(&self, mut job: Job, namespaces: Vec<(i32, Arc<OwnedFd>)>) -> Running {
        job.timeout = Duration::from_hours(1);
        let surroundings = ChildSetup {
            namespaces,
            ..self.setup(&job)
        };
        let node = Running::start(
            self.command(&job),
            &job.stdin,
            &surroundings,
            &self.watch,
            job.timeout,
        );
        // The daemon is not a job; its environment marker is enough to find it.
        self.watch.forget_session(node.pid());
        node
    }

    fn start_node_in(&mut self, namespaces: Vec<(i32, Arc<OwnedFd>)>, address: &str) {
        self.exchange_keys(address);
        let mut job = self.afield_at_node(&["node", "--listen", address]);
        job.environment.extend(
            self.masked_features
                .map(|(_, on_node)| ("AFIELD_CPU_WITHOUT".into(), on_node.into())),
        );
        job.environment.extend(self.node_variables.clone());
        let node = self.start_daemon(job, namespaces);
        if !node.prints_before("listening on ", Instant::now() + daemon_timeout()) {
            let is_alive = node.is_alive();
            let hint = self.watch.describe();
            self.watch.kill_all();
            let outcome = node.wait();
            let message = outcome.message();
            panic!(
                "afield node does not listen (alive: {is_alive}; {})\n{message}{hint}",
                outcome.ended
            );
        }
        self.node = Some(node);
    }

    /// Kills the node daemon, and starts another one in its place.
    pub fn restart_node(&mut self) {
        if let Some(pid) = self.node_pid().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
        self.stop_node();
        let relay = self.relay.take();
        self.start_node();
        self.relay = relay;
        let node = self.fingerprint(self.afield_at_node(&[]));
        self.trust(&self.node_address(), &node);
    }

    /// Stops the node daemons with `SIGTERM` and reports anything that they failed to clean up.
    pub fn stop_node(&mut self) -> Vec<String> {
        let mut report = Vec::new();
        for node in self
            .node
            .take()
            .into_iter()
            .chain(std::mem::take(&mut self.more_nodes))
        {
            report.extend(self.stop_daemon(node));
        }
        report
    }

    fn stop_daemon(&self, node: Running) -> Vec<String> {
        if let Some(pid) = Pid::from_raw(node.pid()) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let session = node.pid();
        let is_its = |process: &Process| process.is_below(session);
        let left = self.watch.until_none(daemon_timeout(), is_its);
        let mut report = Vec::new();
        if !left.is_empty() {
            report.push(format!(
                "left by a node that was asked to exit:\n{}",
                self.watch.describe()
            ));
            left.iter().for_each(Process::kill);
        }
        report.extend(node.wait().problems);
        report
    }
}
