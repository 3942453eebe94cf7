//! The deaths of guests and deputies.

pub(crate) mod debts;
pub(crate) mod drains;
pub(crate) mod exits;
pub(crate) mod fencing;
