//! Checkpoints and restoring them.
