//! The architecture and page size, which must be equal on both sides of a move.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The architecture's name, as `uname -m` prints it.
pub const NAME: &str = std::env::consts::ARCH;

/// The smallest page size of any machine. Every other is a multiple of it.
pub const PAGE_BYTES_MIN: u64 = 4096;

/// Returns the size of a page on this machine. It makes no system call.
pub fn page_bytes() -> u64 {
    crate::memory::page_bytes()
}

/// A machine's architecture and page size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    pub architecture: String,
    pub page_bytes: u64,
}

impl Platform {
    /// Describes this machine.
    pub fn local() -> Self {
        Self {
            architecture: NAME.to_owned(),
            page_bytes: page_bytes(),
        }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} with {}K pages",
            self.architecture.escape_debug(),
            self.page_bytes >> 10
        )
    }
}
