//! The commands for saved nodes and keys, and the launchers of nodes.

mod add;
mod allow;
mod devices;
mod lab;
pub mod list;
mod login;
pub mod pod;
mod remove;
mod save;
mod set;
pub mod step;
pub mod trust;

use super::storage::{cache, volumes};
use crate::cli::nodes::NodeListCommand;
use crate::config::Settings;
use crate::contact::for_each;
use crate::failure::Failure;

pub fn execute(command: &NodeListCommand, settings: &Settings) -> Result<u8, Failure> {
    match command {
        NodeListCommand::Add(choice) => add::add(choice, settings).map(|()| 0),
        NodeListCommand::Login { name } => for_each(name, |name| login::log_in(name, settings)),
        NodeListCommand::Allow(choice) => for_each(&choice.name, |name| allow::allow(name, choice, settings)),
        NodeListCommand::Set(choice) => set::set(choice, settings).map(|()| 0),
        NodeListCommand::Volumes(choice) => volumes::volumes(choice, settings),
        NodeListCommand::Clear { name } => for_each(name, |name| cache::clear(name, settings)),
        NodeListCommand::Remove { name, purge } => {
            for_each(name, |name| remove::remove(name, *purge, settings))
        }
    }
}
