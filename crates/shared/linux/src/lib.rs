//! Interfaces to the Linux kernel that both home and nodes use.

pub mod proc;
