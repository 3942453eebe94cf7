//! The end-to-end tests that may run concurrently, one folder per subject. A single binary is linked only once
//! and schedules all tests across the CPUs.

#[macro_use(test)]
extern crate afield_runner;

mod applications;
mod basics;
mod calls;
mod commands;
mod common;
mod contain;
mod coordination;
mod descriptors;
mod files;
mod harness;
mod layers;
mod machines;
mod moves;
mod placement;
mod processes;
mod recovery;
mod security;

fn main() -> std::process::ExitCode {
    afield_runner::Runner {
        is_also_contained: contain::is_shared,
        ..afield_e2e::runner()
    }
    .run()
}
