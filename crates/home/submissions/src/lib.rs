//! Home's side of detached jobs: takes a [snapshot](afield_snapshot), answers its misses, and brings the results home.
//!
//! This crate never uses the agent's sessions or the file service's state. It prints nothing.
//!
//! | module | purpose |
//! |---|---|
//! | [`selection`] | decides what goes to the node beforehand |
//! | `scan`, `hashes` | read and hash those files |
//! | [`capture`] | sends the part of a snapshot that must precede its job |
//! | [`contact`] | the background process that keeps one login to a node, sends the rest, and answers misses |
//! | [`client`] | how commands reach a node through that process |
//! | [`records`] | what home remembers of nodes and snapshots |
//! | [`results`] | applies a job's changes to home's files |

pub mod capture;
pub mod client;
pub mod contact;
mod hashes;
pub mod records;
pub mod results;
mod scan;
pub mod selection;

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use afield_sync::Mutex;
use afield_text::error_text;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{subject}: {}", error_text(source))]
    Io { subject: String, source: io::Error },
    /// The node cannot be reached, or makes no sense. A request may have taken effect even so.
    #[error("node {node}: {why}")]
    Node { node: String, why: String },
    /// The node has answered with an error.
    #[error("node {node}: {why}")]
    Refused { node: String, why: String },
    #[error("{} has changed just now: repeat the command", .0.display())]
    Changed(PathBuf),
    #[error(transparent)]
    Git(#[from] afield_git::GitError),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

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

/// Number of requests with data that are outstanding at once, so that the link does not idle for a round trip after each.
const STREAMS: usize = 4;

/// Does the `work` for each item, on so many threads. The first error ends it.
fn in_parallel<T: Send>(
    threads: usize,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> Result<()> + Sync,
) -> Result<()> {
    let threads = items.size_hint().1.map_or(threads, |count| count.min(threads));
    let items = <Mutex<_>>::new(Some(items));
    let run = || {
        let next = || items.lock().as_mut()?.next();
        let result = std::iter::from_fn(next).try_for_each(&work);
        result.inspect_err(|_| *items.lock() = None)
    };

    std::thread::scope(|scope| {
        // Fewer threads only take longer.
        let others =
            Vec::from_iter((1..threads).flat_map(|_| std::thread::Builder::new().spawn_scoped(scope, run)));
        let own = run();
        others
            .into_iter()
            .flat_map(|thread| thread.join())
            .fold(own, Result::and)
    })
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(work).map(drop).about("cannot start a thread")
}

/// Returns 16 hexadecimal digits that stand for `text` in a file's name.
fn digest(text: &[u8]) -> String {
    afield_text::hexadecimal(&afield_snapshot::hash(text)[..8])
}
