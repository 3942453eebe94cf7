//! Identifies the batch job in which a process runs.
//!
//! A batch system binds a job's processes to its CPUs and kills them all at its end, including daemons. Two
//! jobs must therefore share neither an agent nor a node daemon.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::ffi::OsStrExt;

use afield_linux::Pid;

/// For each batch system, the variable that every job has, and those that tell its parts apart.
const VARIABLES: [(&str, &[&str]); 6] = [
    // Slurm also ends each step separately.
    ("SLURM_JOB_ID", &["SLURM_STEP_ID"]),
    ("PBS_JOBID", &[]),
    ("LSB_JOBID", &["LSB_JOBINDEX"]),
    // Grid Engine's `JOB_ID` is too common a name to go by.
    ("SGE_JOB_SPOOL_DIR", &[]),
    ("FLUX_JOB_ID", &[]),
    // A batch script of Flux has no job id. Ids are unique only within one instance, and instances nest.
    ("FLUX_ENCLOSING_ID", &["FLUX_URI"]),
];

pub(crate) const PREFIX: &str = "batch-";
pub(crate) const DIGITS: usize = 12;

/// A batch job, or a step of one. It is displayed as a file name of fixed length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchJob(u64);

impl BatchJob {
    /// Returns the batch job of the calling process.
    pub fn current() -> Option<Self> {
        Self::read(|name| std::env::var_os(name))
    }

    /// Returns the batch job in which `pid` was started, if its environment is readable.
    pub fn of_process(pid: Pid) -> Option<Self> {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
        Self::read(|name| {
            let mut entries = environment.split(|byte| *byte == 0);
            let value = entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
            Some(OsStr::from_bytes(value).to_owned())
        })
    }

    fn read(variable: impl Fn(&str) -> Option<OsString>) -> Option<Self> {
        let mut hasher = None;
        for (job, parts) in VARIABLES {
            if let Some(id) = variable(job).filter(|id| !id.is_empty()) {
                let parts: Vec<_> = parts.iter().map(|part| variable(part)).collect();
                (job, id, parts).hash(hasher.get_or_insert_with(DefaultHasher::new));
            }
        }
        hasher.map(|hasher| Self(hasher.finish()))
    }

    /// Returns whether `name` ends with the name of a batch job.
    pub fn is_named_by(name: &OsStr) -> bool {
        let id = name.to_str().and_then(|name| name.rsplit_once(PREFIX));
        id.is_some_and(|(_, id)| id.len() == DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
    }
}

impl fmt::Display for BatchJob {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name becomes part of sockets' paths, which are limited to 107 bytes.
        write!(formatter, "{PREFIX}{:0DIGITS$x}", self.0 >> 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(variables: &[(&str, &str)]) -> Option<BatchJob> {
        BatchJob::read(|name| Some(variables.iter().find(|(other, _)| *other == name)?.1.into()))
    }

    #[test]
    fn jobs_and_steps_are_told_apart() {
        assert_eq!(
            job(&[("JOB_ID", "1"), ("SLURM_JOB_ID", ""), ("SLURM_STEP_ID", "0")]),
            None
        );

        let jobs = [
            job(&[("SLURM_JOB_ID", "1")]),
            job(&[("SLURM_JOB_ID", "2")]),
            job(&[("SLURM_JOB_ID", "1"), ("SLURM_STEP_ID", "0")]),
            job(&[("PBS_JOBID", "1")]),
        ];
        let names: std::collections::HashSet<_> = jobs.iter().flatten().map(BatchJob::to_string).collect();
        assert_eq!(names.len(), jobs.len());
        assert!(names.iter().all(|name| BatchJob::is_named_by(name.as_ref())));
        assert!(!BatchJob::is_named_by("batch-7".as_ref()));
    }
}
