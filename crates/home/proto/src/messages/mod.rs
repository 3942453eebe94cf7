//! The protocol between the agent and its clients, including deputies. Messages are encoded with serde and
//! sent in control frames.
//!
//! Both sides first send a [`Greeting`]. The client then sends one [`Request`]. After [`Request::Run`] the
//! client becomes the deputy of the job's first process. The connection then carries [`ToDeputy`] and
//! [`FromDeputy`] messages, and forwarded calls and operations in the format used between home and nodes.

mod deputy;
mod requests;
mod supervisor;
mod volumes;

use serde::{Deserialize, Serialize};

pub use self::deputy::{FromDeputy, LockRecord, LockRequest, LossCause, Lost, RestoreSpec, ToDeputy};
pub use self::requests::{
    Answer, Holdings, ProjectSettings, ProjectVolumes, Recovery, Remedies, Request, Retirement, RunRequest,
    SANDBOXES_MAX,
};
pub use self::supervisor::{Capacity, FromSupervisor, RemoteProgress, RemoteUsage, ToSupervisor};
pub use self::volumes::{Outlasted, VolumeChoices};

/// Version of the protocol between the agent and its local clients.
pub const PROTOCOL: u32 = 54;

/// The handshake message that each side sends first.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Greeting {
    /// The sender's [`PROTOCOL`]. Must be the first field, so that every version can read it.
    pub protocol: u32,
    /// The sender's afield version.
    pub version: String,
}

impl Greeting {
    /// Returns the handshake message with this binary's protocol and program versions.
    pub fn ours() -> Self {
        Self {
            protocol: PROTOCOL,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Returns whether the peer's protocol and program versions match ours.
    pub fn is_compatible(&self) -> bool {
        let ours = Self::ours();
        (self.protocol, &self.version) == (ours.protocol, &ours.version)
    }
}
