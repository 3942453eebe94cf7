//! The per-test fixture: directories, environment, network, and afield's daemons at home and on the node.

mod neighbour;
mod nodes;
mod pause_points;
mod shells;
mod shortcuts;

use std::ffi::OsString;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use rustix::mount::{MountFlags, mount};
use rustix::process::{Pid, Signal, kill_process};

use crate::accounts::{Accounts, User};
use crate::case::Stdin;
use crate::network::{HOME_ADDRESSES, NODE_ADDRESS, Network, free_address, is_listening};
use crate::process::{Backoff, MARKER, Process, Watch, list};
use crate::run::{Outcome, Running};
use crate::sys::ChildSetup;
use crate::terminal::Terminal;
use crate::tree::Tree;
use crate::{Account, Mode, Place, isolation, panics, product};

pub(crate) use shells::with_await;

const NODE_PORT: u16 = 7700;
const RELAY_PORT: u16 = 7701;
/// Default number of seconds that home and the node wait for a broken link to reconnect.
const LINK_GRACE: &str = "2";

/// Timeout for starting or stopping an afield daemon, at home or on a node.
fn daemon_timeout() -> Duration {
    afield_runner::time_limit(Duration::from_secs(10))
}

/// A command to run in a test's fixture, the [`Arena`].
#[derive(Clone, Debug)]
pub struct Job {
    pub arguments: Vec<OsString>,
    pub environment: Vec<(OsString, OsString)>,
    pub stdin: Stdin,
    pub timeout: Duration,
    /// Whether the command runs as the node's user instead of home's.
    pub as_node: bool,
}

impl Job {
    pub fn new(timeout: Duration) -> Self {
        Self {
            arguments: Vec::new(),
            environment: Vec::new(),
            stdin: Stdin::Null,
            timeout,
            as_node: false,
        }
    }

    /// Appends to the command line.
    pub fn with_arguments(mut self, words: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        self.arguments.extend(words.into_iter().map(Into::into));
        self
    }
}

/// One test's fixture: its directories, environment, network and afield daemons. All are cleaned up on drop.
pub struct Arena {
    base: PathBuf,
    mode: Mode,
    accounts: Accounts,
    /// Whether the test provokes panics on purpose.
    expects_panics: AtomicBool,
    network: Option<Network>,
    /// Where the first node listens.
    listen_address: String,
    node: Option<Running>,
    /// Additional node daemons, which home knows as `node2` and so on.
    more_nodes: Vec<Running>,
    /// An optional proxy between home and the node that injects faults or latency.
    relay: Option<Running>,
    /// The job beside which the test's contained jobs run, if any.
    neighbour: Mutex<Option<Running>>,
    /// Seconds that home and the node wait for a broken link to reconnect (`AFIELD_LINK_GRACE_SECONDS`).
    grace: &'static str,
    /// Variables for every process, at home and on the node.
    pub(crate) environment: Vec<(&'static str, &'static str)>,
    /// Further variables for the node daemon.
    node_variables: Vec<(OsString, OsString)>,
    /// The names of the product's timers that do not end.
    long_timers: Vec<&'static str>,
    short_timers: Vec<&'static str>,
    /// The CPU features to hide at home and on the node (`AFIELD_CPU_WITHOUT`).
    masked_features: Option<(&'static str, &'static str)>,
    watch: Watch,
}

impl Arena {
    pub fn new(mode: Mode) -> Self {
        mode.require();
        Self::below(&std::env::temp_dir(), mode, Accounts::enter(mode.account))
    }

    /// Creates an arena on a tmpfs that only this test sees. A busy disk adds no round trips there. Needs root.
    pub fn undisturbed(mode: Mode) -> Self {
        mode.require();
        let accounts = Accounts::enter(mode.account);

        // A node keeps idle files cached only on a few well-known mounts.
        let parent = if product::binary().starts_with("/srv") {
            "/opt"
        } else {
            "/srv"
        };
        crate::sys::unshare_in_thread(libc::CLONE_NEWNS).expect("root may");
        mount("none", parent, "tmpfs", MountFlags::empty(), c"mode=755,size=8g")
            .expect("the directory exists");

        Self::below(Path::new(parent), mode, accounts)
    }

