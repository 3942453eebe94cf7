//! Why a step of a move, a swap or a checkpoint has failed.
//!
//! The messages follow the name of the process, as in "cannot move process 7: it has ended".

use std::io;
use std::path::PathBuf;

use afield_checkpoint::FileError;
use afield_dial::nodes::NodeError;
use afield_link::migration::Refusal;
use afield_link::wire::{WireError, plain_error};
use afield_linux::{Errno, inject};
use afield_proto::channel::ChannelError;
use thiserror::Error;

use crate::session::link::load_cache::LoadError;
use crate::session::{JoinError, SessionError};

/// A failure that is not retried. Steps that can meet a temporary obstacle return a [`Refusal`] instead.
#[derive(Debug, Error)]
pub(crate) enum MoveError {
    /// The process has state that prevents the move.
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("it has ended")]
    Ended,
    #[error("it has ended meanwhile")]
    EndedMeanwhile,
    #[error("it has left")]
    Left,
    #[error("the request was cancelled")]
    Cancelled,
    #[error("the job is resuming")]
    Resuming,
    /// A step has found the process in the wrong state. Holds what the process lacks, such as "is not stopped".
    #[error("it {0}")]
    OutOfStep(&'static str),
    #[error("it has to stay on its node (--stay, or an earlier move failed)")]
    Stays,
    #[error("an earlier attempt failed")]
    FailedBefore,
    #[error("it has descriptors of shared memory")]
    SharedDescriptors,
    #[error("it uses --encrypt, and its memory would put plaintext on home's disk")]
    Encrypted,
    #[error(
        "its monotonic clock is {seconds} s ahead of home's, which stops while home is suspended, \
         and it would be paused for that long; it can move to another node instead"
    )]
    ClockAhead { seconds: u64 },

    #[error("no connected machine has these features")]
    NoFeatures,
    #[error("neither home nor another node has enough free memory")]
    NoMemory,
    #[error("no other node has enough free memory, and `scheduling.compute_at_home` is false")]
    NoNode,
    #[error("node {0} is restricted")]
    RestrictedTarget(String),
    #[error("its node is restricted")]
    RestrictedSource,

    #[error("it has mapped {0}")]
    Mapped(UnusableFile),
    #[error("it executes {0}")]
    Executed(UnusableFile),
    #[error("it uses {0}")]
    Used(UnusableFile),
    #[error("its descriptor {0} refers to {1}")]
    Descriptor(u32, UnusableFile),
    #[error("one of its descriptors is unknown")]
    UnknownDescriptor,
    #[error("{} cannot be opened", .0.display())]
    Unopenable(PathBuf),
    #[error(
        "its open directory (descriptor {0}) would change its device and inode numbers: the node does not mount \
         that file system separately, which needs Linux 6.2 and a mount point at home"
    )]
    Renumbered(i32),
    #[error("no path leads to its working directory")]
    NoWorkingDirectory,
    #[error("its ids cannot be read")]
    UnreadableIds,
    #[error(
        "its groups are {process}, but the agent that would serve its files was started with {agent}: run \
         `afield agent stop` when no jobs run, and try again from a shell with its groups"
    )]
    OtherGroups { process: String, agent: String },
    #[error("its image does not fit")]
    ImageMismatch,
    #[error("its image: {0}")]
    UndecodableImage(afield_image::Error),

    /// The node's own reason, made safe to print.
    #[error("{0}")]
    RefusedByNode(String),
    #[error("node {node}: {source}")]
    Link { node: String, source: SessionError },
    #[error("node {0} does not answer")]
    Silent(String),
    #[error("node {0} is shutting down")]
    Draining(String),
    #[error("node {0} replied about a different process")]
    WrongProcess(String),
    #[error("node {0} announces memory that it does not send")]
    MissingMemory(String),

    /// The deputy's own reason.
    #[error("{0}")]
    RefusedByDeputy(String),
    #[error("its deputy: {0}")]
    DeputyChannel(ChannelError),
    #[error("its deputy does not answer")]
    DeputySilent,
    #[error("its deputy has ended")]
    DeputyEnded,
    #[error("it cannot execute {program}: {}", plain_error(*.errno))]
    DeputyProgram { program: String, errno: Errno },
    #[error("creating a trial process: it did not start")]
    NoTrialProcess,
    #[error("{program} cannot be executed at home: {source}")]
    Unexecutable { program: String, source: Box<Self> },

    #[error("{what}: {source}")]
    System { what: &'static str, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Image(#[from] afield_image::Error),
    #[error(transparent)]
    Inject(#[from] inject::Error),
    #[error(transparent)]
    Checkpoint(#[from] afield_checkpoint::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Connect(#[from] NodeError),
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error(transparent)]
    Wire(#[from] WireError),
}

impl MoveError {
    pub(super) const NOT_STOPPED: Self = Self::OutOfStep("is not stopped");
    pub(super) const NOT_ARRIVED: Self = Self::OutOfStep("has not arrived");
    pub(super) const NOT_SAVED: Self = Self::OutOfStep("is not in the checkpoint");

    /// Returns a function that names the subject of a failed system call.
    pub(super) fn system<E: Into<io::Error>>(what: &'static str) -> impl Fn(E) -> Self + Copy {
        move |error| Self::System {
            what,
            source: error.into(),
        }
    }

    pub(super) fn link(node: &str, error: impl Into<SessionError>) -> Self {
        Self::Link {
            node: node.to_owned(),
            source: error.into(),
        }
    }
}

impl From<MoveError> for Refusal {
    fn from(error: MoveError) -> Self {
        Self::new(error.to_string())
    }
}

/// A file that cannot follow its process. The messages are noun phrases, which [`MoveError`] embeds.
#[derive(Debug, Error)]
pub(crate) enum UnusableFile {
    #[error("{}, which has been removed or replaced", .0.display())]
    Replaced(PathBuf),
    #[error("{}, which has been unlinked", .0.display())]
    Unlinked(PathBuf),
    #[error("a file: {}", plain_error(*.0))]
    Unopenable(Errno),
    #[error(transparent)]
    Status(#[from] rustix::io::Errno),
    #[error(transparent)]
    NotLent(#[from] SessionError),
}
