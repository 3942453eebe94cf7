//! Home's files as guests see them: caching, coherence, writes, locks and mappings (`docs/guarantees.md`).

mod bystanders;
mod coherence;
mod coherence_random;
mod collisions;
mod conformance;
mod contents;
mod exclusion;
mod file_identity;
mod file_systems;
mod groups;
mod held_times;
mod holding;
mod live_names;
mod lock_memory;
mod mapped_stores;
mod moved_directories;
mod named_files;
mod quiet_directories;
mod random_calls;
mod repositories;
mod shared_files;
mod trees;
mod trials;
mod unpacking;
mod writes;
