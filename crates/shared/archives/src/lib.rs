//! Describes the public archives from which software at home was installed, and decides which addresses a node may request.
//!
//! This crate does no I/O. Home finds the archives with `installers`, and the node fetches them with `downloads`.

mod hosts;
mod wheel;

use serde::{Deserialize, Serialize};

pub use self::hosts::{Host, Hosts, Refusal};
pub use self::wheel::{Wheel, normalized_name};

/// Where a node gets an archive.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Source {
    /// The URL that the installer has recorded.
    Address(String),
    /// The node looks the wheel up at pypi.org, which thereby learns its name.
    Index(Wheel),
}

impl Source {
    /// Returns the URL of the first request.
    pub fn first_address(&self) -> String {
        match self {
            Self::Address(address) => address.clone(),
            Self::Index(wheel) => format!("https://pypi.org/simple/{}/", normalized_name(&wheel.name)),
        }
    }
}

/// How an archive contains its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Format {
    /// The download is the file itself.
    File,
    Zip,
    TarGzip,
    /// A zip archive of tar archives that are compressed with zstd.
    Conda,
}
