//! End-to-end tests of managing nodes and observing jobs.

mod nodes;
mod reports;
