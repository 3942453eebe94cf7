//! The copy-on-write layer.
