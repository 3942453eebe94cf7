//! Determines what confined jobs and restricted nodes may access at home, and enforces that on requests that
//! bypass the file service, such as forwarded system calls.

pub mod files;
pub mod grant;
pub mod jail;
pub mod kernel;
pub mod paths;
pub mod processes;
pub mod program;
pub mod requests;
pub mod targets;
