//! The commands for locks, mailboxes and names.

pub mod hub;
pub mod lock;
pub mod mail;
pub mod name;
mod registries;
