//! Prepares a deputy to restore its job's last checkpoint after a node failure.

use std::os::fd::{OwnedFd, RawFd};
use std::path::Path;
use std::time::{Duration, Instant};

use afield_home_sys::{process, signals};
use afield_linux::proc::ProcessTree;
use afield_linux::{Pid, proc};
use rustix::fs::{Mode, OFlags};

use crate::error::{Context, Error};
use crate::state::{Kind, State};
use crate::tree;

/// Maximum wait for a job's old processes to be reaped after a node failure. Their pids must be free before
/// the job's checkpoint is restored.
const REAP_TIME_MAX: Duration = Duration::from_secs(3);

/// The state that a job's first deputy needs to restore the job from a checkpoint after a node failure.
#[derive(Debug)]
pub struct Resumption {
    /// The files that the deputy had open when its guest's node failed. The restore reuses those that match
    /// files in the checkpoint.
    pub(super) inherited: Vec<OwnedFd>,
    /// Whether the job may have read from the pipe or socket that is its standard input.
    pub has_read_input: bool,
    /// The message that tells the user that the job is resuming from a checkpoint. It must be printed after
    /// the restore has truncated the job's standard error, or it would be erased.
    pub announcement: String,
}

impl Resumption {
    /// Prepares this process, a former deputy, to restore its job's checkpoint. Takes ownership of all open
    /// descriptors, redirects standard error to `stderr`, and kills the job's other processes.
    pub fn begin(stderr: RawFd) -> Result<Self, Error> {
        let mut numbers = proc::descriptors("self").context("/proc")?;
        numbers.retain(|number| process::is_open(*number as RawFd));
        let raise = |file: OwnedFd| rustix::io::fcntl_dupfd_cloexec(file, 3).context("dup");
        let inherited = numbers
            .iter()
            .map(|number| raise(process::adopt(*number as RawFd)))
            .collect::<Result<Vec<_>, _>>()?;
        let null = raise(rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()).context("/dev/null")?)?;
        let error = numbers
            .iter()
            .position(|number| *number as RawFd == stderr)
            .map_or(&null, |index| &inherited[index]);
        (0..)
            .zip([&null, &null, error])
            .for_each(|(number, file)| process::dup_to(file, number));

        end_descendants();
        Ok(Self {
            inherited,
            has_read_input: true,
            announcement: String::new(),
        })
    }

    /// Prints that the job is resuming from its checkpoint. Adds a warning if piped output will be repeated,
    /// or if consumed standard input cannot be read again.
    pub(super) fn announce(&self, state: &State) {
        let is_external = |stream| {
            let mut descriptions = state.descriptions.iter().enumerate();
            descriptions.any(|(index, open)| {
                matches!(open.kind, Kind::External) && state.standard_stream(index, stream) == Some(stream)
            })
        };
        let output = if is_external(1) {
            ", and so is any output to its pipe"
        } else {
            ""
        };

        let input = match is_external(0) && self.has_read_input {
            true => "; its standard input cannot be rewound, so reading it will fail",
            false => "",
        };
        super::notify(&format!("{}{output}{input}", self.announcement));
    }
}

fn end_descendants() {
    let own = Pid::current();
    let (children, mut others) = (
        tree::children(own),
        ProcessTree::LIVE.descendants(&[own], |_| true).split_off(1),
    );
    for &pid in &others {
        // A deputy may have exited already.
        let _ = process::kill(pid, libc::SIGKILL);
    }

    children.into_iter().for_each(|child| _ = process::reap(child));
    signals::take_pending(signals::only(libc::SIGCHLD));
    let deadline = Instant::now() + REAP_TIME_MAX;
    while !others.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
        others.retain(|pid| Path::new(&format!("/proc/{pid}")).exists());
    }
}