    fn below(parent: &Path, mode: Mode, accounts: Accounts) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        // The fixed width keeps one test's path from being a prefix of another's.
        let base = parent.join(format!("afield-e2e-{}-{number:04}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        let network = (mode.place == Place::Tcp && mode.account != Account::Own).then(Network::new);
        let watch = Watch::new(base.to_str().expect("a temporary directory with a plain name"));
        let arena = Self {
            base,
            mode,
            accounts,
            expects_panics: AtomicBool::new(false),
            network,
            listen_address: listen_address(mode, NODE_PORT),
            node: None,
            more_nodes: Vec::new(),
            relay: None,
            neighbour: Mutex::default(),
            // Otherwise a terminal would show more on a slow machine.
            long_timers: vec!["progress", "advice"],
            short_timers: Vec::new(),
            environment: Vec::new(),
            masked_features: None,
            node_variables: Vec::new(),
            grace: LINK_GRACE,
            watch,
        };

        for folder in ["", "bin", "run", "config", "home", "tmp", "work"] {
            arena.make_folder(&arena.base.join(folder));
        }
        for folder in ["node-run", "node-config", "node-cache", "node-data", "node-tmp"] {
            make_folder(&arena.base.join(folder), accounts.node);
        }
        put_for_all(&arena.panic_log(), "", 0o666);
        arena.install_helpers();

        if mode.place != Place::Native {
            let link = isolation::product_link();
            product::install(
                link.as_deref().unwrap_or(product::binary()),
                arena.bin(),
                "afield",
            );
        }
        arena
    }

    /// Creates a directory owned by home's user.
    pub fn make_folder(&self, path: &Path) {
        make_folder(path, self.accounts.home);
    }

    fn panic_log(&self) -> PathBuf {
        self.base.join("panics.log")
    }

    /// Returns the panics of afield's processes so far. Panics no longer fail the test after this call.
    pub fn take_panics(&self) -> Vec<String> {
        self.expects_panics.store(true, Ordering::Relaxed);

        let mut found = self.watch.panics();
        // The deepest logs are those of nodes started over ssh, in a cache below the working directory.
        found.extend(panics::in_logs(&self.base, 5));
        found.sort();
        found.dedup();
        found
    }

    pub fn bin(&self) -> &'static Path {
        // Leaked, because callers hold the path across mutable borrows and a test creates few arenas.
        Box::leak(self.base.join("bin").into_boxed_path())
    }

    /// The working directory of jobs.
    pub fn work(&self) -> PathBuf {
        self.base.join("work")
    }

    /// Returns the directory that holds the sockets of the agent.
    pub fn runtime(&self) -> PathBuf {
        self.base.join("run")
    }

    /// Home's configuration directory (`XDG_CONFIG_HOME`).
    pub fn config(&self) -> PathBuf {
        self.base.join("config")
    }

    /// The node's directory for volumes and undelivered writes (`XDG_DATA_HOME`).
    pub fn node_data(&self) -> PathBuf {
        self.base.join("node-data")
    }

    /// The node's configuration directory (`XDG_CONFIG_HOME`).
    pub fn node_config(&self) -> PathBuf {
        self.base.join("node-config")
    }

    /// The directory of the node's on-disk content cache.
    pub fn node_cache(&self) -> PathBuf {
        self.base.join("node-cache/afield/contents")
    }

    /// Writes the node's `config.toml`. Affects only nodes started afterwards.
    pub fn configure_node(&self, text: &str) {
        put(
            self.accounts.node,
            &self.node_config().join("afield"),
            "config.toml",
            text,
        );
    }

    /// Builds a job that runs `afield` as the node's user, with its configuration and directories.
    pub fn afield_at_node(&self, arguments: &[&str]) -> Job {
        let mut job = self.afield(arguments);
        job.as_node = true;
        job.environment = vec![
            ("XDG_CONFIG_HOME".into(), self.node_config().into()),
            ("XDG_CACHE_HOME".into(), self.base.join("node-cache").into()),
            ("XDG_DATA_HOME".into(), self.node_data().into()),
            ("AFIELD_RUNTIME_DIR".into(), self.base.join("node-run").into()),
        ];
        job
    }

