//! Command-line definitions.

use std::ffi::OsString;
use std::num::ParseIntError;
use std::path::PathBuf;
use std::sync::LazyLock;

use afield_linux::Pid;
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};

pub mod checkpoint;
mod contain;
mod coordination;
pub mod detach;
mod devices;
pub mod guesses;
pub mod nodes;
mod overview;
mod recover;
pub mod reporting;
pub mod resources;
mod slips;
mod storage;
mod view;
pub use contain::ContainArguments;
pub use coordination::{
    Lock, LockKind, Locks, Log, Mail, MailCommand, Name, NameCommand, Outgoing, WaitOptions,
};
pub use detach::JobName;
pub use overview::{definition, groups};
pub use recover::Recover;
pub use storage::{Changes, StorageOptions};
pub use view::ViewOptions;

/// The text after the program's name in the output of `--version`.
pub static VERSION: LazyLock<String> = LazyLock::new(|| {
    let (version, protocol) = (env!("CARGO_PKG_VERSION"), afield_link::PROTOCOL);
    match option_env!("SOURCE_COMMIT") {
        Some(commit) => format!("{version} (commit {commit}, protocol {protocol})"),
        None => format!("{version} (protocol {protocol})"),
    }
});

/// Run programs on another machine's CPUs, with this machine's files and software
#[derive(Debug, Parser)]
#[command(name = "afield", version = VERSION.as_str(), max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: Command,
}

