//! Command-line definitions for inviting homes, and for adding and removing nodes.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

/// The port on which a node listens unless `--listen` names another.
pub const DEFAULT_PORT: u16 = 7070;

// The options of `afield node` that create an invitation.
#[derive(Debug, Args)]
pub struct Invite {
    /// Print a one-time invitation for `afield node add`
    #[arg(long)]
    pub invite: bool,
    /// Limits of the invited home, such as cpus=4,memory=8G
    #[arg(long, value_name = "OPTIONS", requires = "invite")]
    pub options: Option<String>,
    /// Lifetime of the invitation
    #[arg(long, value_name = "SECONDS", requires = "invite", default_value_t = 600)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub expires: u64,
}

#[derive(Debug, Subcommand)]
pub enum NodeListCommand {
    /// At home: test a node and save it under a name
    Add(NodeAdd),
    /// At home: let a restricted node use more files
    Allow(NodeAllow),
    /// At home: forget a node
    Remove {
        /// Node name
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct NodeAdd {
    /// Name for `run --on NAME`
    pub name: String,
    /// `ssh://[USER@]HOST[:PORT]`, or a line from `afield node --invite` (`-`: read it)
    #[arg(required_unless_present_any = ["command", "slurm"], conflicts_with = "command")]
    pub address: Option<String>,
    /// Give the node only system files, the toolchain and the working tree
    #[arg(long)]
    pub restrict: bool,
    /// Use the node for jobs without --on
    #[arg(long)]
    pub default: bool,
    /// Priority and limits of your guests there, such as priority=normal,cpus=4
    #[arg(long, value_name = "OPTIONS")]
    pub options: Option<String>,
    /// Number of nodes that COMMAND can provide [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "address")]
    pub count: Option<u32>,
    /// Idle time after which COMMAND is stopped [default: 60]
    #[arg(long, value_name = "N", conflicts_with = "address")]
    pub idle_seconds: Option<u32>,
    /// Request the node from Slurm; COMMAND is then the options of srun
    #[arg(long, conflicts_with = "address")]
    pub slurm: bool,
    /// Command that starts a shell on the node, such as `srun --unbuffered sh`
    #[arg(last = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("paths").required(true).multiple(true))]
pub struct NodeAllow {
    /// Node name
    pub name: String,
    /// Let it read PATH and everything below
    #[arg(long, value_name = "PATH", group = "paths")]
    pub read: Vec<PathBuf>,
    /// Let it read and write PATH and everything below
    #[arg(long, value_name = "PATH", group = "paths")]
    pub write: Vec<PathBuf>,
}
