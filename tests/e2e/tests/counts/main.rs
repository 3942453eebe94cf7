//! Tests that count a guest's round trips to home.
//!
//! These tests have their own program and run one at a time. A concurrent test would add round trips: by
//! changing `/tmp` or opening the same system files, it invalidates what the node has cached.

#[macro_use(test)]
extern crate afield_runner;

mod between_guests;
mod idle_agent;
mod known;
mod prefetch;
mod round_trips;

fn main() -> std::process::ExitCode {
    let mut runner = afield_e2e::runner();
    runner.is_serial = true;
    runner.run()
}
