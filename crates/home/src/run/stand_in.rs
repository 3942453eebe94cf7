//! A process at home whose program goes on on a node: it executes this one in the program's place, and is its deputy.
//!
//! The agent has it do so when the node has all of the program ([`crate::agent`]'s `outbound`). All signals are blocked.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use afield_link::wire;
use serde::{Deserialize, Serialize};

use super::descriptors::Inventory;
use super::{Standing, Title};
use crate::channel::Incoming;
use crate::deputy::{Terminal, out_of_the_way};
use crate::sys::{process, signals};

/// The word by which this program knows what it is executed for. The number of its channel to the agent follows.
pub const WORD: &str = "stand-in";

/// What the agent says first on that channel.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    /// What the process has open.
    pub inventory: Inventory,
    /// What handle zero of that is now.
    pub handle_first: u64,
    /// The program's name, and its arguments with a NUL after each, for `ps`.
    pub name: Vec<u8>,
    pub arguments: Vec<u8>,
    /// The agent's directory.
    pub runtime: Vec<u8>,
}

/// Is the deputy until the guest's end. Comes back with an error if it cannot be.
pub fn follow(words: &[OsString]) -> Result<Infallible, String> {
    process::frugal_memory();
    let number = words.first().and_then(|word| word.to_str()?.parse().ok());
    let number = number
        .filter(|&number| process::is_open(number))
        .ok_or_else(|| format!("`{WORD}` is for programs that are moved to nodes"))?;
    let channel = out_of_the_way(process::adopt(number));
    let mut incoming = Incoming::default();
    let frame = incoming
        .wait_frame(channel.as_fd())
        .map_err(|error| error.to_string())?;
    let order: Order = wire::decode(&frame.payload).map_err(|error| error.to_string())?;
    let standing = Standing {
        channel,
        incoming,
        inventory: order.inventory,
        handle_first: order.handle_first,
        name: String::from_utf8_lossy(&order.name).into_owned(),
        title: Title {
            name: order.name,
            arguments: order.arguments,
        },
        ignored: signals::ignored(),
        terminal: Terminal::of_this_process().map(Terminal::for_lines),
        dump_directory: PathBuf::from(OsString::from_vec(order.runtime)),
    };
    standing.serve().map_err(|error| error.to_string())
}
