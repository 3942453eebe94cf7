//! Real programs as guests: shells, language runtimes, servers, databases and builds (`docs/compatibility.md`).

mod languages;
mod projects;
mod servers;
mod shell;
