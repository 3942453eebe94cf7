//! Moving running processes, and checkpoints (`docs/reference/state.md`, `docs/reference/checkpoints.md`).

mod checkpoints;
mod in_place;
mod move_rounds;
mod move_steps;
mod moved_groups;
mod moved_programs;
mod moved_state;
mod moving;
mod moving_faults;
mod other_cpus;
mod state;
mod thread_ids;
mod transfers;
