//! A guest as a process: its start, identity, limits and children, and its control from home
//! (`docs/compatibility.md`).

mod first_process;
mod forks;
mod identity;
mod idle_agent;
mod jobs;
mod known;
mod limits;
mod names;
mod own_queries;
mod start;
