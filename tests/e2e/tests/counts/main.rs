//! Tests that count a guest's round trips to home.
//!
//! These tests have their own program and run one at a time, because all tests still share the system's files, the disk
//! and the CPUs. A concurrent test can invalidate what the node has cached of those files, or delay a job until an entry
//! expires. A test without room for the round trips that a busy disk adds uses [`afield_e2e::Arena::undisturbed`]. The
//! others stay on a disk, because home prefetches less on a tmpfs.

#[macro_use(test)]
extern crate afield_runner;

mod between_guests;
mod installers;
mod known;
mod large_trees;
mod locks;
mod prefetch;
mod round_trips;
mod starts;
mod watchers;

fn main() -> std::process::ExitCode {
    let mut runner = afield_e2e::runner();
    runner.is_serial = true;
    runner.run()
}
