//! The options and arguments for detached jobs.

use std::path::PathBuf;

use afield_linux::Pid;
use clap::Args;

const NAME_CHARACTERS_MAX: usize = 64;

#[derive(Debug, Default, Clone, Args)]
pub struct DetachOptions {
    /// Run from a snapshot, so that this machine may sleep
    ///
    /// The job needs neither this terminal nor this machine. It sees your files as they are now, and keeps its changes on
    /// the node until you run `afield attach`.
    #[arg(long, conflicts_with_all = [
        "spread", "fallback", "retry", "checkpoint_every", "summary", "timeline", "publish", "home_port", "jobs", "portable",
    ])]
    pub detach: bool,
    /// Name the job, for `afield attach` and `afield stop` [default: after its program]
    #[arg(long, value_name = "JOB", requires = "detach", value_parser = name)]
    #[arg(help_heading = "Detached jobs", hide_short_help = true)]
    pub name: Option<String>,
    /// Also send this file or directory beforehand, such as a data set that git ignores
    #[arg(
        long,
        value_name = "PATH",
        requires = "detach",
        help_heading = "Detached jobs",
        hide_short_help = true
    )]
    pub send: Vec<PathBuf>,
}

pub fn name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.=+,@".contains(letter);
    if !text.starts_with(char::is_alphanumeric) || !text.chars().all(is_allowed) {
        Err("a name begins with a letter or a digit, and may also have the characters - _ . = + , @")
    } else if text
        .parse::<JobName>()
        .is_ok_and(|it| matches!(it, JobName::Process(_)))
    {
        Err("a number would be taken for a pid: add a letter, as in `run-1`")
    } else if text.len() > NAME_CHARACTERS_MAX {
        Err("a name has at most 64 bytes")
    } else {
        Ok(text.to_owned())
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "For one job, this prints its output from the start, and follows it. For several, it prints a line as each\n\
                  ends. Ctrl-C leaves them running. At the end, the changes to the project come home. A file here\n\
                  is replaced or removed only after status 0, and only if you have not changed it. Otherwise the\n\
                  job's version is saved as FILE.afield-JOB, and a status of 0 becomes 125."
)]
pub struct Attach {
    /// Names from `afield ps`, or patterns such as 'sweep-*'
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<String>,
}

/// A job by its pid, or detached jobs by a name or a pattern.
#[derive(Debug, Clone)]
pub enum JobName {
    Process(Pid),
    Detached(String),
}

impl std::str::FromStr for JobName {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.bytes().all(|byte| byte.is_ascii_digit()) {
            true => text.parse().map(Self::Process),
            false => Ok(Self::Detached(text.to_owned())),
        }
    }
}

impl JobName {
    /// Separates the pids from the patterns.
    pub fn divide(names: &[Self]) -> (Vec<Pid>, Vec<String>) {
        let (mut pids, mut patterns) = (Vec::new(), Vec::new());
        for name in names {
            match name {
                Self::Process(pid) => pids.push(*pid),
                Self::Detached(pattern) => patterns.push(pattern.clone()),
            }
        }
        (pids, patterns)
    }
}
