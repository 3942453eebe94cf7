//! A home and its nodes, simulated on one host. This needs root.
//!
//! Each machine has a network namespace, a set of CPUs and a cgroup. Each node has its own link to home. No
//! namespace is connected to the host's network, so nothing that runs in one can reach a real machine.

mod accounts;
mod cgroup;
mod jobs;
mod sys;
mod wire;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use rustix::thread::{CpuSet, move_into_link_name_space, sched_getaffinity};

use crate::cluster::Cluster;
use crate::{Failure, LinkProfile, own_program};
pub use accounts::{Accounts, User};
use cgroup::Cgroup;
pub use jobs::{Jobs, open_terminal, record_on_terminal, run, run_on_terminal, wait_until};
pub use wire::Conditions;
use wire::Wire;

/// The simulated home's IP address, from the range reserved for benchmarks. Node N has this address plus N.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// Fraction of a host CPU that is divided among the simulated nodes sharing that CPU. The rest is left for
/// the host's own work.
const SHARED_CPU: f64 = 0.96;

/// The processing capacity of a simulated machine.
#[derive(Debug, Clone)]
pub struct Capacity {
    /// The host's CPUs on which the machine runs.
    pub cpus: Vec<usize>,
    /// The simulated machine's cgroup quota, in CPUs. `None` lets the machine use all of `cpus` fully.
    pub quota: Option<f64>,
}

impl Capacity {
    /// Returns the limits for a simulated machine that may run on any available host CPU, with a cgroup quota
    /// of `quota` CPUs.
    pub fn anywhere(quota: f64) -> io::Result<Self> {
        let allowed = sched_getaffinity(None)?;
        Ok(Self {
            cpus: (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).collect(),
            quota: Some(quota),
        })
    }

    /// Assigns one host CPU to the simulated home and to each of `nodes` nodes, and returns their limits,
    /// home first. If the host has too few CPUs, home still gets a dedicated one, and the nodes share the
    /// rest with equal quotas.
    pub fn pinned(nodes: usize) -> io::Result<Vec<Self>> {
        let cpus = Self::anywhere(1.0)?.cpus;
        let Some((&home, others @ [_, ..])) = cpus.split_first() else {
            return Err(io::Error::other("this benchmark needs at least two CPUs"));
        };
        let sharers = nodes.div_ceil(others.len());
        let quota = (sharers > 1).then_some(SHARED_CPU / sharers as f64);
        let mut all = vec![Self {
            cpus: vec![home],
            quota: None,
        }];
        all.extend(others.iter().cycle().take(nodes).map(|&cpu| Self {
            cpus: vec![cpu],
            quota,
        }));
        Ok(all)
    }

    /// Returns the number of CPUs that the machine can keep busy.
    pub fn total(&self) -> f64 {
        self.quota.unwrap_or(self.cpus.len() as f64)
    }
}

/// A simulated machine. Dropping it kills its processes.
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    pub capacity: Capacity,
    network: File,
    cgroup: Cgroup,
}

