//! Entry point for a process that migrates from home to a node. The process executes afield in place of its
//! program and becomes the deputy.
//!
//! The agent triggers the exec once the node has the complete process image (`outbound` in `afield_agent`).
//! All signals are blocked on entry.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use afield_home_sys::{process, signals};
use afield_link::wire;
use afield_proto::channel::Incoming;
use serde::{Deserialize, Serialize};

use super::descriptors::Inventory;
use super::{RootDeputySetup, Title};
use crate::{Terminal, move_to_high_fd};

/// The afield subcommand that turns a process into a deputy. A process executes it when migrating from home
/// to a node. The argument is the descriptor number of a socket to the agent.
pub const SUBCOMMAND: &str = "stand-in";

/// The state that the agent sends to a process whose program has migrated to a node, so that the process can
/// serve as its deputy.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeputyHandoff {
    /// The process's open descriptors.
    pub inventory: Inventory,
    /// The id by which the node refers to the first open file in `inventory`. File N has the id `handle_first
    /// + N`.
    pub handle_first: u64,
    /// The command name that `ps` is to show for the deputy.
    pub name: Vec<u8>,
    pub arguments: Vec<u8>,
    /// The runtime directory of the agent. The deputy writes its own core dump there.
    pub runtime: Vec<u8>,
    /// Whether the process leaves semaphores at home.
    pub has_semaphores: bool,
}

/// Serves as the deputy until the guest terminates. Returns only if setup fails.
pub fn main(words: &[OsString]) -> Result<Infallible, String> {
    process::tune_allocator();
    let number = words.first().and_then(|word| word.to_str()?.parse().ok());
    let number = number
        .filter(|&number| process::is_open(number))
        .ok_or_else(|| format!("`{SUBCOMMAND}` is for programs that are moved to nodes"))?;
    let channel = move_to_high_fd(process::adopt(number));
    let mut incoming = Incoming::default();
    let frame = incoming
        .wait_frame(channel.as_fd())
        .map_err(|error| error.to_string())?;
    let order: DeputyHandoff = wire::decode(&frame.payload).map_err(|error| error.to_string())?;
    let standing = RootDeputySetup {
        channel,
        incoming,
        inventory: order.inventory,
        is_contained: false,
        has_copies: false,
        may_buffer: !order.has_semaphores,
        handle_first: order.handle_first,
        name: String::from_utf8_lossy(&order.name).into_owned(),
        title: Title {
            name: order.name,
            arguments: order.arguments,
        },
        ignored: signals::ignored(),
        terminal: Terminal::of_this_process().map(Terminal::with_canonical_mode),
        dump_directory: PathBuf::from(OsString::from_vec(order.runtime)),
    };

    let mut loss = standing.serve().map_err(|error| error.to_string())?;
    loss.consequence
        .push_str("; a process that was moved from home cannot run again");
    loss.fail()
}
