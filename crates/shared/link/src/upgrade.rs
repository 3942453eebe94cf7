//! Advice for a home and a node that run different versions.
//!
//! Protocol numbers decide which side is older: two builds can have the same package version.

use std::fmt;

use afield_rpc::BindError;

use crate::PROTOCOL;

/// Identifies either home or the node in a version mismatch. The `Display` output explains how to upgrade
/// afield on that machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The machine that starts jobs.
    Home,
    /// The machine that lends its CPUs.
    Node,
}

impl Side {
    fn peer(self) -> Self {
        match self {
            Self::Home => Self::Node,
            Self::Node => Self::Home,
        }
    }

    /// Returns the side, home or node, that runs the older version of afield. `self` is the local side.
    /// `peer_protocol` must differ from the local protocol version.
    pub fn older(self, peer_protocol: u32) -> Self {
        if peer_protocol < PROTOCOL {
            self.peer()
        } else {
            self
        }
    }

    /// Works out from an RPC interface mismatch which side runs the older afield. `self` is the local side:
    /// home or the node.
    pub fn older_by_interface(self, error: &BindError) -> Self {
        match error {
            BindError::Version { ours, theirs, .. } if theirs > ours => self,
            _ => self.peer(),
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Home => {
                "upgrade home: replace its afield with a copy of the node's, then run `afield agent stop`"
            }
            Self::Node => {
                "upgrade the node: replace its afield with a copy of home's, then restart `afield node`"
            }
        })
    }
}

/// Builds a node's error message for a home with a different protocol version. The message gives the node's
/// afield version, then advice on upgrading. The node must supply the advice because the oldest homes print
/// this message without advice of their own.
pub fn refusal(home_protocol: u32) -> String {
    let older = Side::Node.older(home_protocol);
    format!("{}; {older}", env!("CARGO_PKG_VERSION"))
}

/// Extracts the peer's afield version from its version-mismatch message (see [`refusal`]).
pub fn version_in(refusal: &str) -> &str {
    refusal.split_once(';').map_or(refusal, |(version, _)| version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_name_the_older_one() {
        assert_eq!(Side::Home.older(PROTOCOL - 1), Side::Node);
        assert_eq!(Side::Home.older(PROTOCOL + 1), Side::Home);
        assert_eq!(Side::Node.older(PROTOCOL - 1), Side::Home);
        assert_eq!(Side::Node.older(PROTOCOL + 1), Side::Node);
        let error = |ours, theirs| BindError::Version {
            name: String::new(),
            ours,
            theirs,
        };
        assert_eq!(Side::Home.older_by_interface(&error(2, 1)), Side::Node);
        assert_eq!(Side::Home.older_by_interface(&error(1, 2)), Side::Home);
    }

    #[test]
    fn a_refusal_fits_the_preamble() {
        for protocol in [PROTOCOL - 1, PROTOCOL + 1] {
            assert!(refusal(protocol).len() <= 255);
            assert_eq!(version_in(&refusal(protocol)), env!("CARGO_PKG_VERSION"));
        }
        assert_eq!(version_in("0.1.0"), "0.1.0");
    }
}
