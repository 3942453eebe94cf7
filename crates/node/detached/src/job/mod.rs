//! The runner: the parent of one job's processes. It exits with the job's status.
//!
//! As a command over ssh does, a job lasts until its first process has exited and no other has its output open. The daemons that remain
//! are ended then.

mod network;
mod sandbox;

use std::ffi::OsString;
use std::io::{self, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use afield_guests::sys::{process, signals};
use afield_link::contain::TERMINATION_TIME_MAX;
use afield_link::devices::DeviceRequest;
use afield_link::resources::NodeDirectory;
use afield_linux::proc::ProcessTree;
use afield_linux::{Pid, clone};
use afield_snapshot::{Id, OWN_DIRECTORY};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::WaitOptions;

use self::network::Network;
use self::sandbox::Sandbox;
use crate::output::{WRITE_BYTES_MAX, Writer};
use crate::store::{Event, Snapshot};
use crate::{About, Error, Result, builds, keeper};

/// Makes a runner kill its job at once. `SIGTERM` gives the job time to save its work.
pub const KILL_SIGNAL: i32 = libc::SIGUSR1;

/// The status of a job that afield could not run.
const FAILURE: u8 = 125;

/// How often a write to a full disk is repeated, and processes that are to die are looked for.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long processes must outlast the first one to be reported.
const LEFTOVER_TIME: Duration = Duration::from_secs(2);

fn temporary_directory(job: Id) -> String {
    format!("{OWN_DIRECTORY}/{job}")
}

/// `devices` names those that the queue has reserved for the job.
pub fn main(snapshot: &Snapshot, job: Id, devices: &[OsString]) -> Result<u8> {
    let path = snapshot.output_path(job);
    let mut output = Writer::open(&path).at(&path)?;
    let status = run(snapshot, job, devices, &mut output).unwrap_or_else(|error| {
        output.add(true, format!("afield: {error}\n").as_bytes());
        FAILURE
    });

    let temporary = snapshot
        .path(keeper::mounts::ROOT)
        .join(&temporary_directory(job)[1..]);
    let tidied = afield_content_cache::tree::remove(&temporary).and_then(|_| output.flush());
    if let Err(error) = tidied.and_then(|()| output.finish()) {
        tracing::warn!("job {job}: {error}");
    }
    Ok(status)
}

fn run(snapshot: &Snapshot, job: Id, devices: &[OsString], output: &mut Writer) -> Result<u8> {
    let signals = signals::block_and_watch(&[libc::SIGCHLD, libc::SIGTERM, KILL_SIGNAL]).about("signalfd")?;
    rustix::thread::set_name(c"afield-runner").about("PR_SET_NAME")?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid())).about("PR_SET_CHILD_SUBREAPER")?;

    let mut launch = snapshot.launch(job)?;
    snapshot.forget_launch(job);
    if !devices.is_empty() {
        launch.devices = DeviceRequest {
            names: devices
                .iter()
                .map(|name| name.to_string_lossy().into_owned())
                .collect(),
            gpus: None,
            ..launch.devices
        };
    }
    let builds = snapshot.header()?.scope.builds.into_iter().enumerate();
    launch
        .directories
        .extend(builds.map(|(index, build)| NodeDirectory {
            target: build.0.into(),
            source: Some(builds::copy_of(snapshot, index).into()),
            is_writable: true,
        }));

    let (limits, lender) = snapshot.store.terms(&launch)?;
    let loan = lender.lend_detached(&launch.devices, &launch.directories);
    let loan = loan.map_err(|refusal| Error::Refused(refusal.to_string()))?;
    if let Some(notice) = loan.shortfall() {
        output.add(true, format!("afield: {notice}\n").as_bytes());
    }

    let (network, (channel, theirs)) = (Network::of_node()?, UnixStream::pair().about("socketpair")?);
    let (out, error) = (io::pipe().about("pipe")?, io::pipe().about("pipe")?);
    let first = clone::fork_with(
        (libc::CLONE_NEWNS | libc::CLONE_NEWNET) as u64,
        libc::SIGCHLD,
        None,
    );
    let first = first.about("cannot create the job's mount and network namespaces")?;
    if first == Pid::NONE {
        drop(channel);
        let placed =
            process::place(&out.1, libc::STDOUT_FILENO).and(process::place(&error.1, libc::STDERR_FILENO));
        let sandbox = Sandbox {
            snapshot,
            job,
            launch: &launch,
            limits: &limits,
            loan: &loan,
            network: &network,
        };
        sandbox.become_program(placed, &theirs);
    }

    drop((out.1, error.1, theirs));
    let relay = network.relay(&channel);
    drop(channel);
    let mut runner = Runner {
        first,
        signals,
        pipes: [Some(out.0), Some(error.0)],
        status: None,
        kill_at: None,
        is_stopped: false,
    };
    let status = runner.run(output, || {
        let noted = snapshot
            .events()
            .and_then(|log| log.append(&[Event::Leftovers(job)]));
        noted.map_or_else(|error| tracing::warn!("{error}"), |()| snapshot.ring());
    })?;
    relay?.finish();
    Ok(status)
}

