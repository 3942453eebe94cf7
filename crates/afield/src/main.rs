//! The `afield` command-line tool. See `afield --help`.
//!
//! The entry point is a C `main` (`entry` in `sys`), so that `afield run` sees the inherited signal
//! dispositions and descriptors unchanged. The Rust runtime would ignore `SIGPIPE` and open `/dev/null` in
//! place of closed standard descriptors.
//!
//! # Layout
//!
//! A module uses only those in the rows below it.
//!
//! | modules | job |
//! |---|---|
//! | `command` | parses, calls and prints, with a folder for each subject |
//! | `job` | resolves `afield run` into a plan, and carries that out |
//! | `contact`, `detached`, `project`, `events`, `doctor`, `apparmor` | the agent and nodes, the list of detached jobs, `afield.toml`, the event log, and checks of the system |
//! | `cli`, `output` | clap's types; tables |
//! | `config` | the settings |
//!
//! # Index of modules
//!
//! `docs/architecture.md` gives the overview. Each path starts with the directory name of its crate.
//!
//! | subject | modules |
//! |---|---|
//! | signals, stops, process groups | `trace::{relay, signals, tracees, groups, siginfo}`, `deputy::signals` |
//! | terminals | `deputy::terminal` |
//! | waiting for children | `intercept::{process_tree, waits}`, `agent::process::exiting` |
//! | converting node-local objects to objects at home | `intercept::sockets::promotion` |
//! | descriptor passing | `intercept::in_flight`, `agent::process::placeholders` |
//! | file identity, `stat`, and paths through `/proc/self/fd` | `trace::{identities, stat_result}`, `intercept::{status, locate}`, `file_client::client::status`, `link::identity` |
//! | file systems and mounts | `fuse_device::connections`, `daemon::sandbox::filesystems` |
//! | a node's devices in home's tree | `devices::install`, `fuse_device::grafts`, `link::devices`, `jobs::queue::devices` |
//! | git and volumes; removing a volume | `afield::project::git`, `git::tracked`, `agent::process::tracked`, `daemon::removable_volumes` |
//! | write-behind | `file_client::write_behind`, `file_service::files::write_behind` |
//! | deferred changes to files | `link::deferred`, `file_client::client::deferral`, `file_service::files::deferred`, `agent::session::writes::lost_writes`, `rerun::salvage` |
//! | the files that a job holds, and their recall | `file_client::caches::holdings`, `file_client::spares`, `file_client::client::delegation`, `file_service::files::delegation`, `file_service::coherence::recalls` |
//! | reading written data back | `file_client::caches::written` |
//! | locks on new files | `file_service::files::locks` |
//! | private temporary files | `layers::private_tmp`, `fuse_server::home::retained`, `file_service::files::retained` |
//! | mapped files | `fuse_server::mapped`, `file_client::page_snapshots` |
//! | hard links on overlayfs; ambiguous inode numbers | `file_service::files::{overlay_links, places}` |
//! | a guest's own `/proc` and cgroup | `fuse_server::proc::own`, `file_client::caches::fixed_entries`, `fuse_server::home::cgroup` |
//! | home's `/sys` and `/proc` | `file_service::coherence::kernel_files` |
//! | files that cannot be cached, or kept open | `file_client::read_ahead`, `file_client::caches::opens` |
//! | the content cache | `content_cache`, `file_client::contents`, `fuse_server::contents`, `file_service::files::contents` |
//! | prefetching | `file_service::files::prefetch`, `file_client::caches::prefetch` |
//! | process groups, limits and names cached on the node | `context::facts`, `agent::process::facts` |
//! | users and capabilities | `daemon::sandbox`, `fuse_device::owners`, `intercept::credentials` |
//! | round trips by cause and path (`afield explain`) | `proto::trips`, `agent::stats`, `agent::session::reports::explain`, `agent::process::advice` |
//! | the status line, summary, timeline and event log | `supervisor::report`, `agent::session::reports::event_log` |
//! | guests with idle priority on a busy node | `daemon::{priority, starvation, dying}`, `agent::session::reports::starvation` |
//! | load reports | `daemon::load`, `linux::machine`, `agent::connect::load` |
//! | cgroup limits, clocks and CPU affinity | `linux::cgroup`, `image::{clocks, affinity}`, `agent::migration::home::clocks` |
//! | lock memory, and files that two machines map | `abi::mapped_files`, `file_service::files::lock_memory`, `agent::migration::mappings` |
//! | shared memory and build servers under `--spread` | `intercept::rendezvous`, `agent::placement::{rendezvous, readers}`, `supervisor::lending` |
//! | placement | `sched::{planner, profiles}`; `crates/shared/sched/tests/simulation.rs` compares the planner with an omniscient one |
//! | compilers: whole drivers, cached inputs | `sched::planner::trees`, `sched::locality`, `supervisor::commands` |
//! | the CPU count that tools see; delayed starts after a node's loss | `supervisor::{jobs, event_loop::throttle}`, `image::{python, initial_stack}` |
//! | the status of a job that has lost a worker | `deputy::loss`, `supervisor::event_loop::lost`, `agent::migration::lost_workers` |
//! | shared pages of forked workers | `link::page_cache`, `daemon::migration::siblings`, `image::restore::template` |
//! | pools that are larger than home | `supervisor::surplus` |
//! | the memory of guests in psutil | `supervisor::watchers` |
//! | batch jobs, nodes on demand and successors | `proto::batch`, `agent::placement::{pool, renewal, successor}`, `agent::connect::replacement`, `supervisor::event_loop::{demand, off_home}` |
//! | direct access to shared file systems | `content_cache::direct`, `file_service::files::contents` |
//! | the node of a job with `--on any` | `afield::contact::choice`, `agent::placement::choice` |
//! | detached jobs and their queue | `snapshot`, `submissions`, `detached`, `afield::job::detach`, `afield::command::detached` |
//! | the job queue | `sched::queues`, `jobs::queue` |
//! | tracing descendants under Yama | `image::yama` |
//! | freezing, and freezing to disk | `jobs::freezer`, `trace::tracees`, `image::swap`, `agent::migration::swap`, `daemon::migration::swap` |
//! | semaphores that stay at home | `abi::semaphore`, `supervisor::semaphores`, `trace::semaphores`, `deputy::semaphores` |
//! | undelivered writes, orphaned jobs | `undelivered`, `context::receipts`, `daemon::keeper`, `agent::session::{writes::receipts, outages::leftovers}` |
//! | reruns | `rerun`, `agent::recovery`, `agent::session::deaths::{fencing, evictions}`, `deputy::rerun`, `supervisor::rerun` |
//! | views, layers and restricted nodes | `view`, `layers`, `confine`, `agent::connect::views`, `agent::session::calls::admission` |
//! | keys, logins and control requests | `link::{secure, control}`, `dial::{trust, login}`, `daemon::{admission, bridge}` |
//! | locks, mailboxes and names | `coordination`, `hub`, `client` |
//! | guests that home no longer tracks | `daemon::journal`, `dial::incarnation` |

#![cfg_attr(not(test), no_main)]
// The test harness provides its own entry point.
#![cfg_attr(test, allow(dead_code))]

// Its macros are in scope only in the modules after it.
#[macro_use]
mod failure;

mod apparmor;
mod cli;
mod command;
mod config;
mod contact;
mod detached;
mod doctor;
mod events;
mod job;
mod json_path;
mod output;
mod project;
mod sys;
