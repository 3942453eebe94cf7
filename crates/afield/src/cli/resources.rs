//! The options of `afield run` that ask for a node's directories and network.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Default, Clone, PartialEq, Args)]
#[command(next_help_heading = "Data on the node")]
pub struct ResourceOptions {
    /// Let the job use a directory of the node, at PATH if that is given. `none` leaves out the directories that are
    /// saved with the node
    #[arg(long, value_name = "NODE_PATH[:PATH][:ro]", hide_short_help = true)]
    pub node_dir: Vec<OsString>,
    /// Keep the files in DIR on the node, also for later jobs; see `afield node volumes`
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub node_volume: Vec<PathBuf>,
    /// Make outgoing TCP connections from the node, instead of through this machine
    #[arg(long, hide_short_help = true)]
    pub node_network: bool,
}