    /// Runs `afield key`, which creates the key if needed, and returns its fingerprint.
    pub fn fingerprint(&self, mut key: Job) -> String {
        key.arguments.extend(["key".into(), "--fingerprint".into()]);
        let outcome = self.run(&key);
        outcome.expect_exit(0);
        outcome.output().trim().to_owned()
    }

    /// Makes home and the node trust each other's keys.
    pub fn exchange_keys(&self, address: &str) {
        let (home, node) = (
            self.fingerprint(self.afield(&[])),
            self.fingerprint(self.afield_at_node(&[])),
        );
        self.trust(address, &node);
        // Use normal priority, since several nodes share one busy machine.
        self.admit(&format!("priority=normal {home} the home\n"));
    }

    /// Rewrites home's `trusted_nodes` to list only the node at `address`, with the fingerprint `key`.
    pub fn trust(&self, address: &str, key: &str) {
        put(
            self.accounts.home,
            &self.config().join("afield"),
            "trusted_nodes",
            &format!("node {address} {key}\n"),
        );
    }

    /// Replaces the node's `authorized_homes` with `lines`.
    pub fn admit(&self, lines: &str) {
        put(
            self.accounts.node,
            &self.node_config().join("afield"),
            "authorized_homes",
            lines,
        );
    }

    pub fn watch(&self) -> &Watch {
        &self.watch
    }

    /// The node's address, as `--on` takes it.
    pub fn node_address(&self) -> String {
        match self.relay {
            None => self.listen_address.clone(),
            Some(_) => format!("{}:{RELAY_PORT}", HOME_ADDRESSES[0]),
        }
    }

    /// Hides CPU features from afield at home and on the node. Affects only daemons started after this call.
    pub fn mask_cpu_features(&mut self, at_home: &'static str, on_node: &'static str) {
        self.masked_features = Some((at_home, on_node));
    }

    /// Makes the caches and windows of all later processes tiny.
    pub fn shrink_limits(&mut self) {
        self.environment.push(("AFIELD_TEST_SMALL_LIMITS", "1"));
    }

    /// Shortens the product's timer of this name (`afield_linux::Timer`), in the processes that start from now on.
    pub fn shorten_timer(&mut self, name: &'static str) {
        self.short_timers.push(name);
    }

    /// Keeps the product's timers with these comma-separated names from ending, unless they are also shortened.
    pub fn lengthen_timers(&mut self, names: &'static str) {
        self.long_timers.push(names);
    }

    /// Sets how many seconds home and the node wait for a broken link to reconnect.
    pub fn set_grace(&mut self, seconds: &'static str) {
        self.grace = seconds;
    }

    /// Takes the network between home and the node down or up, in TCP modes. While it is down, packets are
    /// dropped silently.
    pub fn set_network_up(&self, carries: bool) {
        if let Some(network) = &self.network {
            network.set_network_up(carries);
        }
    }

    /// Inserts a fault-injecting proxy between home and the running node. Every few hundred milliseconds a
    /// connection suffers one of `faults`: `cut`, `stall` (one direction, for about a second at most), `hole`
    /// (one connection stays half-open) or `damage` (data is duplicated or corrupted). The source address
    /// alternates between connections.
    pub fn start_relay(&mut self, faults: &[&str]) {
        let script = include_str!("../relay.py");
        let [near, _] = HOME_ADDRESSES;
        let ports = [RELAY_PORT, NODE_PORT].map(|port| port.to_string());
        let mut job = Job::new(Duration::from_hours(1));
        job.arguments = ["python3", "-c", script, near, &ports[0], NODE_ADDRESS, &ports[1]]
            .into_iter()
            .chain(faults.iter().copied())
            .map(Into::into)
            .collect();
        self.start_proxy(&job);
    }

    /// Inserts a proxy between home and the running node that adds `delay` in each direction.
    pub fn start_delay(&mut self, delay: Duration) {
        self.start_slow_link(delay, None);
    }

