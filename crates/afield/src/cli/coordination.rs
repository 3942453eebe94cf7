//! Command-line definitions of the coordination commands: locks, mail, names and the event log.

use std::ffi::OsString;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
#[command(
    override_usage = "afield lock [OPTIONS] NAME [--] COMMAND [ARGUMENT]...",
    after_help = "COMMAND finds the lock's fencing number in AFIELD_LOCK_TOKEN. Exit status: the command's; that of\n\
                  -E if the lock was not acquired in time."
)]
pub struct Lock {
    /// Take a shared lock
    #[arg(short, long)]
    pub shared: bool,
    /// Take an exclusive lock (default)
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with = "shared")]
    pub exclusive: bool,
    /// Fail rather than wait
    #[arg(
        short,
        long,
        visible_alias = "nonblock",
        alias = "nb",
        conflicts_with = "wait"
    )]
    pub no_wait: bool,
    /// Maximum time to wait
    #[arg(short, long, visible_alias = "timeout", value_name = "SECONDS", value_parser = seconds)]
    pub wait: Option<f64>,
    /// Exit status on conflict or timeout
    #[arg(short = 'E', long, value_name = "STATUS", default_value_t = 1)]
    pub conflict_exit_code: u8,
    /// How long the lock survives a disconnection [default: 10]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub lease: Option<f64>,
    /// Unlock when COMMAND exits, even if its children remain
    #[arg(short = 'o', long)]
    pub close: bool,
    /// Execute COMMAND in place of this process
    #[arg(short = 'F', long, conflicts_with = "close")]
    pub no_fork: bool,
    /// Run TEXT in a shell
    #[arg(
        short = 'c',
        long = "command",
        value_name = "TEXT",
        conflicts_with = "command"
    )]
    pub shell: Option<OsString>,
    /// Lock on a majority of these nodes
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with_all = ["no_fork", "lease"])]
    pub at: Vec<String>,
    /// Lock type [default: home; with --at: agreed]
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        value_name = "home|agreed|token",
        hide_possible_values = true
    )]
    pub kind: Option<LockKind>,
    /// Only test if TOKEN holds the lock; exit 0 or 1
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["command", "shell"])]
    pub check: Option<u64>,
    /// Lock name
    #[arg(hide = true)]
    pub name: String,
    /// The command and its arguments
    #[arg(hide = true, trailing_var_arg = true, required_unless_present_any = ["shell", "check"], value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// The authority that grants a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LockKind {
    /// Granted by home's agent.
    Home,
    /// Granted by a majority of nodes.
    Agreed,
    /// Granted by a majority of nodes, then cached at home until another home asks.
    Token,
}

#[derive(Debug, Args)]
pub struct Locks {
    /// List this node's locks
    #[arg(long, value_name = "NODE")]
    pub at: Option<String>,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
}

/// Timeout options.
#[derive(Debug, Default, Args)]
pub struct WaitOptions {
    /// Fail rather than wait
    #[arg(short, long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// Maximum time to wait
    #[arg(short, long, value_name = "SECONDS", value_parser = seconds)]
    pub wait: Option<f64>,
}

#[derive(Debug, Args)]
#[command(after_help = "A mailbox is created on first use. Exit status 1: timed out, or no receiver.")]
pub struct Mail {
    /// Use this node's mailboxes, shared between homes
    #[arg(long, global = true, value_name = "NODE")]
    pub at: Option<String>,
    #[command(subcommand)]
    pub command: MailCommand,
}

// The arguments that `mail send` and `mail call` share.
#[derive(Debug, Args)]
pub struct Outgoing {
    #[command(flatten)]
    pub patience: WaitOptions,
    /// Deliver only to a waiting receiver; do not queue
    #[arg(long)]
    pub direct: bool,
    /// The mailbox
    pub name: String,
    /// The message [default: standard input]
    pub message: Option<OsString>,
}

#[derive(Debug, Subcommand)]
pub enum MailCommand {
    /// Send a message
    Send {
        #[command(flatten)]
        mail: Outgoing,
        /// Wait until it is received
        #[arg(long)]
        received: bool,
        /// Exit without waiting for confirmation; the message may be lost
        #[arg(long, conflicts_with_all = ["received", "wait", "no_wait"])]
        unacknowledged: bool,
    },
    /// Send a message and print the reply
    Call(Outgoing),
    /// Print a message, or have a command process it
    #[command(
        override_usage = "afield mail receive [OPTIONS] NAME [[--] COMMAND [ARGUMENT]...]",
        after_help = "COMMAND reads the message from its standard input. Its output is the reply if the message\n\
                      is a call. If it fails, the message stays in the mailbox."
    )]
    Receive {
        #[command(flatten)]
        patience: WaitOptions,
        /// Keep receiving messages
        #[arg(short, long)]
        follow: bool,
        /// The mailbox
        name: String,
        /// The command and its arguments
        #[arg(trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<OsString>,
    },
    /// Create a mailbox's sockets; one packet per message
    Open {
        /// The mailbox
        name: String,
    },
    /// List mailboxes that have messages or receivers
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
pub struct Name {
    /// Use these nodes' registries, shared between homes
    #[arg(long, global = true, value_name = "NODE,...", value_delimiter = ',')]
    pub at: Vec<String>,
    #[command(subcommand)]
    pub command: NameCommand,
}

#[derive(Debug, Subcommand)]
pub enum NameCommand {
    /// Register a service while a command runs
    #[command(
        override_usage = "afield name publish [OPTIONS] KEY [--] COMMAND [ARGUMENT]...",
        after_help = "COMMAND finds the service's unique id in AFIELD_SERVICE_ID."
    )]
    Publish {
        /// Service version, such as 2.1
        #[arg(long, value_name = "VERSION")]
        version: Option<String>,
        /// Service address, for example HOST:PORT
        #[arg(long, value_name = "ADDRESS")]
        address: Option<String>,
        /// Restrict to these homes, by their keys from `afield key`
        #[arg(long = "for", value_name = "KEY,...", value_delimiter = ',')]
        homes: Vec<String>,
        /// Service name
        key: String,
        /// The command and its arguments
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<OsString>,
    },
    /// Print the address of a service, or its id if it has none
    #[command(after_help = "If several services share a name, lookups rotate among them.")]
    Find {
        #[command(flatten)]
        patience: WaitOptions,
        /// Version filter: 2 matches 2.x
        #[arg(long, value_name = "VERSION", requires = "key")]
        version: Option<String>,
        /// Find by ID
        #[arg(long, conflicts_with = "key")]
        id: Option<String>,
        /// Find by process; with `NODE:`, only if it runs there
        #[arg(long, value_name = "[NODE:]PID", conflicts_with_all = ["key", "id"])]
        pid: Option<String>,
        /// Print all matches
        #[arg(long)]
        all: bool,
        /// Service name
        #[arg(required_unless_present_any = ["id", "pid"])]
        key: Option<String>,
    },
    /// Watch a name's services start and stop
    Watch {
        /// Service name
        key: String,
    },
    /// List all services
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = "The first column is logical time: it orders causes before their effects, regardless of the\n\
                  machines' clocks."
)]
pub struct Log {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show only events after this logical time
    #[arg(long, value_name = "TIME", default_value_t = 0)]
    pub after: u64,
    /// Print JSON Lines
    #[arg(long)]
    pub json: bool,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds >= 0.0 => Ok(seconds),
        _ => Err("not a number of seconds".to_owned()),
    }
}
