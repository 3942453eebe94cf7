//! The parent of a restored process, which keeps it in step with its [proxy](super::proxy).
//!
//! The reaper is in the proxy's process group and blocks all signals. A signal that is pending here too was
//! therefore sent to the group, and must not be delivered to a member a second time.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use afield_home_sys::process::{self, EXIT_OWN_FAILURE};
use afield_home_sys::{proc, signals};
use afield_linux::Pid;
use afield_linux::proc::ProcessTree;
use rustix::event::Timespec;
use rustix::io::Errno;
use rustix::process::WaitOptions;
use rustix::thread::CapabilitySet;

use super::proxy::{CONTINUED, Report, await_input};
use super::{lookup, namespaces};
use crate::{sys, terminal, tree};

/// Interval between checks of the proxy's state. It cannot report a `SIGSTOP` itself.
const STOP_CHECK_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// Time that afield's own processes in the namespace get to exit. An agent needs it to notify its nodes.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct Reaper {
    socket: OwnedFd,
    /// The proxy's `/proc/PID/stat`.
    stat: File,
    /// A write to this pipe sends the proxy `SIGCONT`.
    waker: (PipeReader, PipeWriter),
    /// Whether the proxy was sent [`Report::Stopped`], and has not continued since.
    has_stopped_proxy: bool,
}

impl Reaper {
    pub fn new(socket: OwnedFd, stat: File, waker: (PipeReader, PipeWriter)) -> Self {
        Self {
            socket,
            stat,
            waker,
            has_stopped_proxy: false,
        }
    }

    /// Serves the restored process `child`, and exits once the namespace, if there is one, is unused.
    pub fn run(mut self, child: Pid, has_user_namespace: bool) -> ! {
        let served = self.prepare(child, has_user_namespace).and_then(|()| {
            let status = self.serve(child)?;
            self.finish(status)
        });
        process::exit(served.map_or(EXIT_OWN_FAILURE.into(), |()| 0))
    }

    fn prepare(&self, child: Pid, has_user_namespace: bool) -> io::Result<()> {
        // A later checkpoint cannot see beyond this process. It finds the proxy's state and logs here.
        rustix::stdio::dup2_stdin(&self.stat)?;
        if has_user_namespace {
            namespaces::limit_capabilities(CapabilitySet::empty())?;
        }

        let is_log = |number: &i32| std::path::Path::new(&format!("/proc/self/fd/{number}")).is_file();
        let mut kept = vec![
            0,
            self.socket.as_raw_fd(),
            self.stat.as_raw_fd(),
            self.waker.0.as_raw_fd(),
            self.waker.1.as_raw_fd(),
        ];
        kept.extend([1, 2].into_iter().filter(is_log));
        kept.sort_unstable();
        process::close_all_but(&kept);
        std::env::set_current_dir("/")?;

        if !is_init() {
            // The child would survive this process.
            process::end_with_parent(0);
        }
        lookup::represent(child)
    }