/// Options of every command.
#[derive(Debug, Default, Args)]
pub struct Common {
    /// Configuration file
    #[arg(long, global = true, value_name = "FILE", display_order = 100)]
    pub config: Option<PathBuf>,
    /// Directory for the agent's sockets
    #[arg(long, global = true, value_name = "DIR", display_order = 100)]
    pub runtime_dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a command on a node, while its files and terminal stay here
    Run(Box<Run>),
    /// Open your shell on a node, with your files
    Shell(Box<Shell>),
    /// Save a project's options in afield.toml, or approve that file
    Init(Init),
    /// Show a detached job's output, and bring its results home
    Attach(detach::Attach),
    /// List your processes and detached jobs on nodes
    Ps(Ps),
    /// End detached jobs, or everything in a project's container
    Stop {
        /// Detached jobs by name or pattern, or a pid from `afield ps` for all in that job's container [default: the
        /// containers and the queued jobs of the current project, but not its detached jobs]
        #[arg(value_name = "JOB|PID")]
        jobs: Vec<JobName>,
    },
    /// Move a running process to a node, or back to this machine
    Move(Move),
    /// Save a running process to a file
    Checkpoint(checkpoint::Checkpoint),
    /// Continue a saved process
    Restore(checkpoint::Restore),
    /// Resume a job that has lost its node from its last checkpoint
    #[command(hide = true, name = afield_proto::checkpoint::RESUME_SUBCOMMAND)]
    ResumeJob(checkpoint::ResumeJob),
    /// Pause a process and its descendants, unnoticed by its parent
    Freeze {
        /// The process, on a node or at home
        pid: Pid,
        /// Also release their memory, by moving it to this machine's disk
        #[arg(long)]
        to_disk: bool,
    },
    /// Continue a frozen process and its descendants
    Thaw {
        /// The process that was frozen
        pid: Pid,
    },
    /// Show why a job is slow, or why a program was sent to a node
    Explain(Explain),
    /// List, keep or discard the changes of --scratch or a detached job
    Changes(Changes),
    /// Recover what a job wrote while this machine was out of reach
    Recover(Recover),
    /// Run a command while it holds a lock
    Lock(Lock),
    /// List locks, their holders and waiters
    Locks(Locks),
    /// Send and receive messages
    Mail(Mail),
    /// Register and find services
    Name(Name),
    /// Show where programs have run, and why
    Log(Log),
    /// Watch nodes and the processes on them
    Top,
    /// List nodes with their load
    Nodes(Nodes),
    /// Show the disk space that afield uses, and how to free it
    Storage {
        /// The nodes to include
        #[arg(value_name = "NODE")]
        nodes: Vec<String>,
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// List or change queued jobs
    Queue(Queue),
    /// Add, change or remove a node, or lend this machine as one
    Node(Node),
    /// Stop or inspect afield's background process on this machine
    Agent(Agent),
    /// Show this machine's key
    Key(Key),
    /// List or change which nodes and homes are trusted
    #[command(subcommand)]
    Trust(TrustCommand),
    /// Check what afield needs of this machine or a node
    Doctor(Doctor),
    /// List system calls and where each is executed
    Syscalls(Syscalls),
    /// Benchmark afield's overhead
    Bench(afield_bench::Bench),
    /// Run one benchmark workload and print ns per operation
    #[command(hide = true)]
    BenchWork {
        /// The workload
        work: afield_bench::Name,
        /// Echo server port
        port: Option<u16>,
    },
    /// Hold memory for the move benchmark
    #[command(hide = true)]
    BenchHold {
        /// Size in MiB
        mebibytes: u32,
        /// Keep dirtying pages
        #[arg(long)]
        writes: bool,
    },
    /// Compute in memory for the checkpoint benchmark
    #[command(hide = true)]
    BenchCompute {
        /// Size in MiB
        mebibytes: u32,
    },
    /// Relay connections to a local port
    #[command(hide = true)]
    BenchRelay {
        /// Target port
        port: u16,
    },
    /// Serve or make calls on a mailbox's sockets
    #[command(hide = true)]
    BenchMail {
        /// Socket directory
        directory: std::path::PathBuf,
        /// `serve` or `call`
        role: String,
        /// Wait in `epoll_wait`, as event loops do
        #[arg(long)]
        polls: bool,
    },
    /// Relay connections with added latency
    #[command(hide = true)]
    BenchDelay {
        /// Listen address
        listen: std::net::SocketAddr,
        /// Target address
        target: std::net::SocketAddr,
        /// One-way delay
        microseconds: u32,
        /// Rate limit in bytes per second
        rate: Option<std::num::NonZeroU64>,
    },
    /// Show the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Install shell completions, manual pages and a systemd unit
    Setup(Setup),
    /// Show the version
    Version,
}

#[derive(Debug, Default, Args)]
#[command(
    override_usage = "afield run [OPTIONS] [--] COMMAND [ARGUMENT]...",
    after_help = "Examples:\n  \
                  afield run pytest               # on your default node\n  \
                  afield run --spread make -j16   # with the CPUs of all machines\n\n\
                  `afield run --help` lists all options, and `man afield-run` explains them.",
    after_long_help = "This machine is the job's home, and the one that it computes on is a node. afield exits with \
                       the command's status, or with 125 if afield itself fails, 126 if the command cannot be \
                       executed, and 127 if it is not found. `man afield-run` explains the ways to run."
)]
pub struct Run {
    /// Run on this saved node, or on USER@HOST
    ///
    /// `any` picks the saved node with the most free CPUs, `embedded` is a node on this machine, and `home` runs the
    /// command natively. With --spread, name the nodes to use, as in `--on big,lab`.
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
    /// Send subprocesses to all machines with free CPUs
    ///
    /// The command itself starts on this machine. Use this for builds and for pools of worker processes.
    #[arg(long)]
    pub spread: bool,
    /// With --spread: the number of CPUs that nproc, ninja or Pool() see [default: those of all machines]
    #[arg(long, value_name = "N|off", hide_short_help = true)]
    pub jobs: Option<afield_supervisor::Jobs>,
    #[command(flatten)]
    pub detach: detach::DetachOptions,
    /// Wait until a machine has a free CPU, and run there
    #[arg(long)]
    pub queue: bool,
    /// Queue priority; higher values start first [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true, hide_short_help = true)]
    pub priority: Option<i32>,
    /// Keep the job on its node. A system call that only this machine can execute, such as `mount`, then fails instead
    /// of moving the process here
    #[arg(long, conflicts_with = "spread", hide_short_help = true)]
    pub stay: bool,
    /// Let the job change DIR without waiting for this machine. It can then create files there much faster, as in
    /// `--own node_modules npm ci`. If you name a file instead, such as a database, the job locks it without waiting
    #[arg(long, value_name = "DIR", conflicts_with = "spread", value_hint = clap::ValueHint::AnyPath, hide_short_help = true)]
    // clap's own parser would reject an empty path even for a job that holds nothing.
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub own: Vec<PathBuf>,
    /// Ignore the project's afield.toml
    #[arg(long)]
    pub no_project: bool,
    /// Run on this machine if the node is down when the job starts
    #[arg(long, hide_short_help = true)]
    pub fallback: bool,
    /// If the node is lost, run the job again elsewhere, at most N times
    #[arg(long, value_name = "N", hide_short_help = true)]
    pub retry: Option<u32>,
    /// Let the job exit with status 0 even if some of its processes were on a node that has failed
    #[arg(long, hide_short_help = true)]
    pub allow_lost_workers: bool,
    /// Make common libraries use only the CPU features that all machines have, so that the job can move between them
    #[arg(long, hide_short_help = true)]
    pub portable: bool,
    #[command(flatten)]
    pub periodic: checkpoint::Periodic,
    /// Report each system call that the job makes and that does not work on a node
    #[arg(short, long, hide_short_help = true)]
    pub verbose: bool,
    #[command(flatten)]
    pub contain: ContainArguments,
    #[command(flatten)]
    pub view: ViewOptions,
    #[command(flatten)]
    pub reports: reporting::ReportOptions,
    /// The connection file of the Jupyter kernel that the job is
    #[arg(long, value_name = "FILE", hide = true)]
    pub jupyter_connection: Option<PathBuf>,
    /// Whether the job is `afield shell`, to which the settings `spread` and `fallback` do not apply.
    #[arg(skip)]
    pub is_shell: bool,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl Run {
    /// Returns the job's priority if it is to wait in the queue.
    pub fn priority_in_queue(&self) -> Option<i32> {
        self.priority.or(self.queue.then_some(0))
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "The shell is your $SHELL, in a container on the node, with the options of the project's afield.toml. \
                  bash, zsh and fish show the node's name before the prompt, and scripts find it in AFIELD_NODE.",
    mut_arg("contain", |contain| contain.hide(true))
)]
pub struct Shell {
    /// A saved node, `any`, `embedded` or USER@HOST [default: the default node]
    #[arg(value_name = "NODE")]
    pub node: Option<String>,
    /// The same as NODE
    #[arg(long, value_name = "NODE", conflicts_with = "node", hide_short_help = true)]
    pub on: Option<String>,
    /// Ignore the project's afield.toml
    #[arg(long)]
    pub no_project: bool,
    /// Let the shell change DIR without waiting for this machine, as with `afield run`
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::AnyPath, hide_short_help = true)]
    pub own: Vec<PathBuf>,
    #[command(flatten)]
    pub contain: ContainArguments,
    #[command(flatten)]
    pub view: ViewOptions,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The process pauses briefly and resumes on the target. Its files, terminal, connections and children \
                  are unaffected. If the move fails or you press Ctrl-C, the process continues where it was.\n\n\
                  On Ubuntu and Arch, a process that was started without afield can move only after \
                  `sudo sysctl kernel.yama.ptrace_scope=0`."
)]
pub struct Move {
    /// The process to move
    pub pid: Pid,
    /// A saved node, USER@HOST, `embedded`, or `home` for this machine
    #[arg(value_name = "NODE")]
    pub to: String,
    /// Also move its descendants
    #[arg(long, conflicts_with = "job")]
    pub tree: bool,
    /// Move its whole job
    #[arg(long)]
    pub job: bool,
    /// Move even if the target lacks unused CPU features, or device numbers change
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "If there is no afield.toml in or above this directory, this writes one that suits the project. It then \
                  shows the file and asks for your approval. Jobs ignore the file until you have approved it, because \
                  it may come from someone else. If it then changes or disappears, they keep the last approved options, \
                  without the ports and the entries of `own` that you have deleted. If an existing file lacks something \
                  that afield would propose today, this shows that, and on a terminal offers to add it."
)]
pub struct Init {
    /// Approve the file without asking
    #[arg(long)]
    pub approve: bool,
    /// Withdraw the approval, in all worktrees of the repository
    #[arg(long, conflicts_with = "approve")]
    pub revoke: bool,
}