impl Machine {
    fn new(name: String, number: u32, capacity: Capacity, parent: &Cgroup) -> io::Result<Self> {
        let machine = Self {
            address: Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number),
            network: in_thread(sys::unshare_network)?,
            cgroup: parent.child(&name, &capacity)?,
            name,
            capacity,
        };
        machine.ip("link set lo up").map(|()| machine)
    }

    /// Returns a command that runs `program` in this simulated machine's network namespace and cgroup, with
    /// `/dev/null` as standard input.
    pub fn command(&self, program: impl AsRef<OsStr>) -> io::Result<Command> {
        self.command_as(None, program)
    }

    /// Like [`command`](Self::command), but the program runs as `user` if there is one.
    pub fn command_as(&self, user: Option<User>, program: impl AsRef<OsStr>) -> io::Result<Command> {
        let mut command = Command::new(program);
        sys::confine(
            command.stdin(Stdio::null()),
            self.network.try_clone()?,
            self.cgroup.open_member_files()?,
            user,
        );
        Ok(command)
    }

    /// Calls `work` in this machine's network namespace.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_thread(|| {
            move_into_link_name_space(self.network.as_fd(), None)?;
            work()
        })
    }

    fn ip(&self, line: &str) -> io::Result<()> {
        self.in_network(|| run(Command::new("ip").args(line.split(' ')), None))
            .map(drop)
    }

    /// Links this machine to `peer`, by a [`Wire`] if `is_shaped` is set and otherwise by a veth pair. Each
    /// interface is named after the machine at its other end.
    fn connect(&self, peer: &Self, is_shaped: bool) -> io::Result<Option<Wire>> {
        let devices = if is_shaped {
            Some([
                self.in_network(|| sys::open_tun(&peer.name))?,
                peer.in_network(|| sys::open_tun(&self.name))?,
            ])
        } else {
            let namespace = format!("/proc/{}/fd/{}", std::process::id(), peer.network.as_raw_fd());
            self.ip(&format!(
                "link add name {} type veth peer name {} netns {namespace}",
                peer.name, self.name
            ))?;
            None
        };
        for (near, far) in [(self, peer), (peer, self)] {
            near.ip(&format!(
                "address add {} peer {} dev {}",
                near.address, far.address, far.name
            ))?;
            near.ip(&format!("link set dev {} up", far.name))?;
        }
        devices.map(Wire::new).transpose()
    }

    pub fn processes(&self) -> impl Iterator<Item = afield_linux::Pid> {
        let pids = self.cgroup.processes().into_iter();
        pids.map(|pid| afield_linux::Pid::new(pid.as_raw_pid() as u32))
    }

    /// Sends `signal` to the selected processes of this machine.
    pub fn signal(&self, signal: Signal, is_selected: impl Fn(afield_linux::Pid) -> bool) -> io::Result<()> {
        let selected = self
            .cgroup
            .processes()
            .into_iter()
            .filter(|pid| is_selected(afield_linux::Pid::from_raw(pid.as_raw_pid())));
        for pid in selected {
            match kill_process(pid, signal) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Returns the CPU time of all processes that have ever run on this machine.
    pub fn cpu_seconds(&self) -> io::Result<f64> {
        self.cgroup.cpu_seconds()
    }
}

/// Returns the CPU time of a process without its children, or `None` if it has exited.
pub fn cpu_seconds(pid: Pid) -> Option<f64> {
    let time = afield_home_sys::process::cpu_time(afield_linux::Pid::from_raw(pid.as_raw_pid()));
    time.map(|time| time.as_secs_f64())
}

fn in_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// A simulated home and its nodes, with a daemon running on each node. Everything is torn down on drop, in
/// field order.
pub struct Testbed {
    pub cluster: Cluster,
    pub home: Machine,
    pub nodes: Vec<Machine>,
    /// One machine with the capacity of all the others, for native baselines.
    pub combined: Machine,
    wires: Vec<Wire>,
    cgroup: Cgroup,
}

impl Testbed {
    /// Starts one simulated machine per entry of `capacities`; the first is home. `is_shaped` enables traffic
    /// shaping and byte counting on the links between them, which costs some CPU time.
    pub fn start(capacities: &[Capacity], is_shaped: bool) -> Result<Self, Failure> {
        Self::start_as(Accounts::default(), capacities, is_shaped)
    }

    /// Like [`start`](Self::start), but afield runs under `accounts`.
    pub fn start_as(accounts: Accounts, capacities: &[Capacity], is_shaped: bool) -> Result<Self, Failure> {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
        .map_err(io::Error::from)?;
        let explain = |error: io::Error| {
            Failure::Other(format!(
                "cannot simulate machines, which needs root, `ip`, /dev/net/tun and a writable /sys/fs/cgroup: {error}"
            ))
        };
        let cgroup = Cgroup::top().map_err(explain)?;
        let mut cpus: Vec<usize> = capacities
            .iter()
            .flat_map(|capacity| capacity.cpus.clone())
            .collect();
        cpus.sort_unstable();
        cpus.dedup();
        let quota =
            Some(capacities.iter().map(Capacity::total).sum::<f64>()).filter(|&sum| sum < cpus.len() as f64);
        let mut testbed = Self {
            home: Machine::new("home".into(), 0, capacities[0].clone(), &cgroup).map_err(explain)?,
            combined: Machine::new("combined".into(), 0, Capacity { cpus, quota }, &cgroup)?,
            cluster: Cluster::for_accounts(accounts, LinkProfile::default())?,
            nodes: Vec::new(),
            wires: Vec::new(),
            cgroup,
        };
        for (number, capacity) in (1..).zip(&capacities[1..]) {
            let node = Machine::new(format!("node{number}"), number, capacity.clone(), &testbed.cgroup)?;
            testbed
                .wires
                .extend(testbed.home.connect(&node, is_shaped).map_err(explain)?);
            testbed.cluster.add(&node.name, Some(&node))?;
            testbed.nodes.push(node);
        }
        Ok(testbed)
    }

    /// Sets the delay and the rate of all links.
    pub fn set_links(&self, line: LinkProfile) {
        let conditions = Conditions {
            lines: [line; 2],
            ..Conditions::default()
        };
        self.wires.iter().for_each(|wire| wire.set_conditions(conditions));
    }

    /// Sets the behaviour of all links. A lossy one gets packets of Ethernet's size, so that each is lost on its own.
    pub fn set_conditions(&self, conditions: Conditions) -> io::Result<()> {
        let segments = if conditions.loss > 0.0 { 1 } else { u16::MAX };
        for (node, wire) in self.nodes.iter().zip(&self.wires) {
            for (near, far) in [(&self.home, node), (node, &self.home)] {
                near.ip(&format!("link set dev {} gso_max_segs {segments}", far.name))?;
            }
            wire.set_conditions(conditions);
        }
        Ok(())
    }

    /// Adds a machine that the nodes reach at full speed, and home does not. Drop it before the testbed.
    pub fn add_server(&self) -> io::Result<Machine> {
        let number = self.nodes.len() as u32 + 1;
        let server = Machine::new("server".into(), number, self.home.capacity.clone(), &self.cgroup)?;
        for node in &self.nodes {
            node.connect(&server, false)?;
        }
        Ok(server)
    }

    /// Returns a command that runs afield at home.
    pub fn afield(&self, arguments: &[&str]) -> Result<Command, Failure> {
        let mut command = self.home.command_as(self.cluster.accounts.home, own_program()?)?;
        self.cluster.enter(command.args(arguments));
        if let Some(user) = self.cluster.accounts.home {
            command.env("PATH", user.search_path()?);
        }
        Ok(command)
    }

    /// Builds an `afield run --spread` command for `program`. The command distributes the program's
    /// subprocesses over the first `nodes` simulated nodes.
    pub fn spread(&self, nodes: usize, program: &str) -> Result<Command, Failure> {
        let names: Vec<&str> = self.nodes[..nodes]
            .iter()
            .map(|node| node.name.as_str())
            .collect();
        self.afield(&[
            "run",
            "--spread",
            "--quiet",
            "--on",
            &names.join(","),
            "--",
            program,
        ])
    }

    /// Calls `work`, and returns its result with the resources that the machines have used meanwhile.
    pub fn account<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<(T, Usage)> {
        let totals = || -> io::Result<[f64; 4]> {
            let bytes = |from: usize| {
                self.wires
                    .iter()
                    .map(|wire| wire.bytes()[from] as f64)
                    .sum::<f64>()
            };
            let nodes = self
                .nodes
                .iter()
                .map(Machine::cpu_seconds)
                .sum::<io::Result<f64>>()?;
            Ok([
                self.home.cpu_seconds()? + self.combined.cpu_seconds()?,
                nodes,
                bytes(0),
                bytes(1),
            ])
        };
        let daemons = || -> HashMap<Pid, f64> {
            let pids = self.nodes.iter().flat_map(|node| node.cgroup.processes());
            pids.filter_map(|pid| Some((pid, cpu_seconds(pid)?))).collect()
        };
        let (before, daemons_before) = (totals()?, daemons());
        let result = work()?;
        let after = totals()?;
        let growth = |(pid, seconds): (Pid, f64)| seconds - daemons_before.get(&pid).unwrap_or(&0.0);
        let usage = Usage {
            home_cpu: after[0] - before[0],
            node_cpu: after[1] - before[1],
            node_overhead: Some(daemons().into_iter().map(growth).sum()),
            bytes_to_nodes: (after[2] - before[2]) as u64,
            bytes_from_nodes: (after[3] - before[3]) as u64,
        };
        Ok((result, usage))
    }
}

/// The resources that a workload has used. Times are in seconds, and summed over all nodes.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct Usage {
    pub home_cpu: f64,
    pub node_cpu: f64,
    /// CPU seconds used on the nodes by processes that outlive the workload. These are daemons such as
    /// afield's. The time is also included in `node_cpu`.
    pub node_overhead: Option<f64>,
    pub bytes_to_nodes: u64,
    pub bytes_from_nodes: u64,
}
