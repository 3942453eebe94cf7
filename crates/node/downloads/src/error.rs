//! The reasons why a download ends early. Users see them in `afield explain`.

use std::io;

use afield_archives::Refusal;
use afield_link::downloads::End;
use afield_text::error_text;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the node's owner has not granted `network=yes`")]
    Forbidden,
    #[error("the jobs have ended")]
    Abandoned,
    #[error("the node's cache is too small for it; raise `cache=`")]
    SmallCache,
    #[error("the node's disk is too full")]
    FullDisk,
    #[error(transparent)]
    Address(#[from] Refusal),
    #[error("the node cannot reach {host}: {source}")]
    Unreachable { host: String, source: ureq::Error },
    #[error("the server has answered with status {0}")]
    Status(u16),
    #[error("the server redirects too often")]
    Redirects,
    #[error("the index has no such wheel")]
    NotListed,
    #[error("the index is malformed: {0}")]
    Index(#[from] serde_json::Error),
    #[error("it is slower than uploading")]
    Slow,
    #[error("it is far larger than the installed files")]
    TooLarge,
    #[error("it contains none of the installed files")]
    Unrelated,
    #[error("{0}")]
    Zip(#[from] zip::result::ZipError),
    #[error("{}", error_text(.0))]
    Io(io::Error),
}

impl Error {
    pub(crate) fn into_end(self) -> End {
        match self {
            Self::Abandoned => End::Abandoned,
            _ => End::Failed {
                concerns_host: matches!(self, Self::Forbidden | Self::Unreachable { .. } | Self::Slow),
                why: self.to_string(),
            },
        }
    }
}

/// Decoders pass on the errors of the readers below them.
impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
