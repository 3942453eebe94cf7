//! Draining a node.
