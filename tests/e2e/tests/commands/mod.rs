//! What the command line prints: errors, reports on jobs and nodes, and benchmarks (`docs/reference/observing.md`).

mod bench;
mod errors;
mod explain;
mod habits;
mod launchers;
mod nodes;
mod reports;