    /// Like [`start_delay`](Self::start_delay), with a limit on the rate in each direction.
    pub fn start_slow_link(&mut self, delay: Duration, bytes_per_second: Option<u64>) {
        let [near, _] = HOME_ADDRESSES;
        let addresses = [
            format!("{near}:{RELAY_PORT}"),
            format!("{NODE_ADDRESS}:{NODE_PORT}"),
        ];
        let microseconds = delay.as_micros().to_string();
        let mut job = self.afield(&["bench-delay", &addresses[0], &addresses[1], &microseconds]);
        job.arguments
            .extend(bytes_per_second.map(|rate| rate.to_string().into()));
        job.timeout = Duration::from_hours(1);
        self.start_proxy(&job);
    }

    /// Starts a proxy through which home reaches the node from now on.
    fn start_proxy(&mut self, job: &Job) {
        let relay = self.start(job);
        self.watch.forget_session(relay.pid());
        assert!(
            is_listening(relay.pid(), RELAY_PORT, daemon_timeout()),
            "the relay does not listen"
        );
        self.relay = Some(relay);
        let node = self.fingerprint(self.afield_at_node(&[]));
        self.trust(&self.node_address(), &node);
    }

    /// Kills the proxy between home and the node, so that home can no longer connect.
    pub fn stop_relay(&mut self) {
        if let Some(relay) = self.relay.take() {
            if let Some(pid) = Pid::from_raw(relay.pid()) {
                let _ = kill_process(pid, Signal::KILL);
            }
            relay.reap();
        }
    }

    /// Returns the `afield run … --` prefix that runs a command on the test's node.
    pub fn prefix(&self) -> Vec<OsString> {
        self.start_neighbour();
        self.run_command()
    }

    fn run_command(&self) -> Vec<OsString> {
        let mut words = vec![self.bin().join("afield").into(), "run".into()];
        if self.mode.place == Place::Tcp {
            words.extend(["--on".into(), self.node_address().into()]);
        }
        if crate::is_contained() {
            words.push("--contain".into());
        }
        words.push("--".into());
        words
    }

    /// Installs a program from `programs/` in [`Arena::bin`].
    pub fn install_program(&self, name: &'static str) {
        crate::programs::install(name, false, self.bin());
        if let Some(User { id, .. }) = self.accounts.home {
            // Make the user own it, as after compiling it: another user's new file is treated as likely to
            // change.
            let (program, own) = (self.bin().join(name), self.bin().join("own"));
            let status = Command::new("install")
                .args([format!("--owner={id}"), format!("--group={id}")])
                .args([&program, &own])
                .status()
                .expect("install runs");
            assert!(status.success(), "cannot copy {}", program.display());
            fs::rename(own, program).expect("just made");
        }
    }

    /// Builds a job that runs `afield` with these arguments.
    pub fn afield(&self, arguments: &[&str]) -> Job {
        let mut job = Job::new(Duration::from_secs(30));
        job.arguments.push(self.bin().join("afield").into());
        job.arguments.extend(arguments.iter().map(Into::into));
        job
    }

    /// Builds a job that runs a shell script on the test's node.
    pub fn afield_script(&self, script: &str) -> Job {
        self.guest(&["sh", "-c", script], Duration::from_mins(1))
    }

    fn user_of(&self, job: &Job) -> Option<User> {
        if job.as_node {
            self.accounts.node
        } else {
            self.accounts.home
        }
    }

    fn home_namespaces(&self) -> Vec<(i32, Arc<OwnedFd>)> {
        self.network
            .as_ref()
            .map(|network| network.home.clone())
            .unwrap_or_default()
    }

    fn node_namespaces(&self) -> Vec<(i32, Arc<OwnedFd>)> {
        self.network
            .as_ref()
            .map(|network| network.node.clone())
            .unwrap_or_default()
    }

    /// Returns the user of `job`, and home's namespaces.
    fn setup(&self, job: &Job) -> ChildSetup {
        ChildSetup {
            user: self.user_of(job).map(|user| user.id),
            namespaces: self.home_namespaces(),
            ..ChildSetup::default()
        }
    }

