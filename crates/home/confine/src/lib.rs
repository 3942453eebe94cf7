//! Builds the views of jobs and restricted nodes, and enforces them on requests that bypass the file service.

pub mod files;
pub mod grant;
pub mod jail;
pub mod kernel;
pub mod paths;
pub mod processes;
pub mod program;
pub mod requests;
pub mod targets;
