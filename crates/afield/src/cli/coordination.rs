//! Commands for programs that work together: locks, mail, names, and the log.

use std::ffi::OsString;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
#[command(
    override_usage = "afield lock [OPTIONS] NAME [--] COMMAND [ARGUMENT]...",
    after_help = "COMMAND finds the lock's fencing number in AFIELD_LOCK_TOKEN. Exit status: the command's; that of\n\
                  -E if the lock was not acquired in time."
)]
pub struct Lock {
    /// Hold it together with others who share it
    #[arg(short, long)]
    pub shared: bool,
    /// Hold it alone, which is the default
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
    /// Wait no longer than this
    #[arg(short, long, visible_alias = "timeout", value_name = "SECONDS", value_parser = seconds)]
    pub wait: Option<f64>,
    /// Exit status if the lock cannot be had
    #[arg(short = 'E', long, value_name = "STATUS", default_value_t = 1)]
    pub conflict_exit_code: u8,
    /// Keep it for so long if this machine is cut off [default: 10]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub lease: Option<f64>,
    /// Give it back when COMMAND ends, whatever its children do
    #[arg(short = 'o', long)]
    pub close: bool,
    /// Execute COMMAND in place of this process
    #[arg(short = 'F', long, conflicts_with = "close")]
    pub no_fork: bool,
    /// Run this by the shell
    #[arg(
        short = 'c',
        long = "command",
        value_name = "TEXT",
        conflicts_with = "command"
    )]
    pub shell: Option<OsString>,
    /// Have these nodes give it, by majority
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with_all = ["no_fork", "lease"])]
    pub at: Vec<String>,
    /// Who gives it [default: home; with --at: agreed]
    #[arg(
        long,
        value_enum,
        value_name = "home|agreed|token",
        hide_possible_values = true
    )]
    pub kind: Option<LockKind>,
    /// Only tell if TOKEN holds it, by exit status 0 or 1
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["command", "shell"])]
    pub check: Option<u64>,
    /// The lock
    #[arg(hide = true)]
    pub name: String,
    /// The command and its arguments
    #[arg(hide = true, trailing_var_arg = true, required_unless_present_any = ["shell", "check"], value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Who gives a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LockKind {
    /// Home's agent.
    Home,
    /// A majority of nodes.
    Agreed,
    /// The same; but home keeps it for its next programs until another home wants it.
    Token,
}

#[derive(Debug, Args)]
pub struct Locks {
    /// Those that this node gives
    #[arg(long, value_name = "NODE")]
    pub at: Option<String>,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
}

/// How long something is waited for.
#[derive(Debug, Default, Args)]
pub struct Patience {
    /// Fail rather than wait
    #[arg(short, long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// Wait no longer than this
    #[arg(short, long, value_name = "SECONDS", value_parser = seconds)]
    pub wait: Option<f64>,
}

#[derive(Debug, Args)]
#[command(after_help = "A mailbox is created on first use. Exit status 1: timed out, or no receiver.")]
pub struct Mail {
    /// Mailboxes of this node, which several homes may trust
    #[arg(long, global = true, value_name = "NODE")]
    pub at: Option<String>,
    #[command(subcommand)]
    pub command: MailCommand,
}

#[derive(Debug, Subcommand)]
pub enum MailCommand {
    /// Send a message
    Send {
        #[command(flatten)]
        patience: Patience,
        /// Only to a receiver that waits: the mailbox does not keep it
        #[arg(long)]
        direct: bool,
        /// Wait until a receiver has it
        #[arg(long)]
        received: bool,
        /// Do not wait for anything: it may be lost
        #[arg(long, conflicts_with_all = ["received", "wait", "no_wait"])]
        unacknowledged: bool,
        /// The mailbox
        name: String,
        /// The message [default: standard input]
        message: Option<OsString>,
    },
    /// Send a message and print the answer
    Call {
        #[command(flatten)]
        patience: Patience,
        /// Only to a receiver that waits: the mailbox does not keep it
        #[arg(long)]
        direct: bool,
        /// The mailbox
        name: String,
        /// The message [default: standard input]
        message: Option<OsString>,
    },
    /// Print a message, or have a command process it
    #[command(
        override_usage = "afield mail receive [OPTIONS] NAME [[--] COMMAND [ARGUMENT]...]",
        after_help = "COMMAND reads the message from its standard input. Its output is the reply if the message\n\
                      is a call. If it fails, the message stays in the mailbox."
    )]
    Receive {
        #[command(flatten)]
        patience: Patience,
        /// Go on with the next message
        #[arg(short, long)]
        follow: bool,
        /// The mailbox
        name: String,
        /// The command and its arguments
        #[arg(trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<OsString>,
    },
    /// Make sockets for programs: each packet is a message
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
    /// Names of these nodes, which several homes may trust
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
        /// Its version, for example 2.1
        #[arg(long, value_name = "VERSION")]
        version: Option<String>,
        /// Where it serves, for example HOST:PORT
        #[arg(long, value_name = "ADDRESS")]
        address: Option<String>,
        /// Only for these homes, by their keys as `afield key` shows them
        #[arg(long = "for", value_name = "KEY,...", value_delimiter = ',')]
        homes: Vec<String>,
        /// Its name
        key: String,
        /// The command and its arguments
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<OsString>,
    },
    /// Print the address of a service, or its id if it has none
    #[command(after_help = "If several services share a name, lookups rotate among them.")]
    Find {
        #[command(flatten)]
        patience: Patience,
        /// Only this version: 2 is any 2.x
        #[arg(long, value_name = "VERSION", requires = "key")]
        version: Option<String>,
        /// By its unique id
        #[arg(long, conflicts_with = "key")]
        id: Option<String>,
        /// By its process, with `NODE:` if it has to compute there
        #[arg(long, value_name = "[NODE:]PID", conflicts_with_all = ["key", "id"])]
        pid: Option<String>,
        /// Print all, one a line
        #[arg(long)]
        all: bool,
        /// Its name
        #[arg(required_unless_present_any = ["id", "pid"])]
        key: Option<String>,
    },
    /// Print when services of a name come and go
    Watch {
        /// The name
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
    /// Go on with what happens next
    #[arg(short, long)]
    pub follow: bool,
    /// Only what is later than this logical time
    #[arg(long, value_name = "TIME", default_value_t = 0)]
    pub after: u64,
    /// Print a JSON object a line
    #[arg(long)]
    pub json: bool,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds >= 0.0 => Ok(seconds),
        _ => Err("not a number of seconds".to_owned()),
    }
}
