//! Command failures: a message and an exit code that follows env(1).

use std::ffi::OsStr;
use std::fmt::Display;
use std::io;
use std::path::Path;

/// Formats a [`Failure::internal`].
macro_rules! failure {
    ($($format:tt)*) => { $crate::failure::Failure::internal(format!($($format)*)) };
}

/// Returns from the function with a [`failure!`].
macro_rules! bail {
    ($($format:tt)*) => { return Err(failure!($($format)*)) };
}

pub use afield_text::error_text;

/// Exit code when afield itself fails.
pub const EXIT_INTERNAL: u8 = 125;
/// Exit code of a command that was found but cannot be executed.
pub const NOT_EXECUTABLE: u8 = 126;
/// Exit code of a command that was not found.
pub const NOT_FOUND: u8 = 127;

/// An error message for the user, with an exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The message, which should state what failed, why, and how to fix it.
    pub message: String,
    /// The process exit code.
    pub code: u8,
}

impl Failure {
    /// Creates a failure of afield itself, with exit code 125.
    pub fn internal(message: impl Display) -> Self {
        Self {
            message: message.to_string(),
            code: EXIT_INTERNAL,
        }
    }

    /// Creates a failure of afield itself from an I/O error that needs no subject.
    pub fn io(error: io::Error) -> Self {
        Self::internal(error_text(&error))
    }

    /// Creates the failure for an `error` in executing `program`.
    pub fn not_started(program: &OsStr, error: &io::Error) -> Self {
        Self {
            message: format!("{}: {}", program.display(), error_text(error)),
            code: match error.kind() {
                io::ErrorKind::NotFound => NOT_FOUND,
                _ => NOT_EXECUTABLE,
            },
        }
    }
}

/// Lets `?` turn these errors into failures of afield itself.
macro_rules! own {
    ($($error:ty),* $(,)?) => {
        $(impl From<$error> for $crate::failure::Failure {
            fn from(error: $error) -> Self {
                Self::internal(error)
            }
        })*
    };
}

own!(
    afield_agent::AgentError,
    afield_proto::client::ClientError,
    afield_proto::runtime::RuntimeError,
    afield_link::secure::files::FileError,
);

/// Returns a function that reports an I/O error as `PATH: ERROR`.
pub fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    about(path.display())
}

/// Returns a function that reports an I/O error as `SUBJECT: ERROR`.
pub fn about(subject: impl Display) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::internal(format!("{subject}: {}", error_text(&error)))
}