#[derive(Debug, Args)]
pub struct Ps {
    /// List the links to nodes instead
    #[arg(long)]
    pub links: bool,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "For a process that runs or has recently ended, this shows how often its job has waited for this \
                  machine, and for what. Without an argument in `afield shell`, it does so for the last slow command. Elsewhere, it shows the CPU time and memory that each program has \
                  used, which `run --spread` needs to choose a machine for it."
)]
pub struct Explain {
    /// Process ID, as listed by `afield ps`, or a program's name for its latest run
    #[arg(value_name = "PID|PROGRAM", value_parser = subject)]
    pub subject: Option<Subject>,
    /// Count the file requests that nodes have answered themselves
    #[arg(long, conflicts_with = "subject")]
    pub shortcuts: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The process that `afield explain` describes.
#[derive(Debug, Clone)]
pub enum Subject {
    Process(Pid),
    Program(String),
}

fn subject(text: &str) -> Result<Subject, ParseIntError> {
    match text.bytes().all(|byte| byte.is_ascii_digit()) {
        true => text.parse().map(Subject::Process),
        false => Ok(Subject::Program(text.to_owned())),
    }
}

#[derive(Debug, Default, Args)]
#[command(
    after_help = "Nodes are queried in parallel. FREE counts CPUs that no program uses; SPEED is\n\
                  relative to this machine."
)]
pub struct Nodes {
    /// Nodes to list, named as for `run --on` [default: all that are saved or in use]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Print the CPU count that tools see under --spread, home included
    #[arg(long, conflicts_with_all = ["cpus", "json"])]
    pub jobs: bool,
    /// Print the total CPU count of the nodes
    #[arg(long)]
    pub cpus: bool,
    /// Print a JSON array
    #[arg(long, conflicts_with = "cpus")]
    pub json: bool,
    /// Also start the nodes that a command such as srun provides
    #[arg(long)]
    pub allocate: bool,
    /// Timeout for replies, at most 3600 [default: 5]
    #[arg(long, value_name = "SECONDS")]
    pub timeout: Option<u32>,
}

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Jobs of `afield run --queue` wait here; `home` means they used `--on home`."
)]
pub struct Queue {
    #[command(subcommand)]
    pub command: Option<QueueCommand>,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Change a queued job's priority
    Priority {
        /// The job's pid, or detached jobs by name or pattern
        #[arg(value_name = "JOB|PID")]
        job: JobName,
        /// Higher runs first
        #[arg(allow_negative_numbers = true)]
        priority: i32,
    },
    /// Dequeue jobs without running them
    Remove {
        /// Pids, or detached jobs by name or pattern
        #[arg(value_name = "JOB|PID", required = true)]
        jobs: Vec<JobName>,
    },
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Node {
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
    /// Where to listen [default: 0.0.0.0:7070]
    #[arg(long, value_name = "[ADDR:]PORT", num_args = 0..=1)]
    pub listen: Option<String>,
    #[command(flatten)]
    pub invitation: nodes::Invite,
    /// Serve locks, mailboxes and names to commands that have --at
    #[arg(long)]
    pub share: bool,
    /// Time that guests get to leave after SIGTERM [default: 20]
    #[arg(long, hide_short_help = true, value_name = "SECONDS")]
    pub drain_seconds: Option<u64>,
    /// Serve one session on an inherited descriptor
    #[arg(long, value_name = "N", hide = true, conflicts_with = "listen")]
    pub embedded_fd: Option<i32>,
    /// Connect the home with this key to this account's daemon via standard input and output
    #[arg(long, value_name = "KEY", hide = true, conflicts_with_all = ["listen", "embedded_fd"])]
    pub bridge: Option<String>,
    /// Remove what logins of the home with this key have left in this account
    #[arg(long, value_name = "KEY", hide = true)]
    pub purge: Option<String>,
    /// Serve that home's requests about detached jobs on standard input and output
    #[arg(long, value_name = "KEY", hide = true)]
    pub detached: Option<String>,
    /// The login is to the user's own account, not to an allocation
    #[arg(long, hide = true, requires = "bridge")]
    pub own_account: bool,
    /// The daemon that has the session to resume
    #[arg(long, value_name = "LOCATOR", hide = true, requires = "bridge")]
    pub resume: Option<String>,
    /// Name of a separate daemon
    #[arg(long, value_name = "WORD", hide = true, requires = "bridge")]
    pub apart: Option<String>,
    /// Priority and limits of the home on that daemon
    #[arg(long, value_name = "OPTIONS", hide = true, requires = "apart")]
    pub limits: Option<String>,
    /// Log filter for standard error [default: warn]
    #[arg(long, value_name = "FILTER", hide_short_help = true)]
    pub log: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    #[command(flatten)]
    Edit(nodes::NodeListCommand),
    /// List nodes, as `afield nodes` does
    #[command(hide = true, alias = "ls")]
    List(Nodes),
    /// Open a shell in a Kubernetes pod, as `node add --kubernetes` arranges
    #[command(hide = true)]
    Pod(nodes::Pod),
    /// Open a shell on a machine of a Slurm allocation
    #[command(hide = true)]
    Step(crate::config::slurm::Step),
    /// Stop accepting new programs on this machine's node and exit after the last one
    Drain {
        /// Do not wait for exit
        #[arg(long)]
        no_wait: bool,
        /// Kill the guests that are still there after this time
        #[arg(long, value_name = "SECONDS", conflicts_with = "no_wait")]
        timeout: Option<u64>,
    },
}

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "The agent serves your files to nodes. `afield run` starts it, and it exits after a long idle period."
)]
pub struct Agent {
    #[command(subcommand)]
    pub command: Option<AgentCommand>,
    #[command(flatten)]
    pub run: AgentRun,
}