struct Runner {
    first: Pid,
    signals: OwnedFd,
    /// Standard output and error, until all writers have closed them.
    pipes: [Option<PipeReader>; 2],
    /// The first process's status, and the time of its exit.
    status: Option<(u8, Instant)>,
    /// Set once the processes have got `SIGTERM`.
    kill_at: Option<Instant>,
    /// Whether the user has stopped the job.
    is_stopped: bool,
}

impl Runner {
    fn run(&mut self, output: &mut Writer, note_leftovers: impl FnOnce()) -> Result<u8> {
        let (mut note_leftovers, mut buffer) = (Some(note_leftovers), vec![0; WRITE_BYTES_MAX]);
        loop {
            // While the disk is full, the job waits in its writes. One that is stopped has to end even so.
            let is_stuck = output.flush().is_err();
            let reads = !is_stuck || self.is_stopped;
            let is_timed =
                is_stuck || self.kill_at.is_some() || self.status.is_some() && note_leftovers.is_some();
            for index in self.wait(reads, is_timed)? {
                match self.pipes[index].as_mut().map(|pipe| pipe.read(&mut buffer)) {
                    Some(Ok(_count @ 1..)) if is_stuck => {}
                    Some(Ok(count @ 1..)) => output.add(index == 1, &buffer[..count]),
                    _ => self.pipes[index] = None,
                }
            }

            let has_children = self.handle_signals();
            let Some((status, exited_at)) = self.status else {
                continue;
            };
            if self.pipes.iter().any(Option::is_some) {
                if let Some(note) = note_leftovers.take_if(|_| exited_at.elapsed() >= LEFTOVER_TIME && reads)
                {
                    note();
                }
            } else if has_children {
                self.terminate();
            } else if self.is_stopped || output.flush().is_ok() {
                return Ok(status);
            }
        }
    }

    /// Returns the indices of the pipes that can be read.
    fn wait(&self, reads: bool, is_timed: bool) -> Result<Vec<usize>> {
        let pipes = self
            .pipes
            .iter()
            .enumerate()
            .filter_map(|(index, pipe)| Some((index, pipe.as_ref()?)));
        let pipes = Vec::from_iter(pipes.filter(|_| reads));
        let mut polls = Vec::from_iter(pipes.iter().map(|(_, pipe)| PollFd::new(pipe, PollFlags::IN)));
        polls.push(PollFd::new(&self.signals, PollFlags::IN));

        let limit = Timespec::try_from(RETRY_INTERVAL).ok().filter(|_| is_timed);
        rustix::io::retry_on_intr(|| poll(&mut polls, limit.as_ref())).about("poll")?;
        let ready = pipes
            .iter()
            .zip(&polls)
            .filter(|(_, poll)| !poll.revents().is_empty());
        Ok(ready.map(|((index, _), _)| *index).collect())
    }

    /// Returns whether any process of the job is left.
    fn handle_signals(&mut self) -> bool {
        for signal in signals::read_signalfd(&self.signals)
            .into_iter()
            .filter(|it| *it != libc::SIGCHLD)
        {
            // The work of the processes that have outlasted the first one is not finished.
            if let Some((status @ 0, _)) = &mut self.status
                && self.kill_at.is_none()
                && self.pipes.iter().any(Option::is_some)
            {
                *status = 128 + libc::SIGTERM as u8;
            }
            self.is_stopped = true;
            match signal {
                KILL_SIGNAL => self.kill_at = Some(Instant::now()),
                _ => self.terminate(),
            }
        }
        if self.kill_at.is_some_and(|time| time <= Instant::now()) {
            signal_all(libc::SIGKILL);
        }

        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Pid::from(pid) == self.first => {
                    let code = status
                        .exit_status()
                        .or(status.terminating_signal().map(|signal| 128 + signal));
                    self.status = Some((code.map_or(FAILURE, |code| code as u8), Instant::now()));
                }
                Ok(Some(_)) => {}
                waited => return waited.is_ok(),
            }
        }
    }

    fn terminate(&mut self) {
        if self.kill_at.is_none() {
            self.kill_at = Some(Instant::now() + TERMINATION_TIME_MAX);
            signal_all(libc::SIGTERM);
            signal_all(libc::SIGCONT);
        }
    }
}

fn signal_all(signal: i32) {
    let own = Pid::current();
    for pid in ProcessTree::LIVE
        .descendants(&[own], |_| true)
        .into_iter()
        .filter(|pid| *pid != own)
    {
        signals::kill(pid, signal).unwrap_or_else(|error| tracing::debug!("process {pid}: {error}"));
    }
}
