//! The options of `afield recover`.

use std::path::PathBuf;

use afield_linux::Pid;
use clap::Args;

#[derive(Debug, Args)]
#[command(
    after_help = "A node keeps the writes that it could not deliver, and afield fetches them at the next contact.\n\
                        Your own files are never changed."
)]
pub struct Recover {
    /// Only the writes of the job that had this pid
    pub job: Option<Pid>,
    /// First fetch all that NODE has kept for your key, also for other machines
    #[arg(long, value_name = "NODE")]
    pub on: Option<String>,
    /// Copy each file to DIR/JOB, and apply its saved writes to the copy
    #[arg(long, value_name = "DIR", group = "action")]
    pub to: Option<PathBuf>,
    /// Delete the saved writes
    #[arg(long, group = "action")]
    pub discard: bool,
    /// Kill a job that still runs on a node although its home has restarted
    #[arg(long, value_name = "PID", group = "action", conflicts_with = "job")]
    pub end: Option<Pid>,
    /// List the files that a job may have read during an outage, and that will get a new modification time
    #[arg(long, group = "action", conflicts_with_all = ["job", "on"])]
    pub stale: bool,
    /// Leave the modification times of the files that --stale lists as they are
    #[arg(long, group = "action", conflicts_with_all = ["job", "on"])]
    pub dismiss: bool,
    /// Print a JSON array
    #[arg(long, group = "action")]
    pub json: bool,
}
