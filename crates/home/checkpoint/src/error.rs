//! Errors in taking and restoring checkpoints.

use std::fmt::Display;
use std::io;

use afield_link::migration::Refusal;

/// The reason why a checkpoint was not taken or not restored.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] crate::FileError),
    #[error(transparent)]
    Image(#[from] afield_image::Error),
    #[error(transparent)]
    Agent(#[from] afield_proto::client::ClientError),
    /// A system call failed. `what` names the file concerned, or the step of the checkpoint or restore.
    #[error("{what}: {source}")]
    System { what: String, source: io::Error },
    #[error("the checkpoint's state is inconsistent")]
    Inconsistent,
    /// The checkpoint or restore is not possible. Holds the reason, worded for the user.
    #[error("{0}")]
    Refused(String),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::new(error.to_string())
    }
}

/// Adds the name of a file or step to a system call's error.
pub(crate) trait Context<T> {
    fn context(self, what: impl Display) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> Result<T, Error> {
        self.map_err(|source| Error::System {
            what: what.to_string(),
            source: source.into(),
        })
    }
}

/// Returns `items[index]` for an index read from a checkpoint file. Fails instead of panicking if the index
/// is out of range.
pub(crate) fn item<T>(items: &[T], index: usize) -> Result<&T, Error> {
    items.get(index).ok_or(Error::Inconsistent)
}
