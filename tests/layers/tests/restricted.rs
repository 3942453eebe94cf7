//! Restricted nodes.
