//! The hash of tables whose integer keys no peer controls.

/// Much faster than the default hasher. It has no random seed, so a simulated run visits the entries in the same order each time.
pub type Mixing = foldhash::fast::FixedState;