#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Run the agent in the foreground (the default)
    Run(AgentRun),
    /// Start a background agent if none runs
    Start,
    /// Keep in contact with a node that has detached jobs
    #[command(hide = true)]
    Contact {
        /// The node's name
        name: String,
        /// Its ssh address
        url: String,
    },
    /// Read the configuration again, without ending jobs
    Reload,
    /// Stop the agent
    Stop {
        /// Stop even if that kills processes on nodes
        #[arg(long)]
        force: bool,
    },
    /// Show the agent's status
    Status {
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Default, Args)]
pub struct AgentRun {
    /// Exit after this idle time; 0: never [default: 600; ssh: 10 h]
    #[arg(long, value_name = "SECONDS")]
    pub idle_seconds_max: Option<u64>,
    /// Request-handling threads per link [default: 4]
    #[arg(long, value_name = "N")]
    pub readers: Option<u64>,
    /// Log filter for standard error [default: warn]
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The key is created if missing and identifies this user on this machine, as home and\n\
                  as node. The first line is its fingerprint."
)]
pub struct Key {
    /// Print the fingerprint only
    #[arg(long)]
    pub fingerprint: bool,
}

#[derive(Debug, Subcommand)]
pub enum TrustCommand {
    /// At home: trust a node, for use with `run --on NAME`
    Add {
        /// Local name for the node
        name: String,
        /// HOST:PORT
        address: String,
        /// The node's key, from `afield key` there
        #[arg(required_unless_present = "ask")]
        fingerprint: Option<String>,
        /// Fetch the node's key and prompt for confirmation
        #[arg(long, conflicts_with = "fingerprint")]
        ask: bool,
    },
    /// At home: stop trusting a node
    Remove {
        /// Node name
        name: String,
    },
    /// On a node: admit a home
    Admit {
        /// The home's key, from `afield key` there
        fingerprint: String,
        /// Label for the home
        remark: Vec<String>,
        /// cpus=N,memory=SIZE,guests=N,priority=normal,hours=FROM-TO,devices=NAME
        #[arg(long, value_name = "OPTIONS")]
        options: Option<String>,
    },
    /// On a node: change a home's limits
    Limit {
        /// Key or remark
        home: String,
        /// Limits to change, such as cpus=4,memory=8G; NAME=none removes one, and `none` all
        #[arg(required = true)]
        options: Vec<String>,
    },
    /// On a node: revoke a home and end its sessions
    Revoke {
        /// Key or remark
        home: String,
    },
    /// List trusted nodes and admitted homes
    List {
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = "Tests each feature by using it, as home and as node. Exits with 1 if a required one\n\
                        is missing."
)]
pub struct Doctor {
    /// Check this node or range instead, and run a test job there
    pub node: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct Syscalls {
    /// Only these calls, by name or number
    #[arg(value_name = "CALL")]
    pub calls: Vec<String>,
    /// Print the page docs/reference/syscalls.md
    #[arg(long, conflicts_with = "calls")]
    pub markdown: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Without --prefix, installs where this user's shells, man(1) and systemd search, or under\n\
                  /usr/local for root. Prints each file's path."
)]
pub struct Setup {
    /// Install below DIR in package layout: DIR/share, DIR/lib
    #[arg(long, value_name = "DIR")]
    pub prefix: Option<PathBuf>,
    /// Install only the AppArmor profile for Ubuntu 24.04 (needs root)
    #[arg(long)]
    pub apparmor: bool,
    /// Install only a Jupyter kernel that computes on NODE
    #[arg(long, value_name = "NODE", conflicts_with = "apparmor")]
    pub jupyter: Option<String>,
    /// The kernel's interpreter
    #[arg(long, value_name = "PROGRAM", requires = "jupyter", default_value = "python3")]
    pub python: PathBuf,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print the effective values and where each comes from
    Show,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{CommandFactory, FromArgMatches};