    fn report(&self, report: &Report) -> io::Result<()> {
        match rustix::io::write(
            &self.socket,
            &afield_link::wire::encode(report).map_err(io::Error::other)?,
        ) {
            // The next read notices that the proxy has died.
            Ok(_) | Err(Errno::PIPE | Errno::CONNRESET) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the wait status of `child`.
    fn serve(&mut self, child: Pid) -> io::Result<i32> {
        let (children, mut stop_signal) = (signals::descriptor(signals::only(libc::SIGCHLD))?, None);
        self.report(&Report::Started {
            has_own_group: own_group(child).is_some(),
        })?;

        loop {
            // A sleeping proxy has passed on all earlier signals, so its state is read first.
            let (proxy_state, mut is_settled) = (self.proxy_state(), true);
            while let Some(signal) = self.receive(child) {
                match signal {
                    CONTINUED => self.has_stopped_proxy = false,
                    _ => forward(child, signal.into()),
                }
                is_settled = false;
            }

            signals::take_pending(signals::only(libc::SIGCHLD));
            let events = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
            while let Some((pid, status)) = rustix::process::wait(events)? {
                if Pid::from(pid) == child {
                    if status.exited() || status.signaled() {
                        return Ok(status.as_raw());
                    }
                    (stop_signal, is_settled) = (status.stopping_signal(), false);
                }
            }

            match (proxy_state, stop_signal, self.has_stopped_proxy) {
                _ if !is_settled => continue,
                (Some(b'S'), Some(signal), false) => {
                    self.report(&Report::Stopped { signal })?;
                    self.has_stopped_proxy = true;
                }
                (Some(b'T'), None, true) => self.continue_proxy()?,
                (Some(b'T'), None, false) => forward(child, libc::SIGSTOP),
                _ => {}
            }
            await_input([&self.socket, &children], Some(&STOP_CHECK_INTERVAL))?;
        }
    }

    /// Returns the proxy's next signal. If the proxy was killed, kills `child` and its descendants, as the end
    /// of a pid namespace would, and exits.
    fn receive(&self, child: Pid) -> Option<u8> {
        let mut signal = [0];
        match rustix::io::read(&self.socket, &mut signal) {
            Ok(1) => Some(signal[0]),
            Err(Errno::AGAIN) => None,
            _ => {
                for pid in ProcessTree::LIVE.descendants(&[child], |_| true) {
                    sys::signal(pid.as_raw(), libc::SIGKILL);
                }
                super::proxy::die_with(child)
            }
        }
    }

    /// Returns the state letter of the proxy, or `None` if it is gone.
    fn proxy_state(&self) -> Option<u8> {
        let mut text = [0; 64];
        self.stat.read_at(&mut text, 0).ok()?;
        text.rsplit(|byte| *byte == b')').next()?.get(1).copied()
    }

    fn continue_proxy(&mut self) -> io::Result<()> {
        self.waker.1.write_all(&[0])?;
        self.waker.0.read_exact(&mut [0])
    }

    fn finish(&mut self, status: i32) -> io::Result<()> {
        let has_programs = || {
            is_init()
                && !tree::children(Pid::new(1))
                    .into_iter()
                    .all(|pid| is_agent(pid) || tree::has_exited(pid))
        };
        process::end_with_parent(0);

        // The proxy may be about to stop, and would then never exit.
        await_until(|| !self.has_stopped_proxy || self.proxy_state() != Some(b'R'));
        self.continue_proxy()?;
        self.report(&Report::Exited {
            status,
            is_last: !has_programs(),
        })?;
        if !is_init() {
            return Ok(());
        }

        // The kernel kills everything in the namespace when its init exits.
        process::close_all_but(&[]);
        while has_programs() {
            rustix::process::wait(WaitOptions::empty())?;
        }

        // Commands such as `afield checkpoint --exit` have their parents outside.
        await_until(|| {
            tree::all_pids()
                .into_iter()
                .all(|pid| pid == Pid::new(1) || tree::parent(pid) != Some(Pid::NONE))
        });

        for agent in tree::children(Pid::new(1))
            .into_iter()
            .filter(|pid| is_agent(*pid))
        {
            sys::signal(agent.as_raw(), libc::SIGTERM);
        }
        await_until(|| rustix::process::wait(WaitOptions::NOHANG).is_err());
        Ok(())
    }
}

fn is_init() -> bool {
    Pid::current() == Pid::new(1)
}

fn is_agent(pid: Pid) -> bool {
    proc::bytes(&format!("{pid}/cmdline")).is_ok_and(|words| words.starts_with(b"afield\0agent\0run\0"))
}

fn await_until(is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + SHUTDOWN_TIME_MAX;
    while !is_done() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the process group of `child`, unless it is the proxy's.
fn own_group(child: Pid) -> Option<i32> {
    let group = process::group(child).filter(|group| Some(*group) != process::group(Pid::NONE))?;
    Some(group.as_raw_nonzero().get())
}

/// Delivers a signal that the proxy received.
fn forward(child: Pid, signal: i32) {
    process::await_group_signals();
    let is_for_group = signals::take_pending(signals::only(signal)).is_some();
    let group = own_group(child);
    if let (Some(group), libc::SIGCONT) = (group, signal) {
        // The shell's `fg` knows only the proxy's group.
        terminal::give(terminal::in_foreground(), Pid::new(group as u32));
    }

    match group {
        // Whether `SIGSTOP` was meant for the group is unknown, and `SIGCONT` must undo it.
        Some(group) if is_for_group || [libc::SIGSTOP, libc::SIGCONT].contains(&signal) => {
            sys::signal(-group, signal)
        }
        // A second `SIGCONT` is needed only if this process stopped the child after the first.
        None if is_for_group && (signal != libc::SIGCONT || !proc::is_stopped(child)) => {}
        _ => sys::signal(child.as_raw(), signal),
    }
}
