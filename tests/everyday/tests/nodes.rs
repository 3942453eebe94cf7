//! Adding, removing and listing nodes.
