//! The `afield` command-line tool. See `afield --help`.
//!
//! The entry point is a C `main` (`sys::entry`), so that `afield run` sees the inherited signal
//! dispositions and descriptors unchanged. The Rust runtime would ignore `SIGPIPE` and open `/dev/null` in
//! place of closed standard descriptors.

#![cfg_attr(not(test), no_main)]
// The test harness provides its own entry point.
#![cfg_attr(test, allow(dead_code))]

mod cli;
mod command;
mod config;
mod doctor;
mod failure;
mod sys;
