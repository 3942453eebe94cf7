//! Read-only, hidden and allowed paths.
