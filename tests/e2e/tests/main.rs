//! The end-to-end tests that may run concurrently, one module per family. A single binary is linked only once
//! and schedules all tests across the CPUs.

#[macro_use(test)]
extern crate afield_runner;

mod basics;
mod bench;
mod between_guests;
mod bootstrap;
mod checkpoints;
mod clusters;
mod coherence;
mod coherence_random;
mod compilers;
mod conformance;
mod contain;
mod contents;
mod coordination;
mod death;
mod denied;
mod devices;
mod drain;
mod errors;
mod exclusion;
mod explain;
mod fdinfo;
mod file_identity;
mod file_systems;
mod first_process;
mod forks;
mod generated;
mod guest_descriptors;
mod harness;
mod holders;
mod holding;
mod homes;
mod hostile_links;
mod identity;
mod in_place;
mod jobs;
mod known;
mod languages;
mod launchers;
mod layers;
mod lending;
mod limits;
mod link_faults;
mod live_names;
mod lock_memory;
mod losses;
mod mail_sockets;
mod mapped_stores;
mod move_rounds;
mod move_steps;
mod moved_groups;
mod moved_programs;
mod moved_state;
mod moving;
mod moving_faults;
mod names;
mod network_faults;
mod node_costs;
mod node_directories;
mod node_network;
mod nodes;
mod old_kernels;
mod open_files;
mod orphans;
mod other_cpus;
mod outages;
mod output_order;
mod own_queries;
mod partitions;
mod pools;
mod probes;
mod programs;
mod projects;
mod recovering;
mod reports;
mod rerun;
mod saved_nodes;
mod scale;
mod servers;
mod shared_files;
mod shell;
mod single_thread;
mod slow_links;
mod sockets;
mod spooling;
mod spread;
mod spread_safely;
mod stale_reads;
mod start;
mod state;
mod storage;
mod terminal_state;
mod terminals;
mod thread_ids;
mod transfers;
mod trees;
mod trust;
mod unpacking;
mod waiting;
mod ways;
mod workers;
mod writes;

fn main() -> std::process::ExitCode {
    afield_runner::Runner {
        is_also_contained: contain::is_shared,
        ..afield_e2e::runner()
    }
    .run()
}
