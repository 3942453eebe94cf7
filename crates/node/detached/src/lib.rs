//! Runs detached jobs on a node: each sees a [snapshot](afield_snapshot) of home, under a layer that keeps its changes.
//!
//! This crate never depends on a session, and shares no state with the file client.
//!
//! ```text
//! home ── ssh ── gateway ── files in the store ── keeper ── runner ── the job's processes
//!                                                   └─ FUSE ◀── overlayfs ◀─────┘
//! ```
//!
//! | process | lives as long as | does |
//! |---|---|---|
//! | [`gateway`] | a login of home | answers home's requests, and starts keepers |
//! | `keeper` | a snapshot has unfinished jobs | serves the snapshot, mounts the layer, and starts the jobs in turn |
//! | runner, in `job` | its job | records the output, relays connections, and ends the job's processes |
//!
//! They share only the files of the `store`, and a `bell` says that those have changed. A gateway may therefore be newer than a keeper, and
//! any of them may be killed at any time.

mod bell;
mod builds;
pub mod gateway;
mod job;
mod keeper;
mod layer;
mod log;
mod output;
mod pool;
mod store;
mod tree;

use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use afield_snapshot::Id;
use afield_text::error_text;

use self::store::Snapshot;
pub use self::store::Store;

/// The first argument with which afield runs [`main`].
pub const SUBCOMMAND: &str = "detached-part";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{subject}: {}", error_text(source))]
    Io { subject: String, source: io::Error },
    #[error("the node does not have this job any more")]
    Unknown,
    /// The text has the cause and the remedy.
    #[error("{0}")]
    Refused(String),
}

type Result<T, E = Error> = std::result::Result<T, E>;

/// Names the subject of an I/O error.
trait About<T>: Sized {
    fn about(self, subject: impl Display) -> Result<T>;

    fn at(self, path: &Path) -> Result<T> {
        self.about(path.display())
    }
}

impl<T, E: Into<io::Error>> About<T> for Result<T, E> {
    fn about(self, subject: impl Display) -> Result<T> {
        self.map_err(|error| Error::Io {
            subject: subject.to_string(),
            source: error.into(),
        })
    }
}

/// Prepares another process for a snapshot. It runs this very program, even if an upgrade has removed its file.
fn part(role: &str, snapshot: &Snapshot) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("afield")
        .args([SUBCOMMAND, role])
        .arg(snapshot.directory());
    command
}

/// Runs such a process, and returns its exit status. It reads no settings, which may change during the night.
pub fn main(arguments: &[OsString]) -> Result<u8> {
    let unknown = || Error::Refused(format!("`{SUBCOMMAND}` is for afield's own use"));
    let [role, directory, rest @ ..] = arguments else {
        return Err(unknown());
    };
    let snapshot = Snapshot::at(PathBuf::from(directory)).ok_or_else(unknown)?;

    match (role.to_str(), rest) {
        (Some("keep"), []) => keeper::main(&snapshot).map(|()| 0),
        (Some("mount"), []) => keeper::mounts::mount_layer(&snapshot).map(|()| 0),
        (Some("run"), [job, devices @ ..]) => {
            job::main(&snapshot, Id::of_file(job.as_ref()).ok_or_else(unknown)?, devices)
        }
        _ => Err(unknown()),
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(work).map(drop).about("cannot start a thread")
}
