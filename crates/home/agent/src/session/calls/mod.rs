//! Guests' system calls and operations on descriptors.

pub(crate) mod admission;
pub(crate) mod group_signals;
pub(crate) mod home_calls;
pub(crate) mod mappings;
pub(crate) mod operations;
pub(crate) mod shared;
pub(crate) mod streams;
pub(crate) mod system_calls;
