//! End-to-end tests of managing nodes and observing jobs.

mod compilers;
mod devices;
mod holding;
mod node_costs;
mod nodes;
mod reports;
mod scale;
mod unpacking;
