//! Tests that count a guest's round trips to home.
//!
//! These tests have their own program and run one at a time, because a concurrent test can invalidate what the node
//! has cached of the system's files. Any process on the machine may also change `/tmp`, which costs a guest below it
//! round trips, so a test without room for those uses [`afield_e2e::Arena::undisturbed`]. The others stay on a disk,
//! because home prefetches less on a tmpfs.

#[macro_use(test)]
extern crate afield_runner;

mod between_guests;
mod idle_agent;
mod installers;
mod known;
mod large_trees;
mod locks;
mod moved_files;
mod prefetch;
mod round_trips;

fn main() -> std::process::ExitCode {
    let mut runner = afield_e2e::runner();
    runner.is_serial = true;
    runner.run()
}
