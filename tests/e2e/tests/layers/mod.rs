//! End-to-end tests of options that restrict, log or redirect a job's file accesses, such as `--hide` and
//! `--scratch`.

mod access;
mod audit;
mod configuration;
mod leaks;
mod moves;
mod private_tmp;
mod repositories;
mod restricted;
mod spread;
mod storage;
mod test_node;
