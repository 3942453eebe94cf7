//! Command-line definitions for inviting homes, and for adding and removing nodes.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Parser, Subcommand};

/// The port on which a node listens unless `--listen` names another.
pub const DEFAULT_PORT: u16 = 7070;

/// Not a doc comment, in which rustdoc would take the brackets for a link.
const NAMES: &str = "Node name, or a range such as 'lab[01-20]'";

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
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400), hide_short_help = true)]
    pub expires: u64,
}

#[derive(Debug, Subcommand)]
pub enum NodeListCommand {
    /// At home: test a node and save it under a name
    Add(NodeAdd),
    /// At home: change a saved node
    Set(NodeSet),
    /// At home: log in again, so that waiting jobs continue
    Login {
        #[arg(help = NAMES)]
        name: String,
    },
    /// At home: let a restricted node use more files
    Allow(NodeAllow),
    /// At home: delete a node's cache of your files, and its copies of temporary files
    Clear {
        #[arg(help = NAMES)]
        name: String,
    },
    /// At home: list your volumes on a node, copy from them, or remove them
    Volumes(NodeVolumes),
    /// At home: clear a node's cache of your files, and forget the node
    Remove {
        #[arg(help = NAMES)]
        name: String,
        /// Also remove all else that afield stores there for you; asks about volumes
        #[arg(long)]
        purge: bool,
    },
}

#[derive(Debug, Clone, Args)]
pub struct NodeAdd {
    /// `[USER@]HOST` to log in to, or a name for ADDRESS; `'lab[01-20]'` adds several
    #[arg(
        required_unless_present = "from",
        default_value = "",
        hide_default_value = true
    )]
    pub name: String,
    /// `USER@HOST`, `ssh://HOST`, or a line from `afield node --invite` (`-`: read it)
    #[arg(conflicts_with = "command")]
    pub address: Option<String>,
    /// Add the machines in FILE, one `[USER@]HOST` or `NAME ADDRESS` per line
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "command", "count", "idle_seconds", "slurm", "kubernetes"])]
    pub from: Option<PathBuf>,
    /// Give the node only system files, the toolchain and the working tree
    #[arg(long)]
    pub restrict: bool,
    /// Use the node for jobs without --on
    #[arg(long)]
    pub default: bool,
    /// Show this directory of the node to every job that starts there
    #[arg(long, value_name = "NODE_PATH[:PATH][:ro]", hide_short_help = true)]
    pub node_dir: Vec<String>,
    /// Priority and limits of your jobs there, such as priority=normal,cpus=4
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
    /// Run the node in a pod; COMMAND is then the options of `afield node pod`
    #[arg(long, conflicts_with_all = ["address", "slurm"])]
    pub kubernetes: bool,
    /// Command that starts a shell on the node, such as `srun --unbuffered sh`
    #[arg(last = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Clone, Parser)]
pub struct Pod {
    /// CPUs to request, fewer than a machine has
    #[arg(long, value_name = "QUANTITY", default_value = "2")]
    pub cpus: String,
    /// Memory to request
    #[arg(long, value_name = "QUANTITY", default_value = "4Gi")]
    pub memory: String,
    /// Image with a shell and basic tools
    #[arg(long, default_value = "busybox:1.37")]
    pub image: String,
    /// The device plugin's name for /dev/fuse
    #[arg(long, value_name = "RESOURCE", default_value = "devic.es/fuse")]
    pub fuse: String,
    /// Strategic merge patch for the pod, such as tolerations or volumes
    #[arg(long, value_name = "FILE")]
    pub patch: Option<PathBuf>,
    /// Namespace of the pod [default: that of kubectl]
    #[arg(long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Context in the kubeconfig [default: that of kubectl]
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Only print the pod's manifest
    #[arg(long)]
    pub print: bool,
}

#[derive(Debug, Args)]
#[command(
    override_usage = "afield node set [OPTIONS] NAME [LIMIT]... [-- COMMAND...]",
    group = ArgGroup::new("changes").required(true).multiple(true)
)]
pub struct NodeSet {
    #[arg(help = NAMES)]
    pub name: String,
    /// Limits to change, such as priority=normal; NAME=none removes one, and `none` all
    #[arg(value_name = "LIMIT", group = "changes")]
    pub limits: Vec<String>,
    /// The same as LIMIT
    #[arg(long, value_name = "OPTIONS", group = "changes", hide_short_help = true)]
    pub options: Option<String>,
    /// `USER@HOST`, `ssh://HOST[:PORT]`, or HOST:PORT for a trusted node
    #[arg(long, group = "changes", conflicts_with = "command")]
    pub address: Option<String>,
    /// Give the node only system files, the toolchain and the working tree
    #[arg(long, group = "changes", conflicts_with = "no_restrict")]
    pub restrict: bool,
    /// Replace the node's directories that every job there sees; `none` removes them
    #[arg(
        long,
        value_name = "NODE_PATH[:PATH][:ro]",
        group = "changes",
        hide_short_help = true
    )]
    pub node_dir: Vec<String>,
    /// Let the node use all your files
    #[arg(long, group = "changes")]
    pub no_restrict: bool,
    /// Use the node for jobs without --on
    #[arg(long, group = "changes")]
    pub default: bool,
    /// Number of nodes that COMMAND can provide
    #[arg(long, value_name = "N", group = "changes")]
    pub count: Option<u32>,
    /// Idle time after which COMMAND is stopped
    #[arg(long, value_name = "N", group = "changes")]
    pub idle_seconds: Option<u32>,
    /// Command that starts a shell on the node
    #[arg(last = true, group = "changes")]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("paths").required(true).multiple(true))]
pub struct NodeAllow {
    #[arg(help = NAMES)]
    pub name: String,
    /// Let it read PATH and everything below
    #[arg(long, value_name = "PATH", group = "paths")]
    pub read: Vec<PathBuf>,
    /// Let it read and write PATH and everything below
    #[arg(long, value_name = "PATH", group = "paths")]
    pub write: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct NodeVolumes {
    #[arg(help = NAMES)]
    pub name: String,
    /// Delete the volume that jobs see at DIR, with all its files
    #[arg(long, value_name = "DIR", group = "action")]
    pub remove: Vec<PathBuf>,
    /// Copy paths, or the matches of patterns, from a volume to home
    #[arg(long, value_name = "PATH", num_args = 1.., group = "action")]
    pub copy: Vec<PathBuf>,
    /// With --copy: replace newer files too, and copy growing logs
    #[arg(long, requires = "copy", conflicts_with_all = ["remove", "adopt", "prune", "json"])]
    pub force: bool,
    /// Offer to delete the volumes of removed projects, and cleaned files
    #[arg(long, group = "action")]
    pub prune: bool,
    /// With --prune: delete them without asking
    #[arg(long, requires = "prune", conflicts_with_all = ["remove", "copy", "adopt", "json"])]
    pub yes: bool,
    /// Give the volume at DIR to the project that is there now
    #[arg(long, value_name = "DIR", group = "action")]
    pub adopt: Option<PathBuf>,
    /// With --adopt: move the volume from this former path
    #[arg(long, value_name = "DIR", requires = "adopt", conflicts_with_all = ["remove", "copy", "prune", "json"])]
    pub from: Option<PathBuf>,
    /// Print JSON
    #[arg(long, group = "action")]
    pub json: bool,
}