    fn command(&self, job: &Job) -> Command {
        let program = job.arguments.first().expect("a job has a program");
        let path = program
            .to_str()
            .and_then(afield_runner::find)
            .unwrap_or_else(|| program.into());
        let mut command = Command::new(path);
        command.arg0(program).current_dir(self.work()).env_clear();
        self.add_arguments(&mut command, job);
        command
            .env("PATH", afield_runner::PATH)
            .env("HOME", self.base.join("home"))
            // The only category that differs from the C locale. With `LANG`, each process would open a dozen
            // more files.
            .env("LC_CTYPE", "C.UTF-8")
            .env("SCALE", crate::rounds("1", "10"))
            .env("SHARED", self.accounts.shared())
            .env("RUST", self.accounts.rust())
            .env("AS_NODE", self.accounts.as_node());
        command
            .env("TZ", "UTC")
            .env(
                "TMPDIR",
                self.base.join(if job.as_node { "node-tmp" } else { "tmp" }),
            )
            .env("USER", self.user_of(job).map_or("afield", |user| user.name));
        command
            .env("XDG_CONFIG_HOME", self.config())
            .env("AFIELD_RUNTIME_DIR", self.runtime())
            .env("AFIELD_LINK_GRACE_SECONDS", self.grace)
            // Many tests map a file on two machines on purpose, and compare their messages with a native run.
            .env("AFIELD_FILES_MAPPED_DATA", "*")
            // No test may reach a public host.
            .env("AFIELD_FILES_DOWNLOAD", "false")
            .env("AFIELD_FILES_ASKED", self.base.join("asked"));
        for name in [
            "AFIELD_FILES_CACHE",
            "AFIELD_PTRACE_SCOPE",
            "AFIELD_TEST_NO_FANOTIFY",
            "AFIELD_TEST_NO_KILLABLE_WAIT",
            "AFIELD_TEST_SMALL_LIMITS",
            "AFIELD_TEST_STALLS",
        ] {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        if let Some(log) = std::env::var_os("AFIELD_LOG") {
            command.env("AFIELD_LOG", log);
        }
        command
            .env(MARKER, &self.base)
            .env("AFIELD_E2E_PANICS", self.panic_log());
        command.envs(
            self.masked_features
                .map(|(at_home, _)| ("AFIELD_CPU_WITHOUT", at_home)),
        );
        command.envs(crate::is_contained().then_some(("CONTAINED", "1")));
        command.envs(self.is_shared().then_some(("AFIELD_TEST_PROJECT", &self.base)));
        command.envs(self.environment.iter().copied());
        command.env("AFIELD_TEST_LONG_TIMERS", self.long_timers.join(","));
        if !self.short_timers.is_empty() {
            command.env("AFIELD_TEST_SHORT_TIMERS", self.short_timers.join(","));
        }
        command.envs(job.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts the command `job` at home, without waiting for it to exit.
    pub fn start(&self, job: &Job) -> Running {
        Running::start(
            self.command(job),
            &job.stdin,
            &self.setup(job),
            &self.watch,
            job.timeout,
        )
    }

    /// Starts a job at home on a new pseudo-terminal, in `folder`.
    pub fn open_terminal(&self, job: &Job, folder: &Path, size: (u16, u16)) -> Terminal {
        let mut command = self.command(job);
        command.current_dir(folder);
        let surroundings = ChildSetup {
            terminal: true,
            ..self.setup(job)
        };
        Terminal::start(command, &surroundings, &self.watch, size)
    }

    /// Runs a job at home and waits for it to exit.
    pub fn run(&self, job: &Job) -> Outcome {
        self.start(job).wait()
    }

    /// Runs `setup` and then a job in a fresh scratch directory, and snapshots the resulting files.
    pub(crate) fn run_fresh(&mut self, setup: &str, job: &Job) -> Outcome {
        let start = SystemTime::now();
        self.remove_scratch();
        for folder in ["work", "home", "tmp"] {
            self.make_folder(&self.base.join(folder));
        }
        if !setup.is_empty() {
            let mut first = Job::new(job.timeout.max(Duration::from_mins(1)));
            first.arguments = vec!["bash".into(), "-euc".into(), with_await(setup.as_ref())];
            first.environment.clone_from(&job.environment);
            self.run(&first).expect_exit(0);
        }
        let mut outcome = self.run(job);
        outcome.window.0 = start;
        outcome.tree = Tree::read(&self.work(), outcome.window);
        outcome
    }

    fn remove_scratch(&self) {
        for folder in ["work", "home", "tmp"] {
            let path = self.base.join(folder);
            if let Err(error) = fs::remove_dir_all(&path) {
                panic!("cannot remove {}: {error}", path.display());
            }
        }
    }

    /// Runs a setup script at home, natively.
    pub fn prepare(&self, script: &str) {
        let mut job = Job::new(Duration::from_mins(1));
        job.arguments = vec!["bash".into(), "-euc".into(), script.into()];
        self.run(&job).expect_exit(0);
    }

    /// Stops afield's daemons at home and on the nodes. Panics with their logs if the test left anything
    /// behind.
    #[track_caller]
    pub fn expect_clean(&mut self) {
        let report = self.finish();
        assert!(report.is_empty(), "{}\n{}", report.join("\n"), self.logs());
    }

    /// Returns this test's `afield agent` process, the daemon at home, if it is running.
    pub fn agent(&self) -> Option<Process> {
        let is_agent = |process: &Process| process.is_afield() && process.command_line.contains(" agent");
        self.watch.all().into_iter().find(is_agent)
    }

    /// Returns the pid of the first node daemon, if it was started.
    pub fn node_pid(&self) -> Option<i32> {
        self.node.as_ref().map(Running::pid)
    }

    /// Stops home's agent daemon and the nodes, and reports anything that they failed to clean up.
    pub fn finish(&mut self) -> Vec<String> {
        let mut report = Vec::from_iter(self.stop_neighbour());
        if let Some(agent) = self.agent() {
            // A daemon's deputy has left its job's session, so nothing has waited for it. The agent refuses to stop until the
            // node has reported that guest's exit, and so reports a deputy that stays.
            self.watch.until_none(daemon_timeout(), |process| {
                process.is_deputy() && !process.is_below(agent.pid)
            });

            let outcome = self.run(&self.afield(&["agent", "stop"]));
            if outcome.ended != crate::Ended::Exit(0) {
                report.push(format!("agent stop: {}: {}", outcome.ended, outcome.message()));
            }
        }
        if self.mode.place != Place::Native {
            let nodes = self.node_pids();
            let relay = self.relay.as_ref().map(Running::pid);
            let left = self.watch.until_none(daemon_timeout(), |process| {
                nodes.iter().all(|node| !process.is_below(*node)) && relay != Some(process.pid)
            });
            if !left.is_empty() {
                report.push(format!("left by agent stop:\n{}", list(&left)));
            }
        }
        self.stop_relay();
        report.extend(self.stop_node());
        let left = self.watch.until_none(daemon_timeout(), |_| true);
        if !left.is_empty() {
            report.push(format!("left at the end:\n{}", list(&left)));
            self.watch.kill_all();
        }
        report.extend(self.leftovers());
        // A test may not look at the status of a job that has stalled its node.
        let log = fs::read_to_string(self.runtime().join("agent.log")).unwrap_or_default();
        let held_up = log.lines().filter(|line| line.contains("has not exited at home"));
        report.extend(held_up.map(str::to_owned));
        report
    }

    /// Waits for the children of killed jobs to exit by themselves, because home's agent daemon refuses to
    /// stop while any remain.
    pub fn wait_for_orphans(&self) {
        let until = Instant::now() + daemon_timeout();
        let mut pace = Backoff::new();
        while Instant::now() < until {
            let listed = self.run(&self.afield(&["ps", "--json"]));
            if listed.stdout.trim_ascii() == b"[]" {
                return;
            }
            pace.pause();
        }
    }

    /// Lists mounts, sockets and temporary files that should not exist once everything has stopped.
    pub fn leftovers(&self) -> Vec<String> {
        let mut report = Vec::new();
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").expect("/proc is mounted");
        let base = self.base.to_str().unwrap();
        report.extend(
            mounts
                .lines()
                .filter(|line| line.contains(base))
                .map(|line| format!("mount left: {line}")),
        );
        for folder in ["run", "node-run", "tmp", "node-tmp"] {
            for entry in fs::read_dir(self.base.join(folder))
                .expect("made by this")
                .flatten()
            {
                let kind = entry.file_type().expect("just listed");
                let is_log = kind.is_file() && entry.path().extension().is_some_and(|name| name == "log");
                // A node's journal stays, as its log does.
                let is_journal = folder == "node-run" && entry.file_name() == "sessions";
                // So do the files that contained jobs have left in `/dev/shm`.
                let is_storage = entry.file_name().to_string_lossy().starts_with("afield-jobs-");
                if is_journal || is_storage {
                    continue;
                }
                if kind.is_socket() || kind.is_fifo() || kind.is_dir() || (folder.ends_with("tmp") && !is_log)
                {
                    report.push(format!("left in {folder}: {:?}", entry.file_name()));
                }
            }
        }
        report
    }

    /// Returns the last lines of home's and the node's logs, for a failure report.
    pub(crate) fn logs(&self) -> String {
        let mut text = String::new();
        for folder in ["run", "node-run"] {
            for entry in fs::read_dir(self.base.join(folder))
                .into_iter()
                .flatten()
                .flatten()
            {
                if entry.path().extension().is_some_and(|name| name == "log") {
                    let log = fs::read_to_string(entry.path()).unwrap_or_default();
                    let lines: Vec<_> = log.lines().collect();
                    let last = lines[lines.len().saturating_sub(30)..].join("\n");
                    text += &format!("{folder}/{:?}:\n{last}\n", entry.file_name());
                }
            }
        }
        text
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        self.watch.kill_all();

        let is_expected = self.expects_panics.load(Ordering::Relaxed);
        let panics = if is_expected {
            Vec::new()
        } else {
            self.take_panics()
        };
        let mut failures = self.script_failures();
        failures.extend(panics.iter().map(|panic| format!("an afield process {panic}\n")));

        let has_failed = std::thread::panicking() || !failures.is_empty();
        if has_failed && std::env::var_os("AFIELD_E2E_KEEP").is_some() {
            eprintln!("kept in {}", isolation::keep(&self.base).display());
        } else {
            let _ = fs::remove_dir_all(&self.base);
        }

        if std::thread::panicking() {
            eprint!("{failures}");
        } else {
            assert!(failures.is_empty(), "{failures}");
        }
    }
}

/// Chooses a node's address. A fixed `port` is free only in a network namespace of the test's own.
fn listen_address(mode: Mode, port: u16) -> String {
    match mode.account {
        Account::Own => free_address(),
        _ => format!("{NODE_ADDRESS}:{port}"),
    }
}

fn make_folder(path: &Path, owner: Option<User>) {
    let private = path.ends_with("run") || path.ends_with("node-run");
    let mode = if private { 0o700 } else { 0o755 };
    fs::DirBuilder::new()
        .mode(mode)
        .create(path)
        .expect("the temporary directory is writable");
    give(path, owner);
}

/// Writes a file atomically.
fn put(owner: Option<User>, folder: &Path, name: &str, text: &str) {
    if !folder.exists() {
        make_folder(folder, owner);
    }

    let beside = folder.join("new");
    fs::write(&beside, text).expect("the folder is ours");
    give(&beside, owner);
    fs::rename(&beside, folder.join(name)).expect("both are in it");
}

/// Writes a file that all accounts use, whatever the umask is.
fn put_for_all(path: &Path, text: &str, mode: u32) {
    fs::write(path, text).expect("the directory is ours");
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the file is ours");
}

fn give(path: &Path, owner: Option<User>) {
    if let Some(User { id, .. }) = owner {
        chown(path, Some(id), Some(id)).expect("root may");
    }
}