    fn parse(arguments: &[&str]) -> Result<Cli, clap::Error> {
        let words = std::iter::once("afield").chain(arguments.iter().copied());
        Cli::from_arg_matches(&definition().try_get_matches_from(words)?)
    }

    fn run(arguments: &[&str]) -> Run {
        match parse(arguments).unwrap().command {
            Command::Run(run) => *run,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_after_the_command_are_passed_to_it() {
        let job = run(&[
            "run", "--on", "x", "ls", "-v", "--on", "y", "--config", "z", "--", "--help",
        ]);
        assert_eq!(job.on.as_deref(), Some("x"));
        assert!(!job.verbose);
        assert_eq!(
            job.command,
            ["ls", "-v", "--on", "y", "--config", "z", "--", "--help"]
        );
        assert_eq!(run(&["run", "-v", "--", "-odd", "--"]).command, ["-odd", "--"]);
        assert_eq!(run(&["run", "--", "--", "x"]).command, ["--", "x"]);
        assert_eq!(run(&["run", "sh", "-c", ""]).command, ["sh", "-c", ""]);
        assert!(run(&["run", "--spread", "make", "--spread"]).spread);
        assert!(parse(&["run"]).is_err());
        assert!(parse(&["run", "--on", "x"]).is_err());
        assert!(parse(&["run", "--unknown", "ls"]).is_err());
    }

    #[test]
    fn a_node_listens_or_is_embedded() {
        assert!(parse(&["node"]).is_ok());
        assert!(parse(&["node", "--embedded-fd", "3"]).is_ok());
        assert!(parse(&["node", "--listen", "127.0.0.1:1", "--embedded-fd", "3"]).is_err());
    }

    #[test]
    fn help_fits_a_screen() {
        let mut pages: Vec<Vec<String>> = vec![Vec::new()];
        while let Some(page) = pages.pop() {
            let mut command = &Cli::command();
            for name in &page {
                command = command.find_subcommand(name).unwrap();
            }
            let shown = command.get_subcommands().filter(|sub| !sub.is_hide_set());
            let names = shown.map(|sub| sub.get_name().to_owned());
            pages.extend(names.map(|name| page.iter().cloned().chain([name]).collect()));
            let mut arguments: Vec<&str> = page.iter().map(String::as_str).collect();
            arguments.push("-h");
            let text = parse(&arguments).unwrap_err().to_string();
            // The top-level help needs a line for each command.
            let most = if page.is_empty() { 60 } else { 24 };
            assert!(text.lines().count() <= most, "{text}");
            // The two pages that are read most also fit the narrowest terminal.
            let width = if page.is_empty() || page == ["run"] {
                80
            } else {
                100
            };
            assert!(text.lines().all(|line| line.chars().count() <= width), "{text}");
        }
    }
}
