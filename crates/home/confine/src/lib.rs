//! Builds the views of jobs and restricted nodes, and enforces them on requests that bypass the file service.

pub mod grant;
pub mod paths;
