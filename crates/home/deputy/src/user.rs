//! Output for the job's user: messages on standard error, and a usable terminal after a failure.

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use afield_linux::{Pid, Timer};
use afield_rerun::EffectJournal;
use afield_sync::{Mutex, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::children::Children;
use crate::handles::FileKind;
use crate::open_files::OpenFiles;
use crate::rerun::journal;
use crate::signals::Signals;
use crate::terminal::Terminal;
use crate::workers::{Worker, Workers};

/// How long the deputy keeps standard error open after a running guest closes it. Many programs do that just before
/// they exit, and the deputy may then still have a notice to print.
const STDERR_LINGER: Timer = Timer::new("stderr-linger", Duration::from_millis(100), Duration::ZERO);
/// Likewise for a contained job, whose init must first report that the first process has ended.
pub(crate) const CONTAINED_STDERR_LINGER: Duration = Duration::from_secs(2);

/// A job's command name and standard error. The deputy of the job's first process uses them to print messages
/// to the user.
#[derive(Debug)]
pub struct RootJob {
    /// The name of the job's command, for messages.
    pub name: String,
    /// The id of the job's standard error in the deputy's table of open files. `None` if the deputy does not
    /// hold that file.
    pub stderr: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct User {
    /// Set only in the deputy of the job's first process.
    root: Option<RootJob>,
    terminal: Option<Arc<Terminal>>,
    /// Standard error after the guest has closed it, and the time of that.
    closed_stderr: Mutex<Option<(Instant, Arc<OwnedFd>)>, rank::DeputyEvents>,
    stderr_linger: Mutex<Duration>,
    /// Set once the latest notice that had to wait has been printed.
    delayed_notice: Mutex<Option<Arc<OnceLock<()>>>>,
    open_files: Arc<OpenFiles>,
    signals: Arc<Signals>,
    children: Arc<Children>,
}

impl User {
    pub(crate) fn new(
        root: Option<RootJob>,
        terminal: Option<Arc<Terminal>>,
        open_files: &Arc<OpenFiles>,
        signals: &Arc<Signals>,
        children: &Arc<Children>,
    ) -> Self {
        Self {
            root,
            terminal,
            closed_stderr: Mutex::default(),
            stderr_linger: Mutex::new(STDERR_LINGER.get()),
            delayed_notice: Mutex::default(),
            open_files: Arc::clone(open_files),
            signals: Arc::clone(signals),
            children: Arc::clone(children),
        }
    }

    pub(crate) fn root(&self) -> Option<&RootJob> {
        self.root.as_ref()
    }

    pub(crate) fn terminal(&self) -> Option<Arc<Terminal>> {
        self.terminal.clone()
    }

    pub(crate) fn set_stderr_linger(&self, time: Duration) {
        *self.stderr_linger.lock() = time;
    }

    /// Delays closing the guest's standard error; other files are not delayed. If the guest is exiting, it stays open
    /// until the deputy's own exit, because the report of the cause may take any time.
    pub(crate) fn keep_if_stderr(&self, handle: u64, file: &Arc<OwnedFd>, is_exiting: bool) {
        if self.stderr() != Some(handle) {
            return;
        }

        if is_exiting {
            self.set_stderr_linger(Duration::MAX);
        }
        *self.closed_stderr.lock() = Some((Instant::now(), Arc::clone(file)));
    }

    /// Returns the time left until the deputy closes standard error, or closes it if the time is up. The
    /// deputy keeps standard error open briefly after the guest closes it, so that it can still print why a
    /// guest died.
    pub(crate) fn stderr_linger_remaining(&self) -> Option<Duration> {
        let mut closed = self.closed_stderr.lock();
        let left = self
            .stderr_linger
            .lock()
            .saturating_sub(closed.as_ref()?.0.elapsed());
        if left.is_zero() {
            *closed = None;
        }
        Some(left).filter(|left| !left.is_zero())
    }

    /// Prints a message to the job's standard error. Only the deputy of the job's first process prints
    /// anything. Printing still works briefly after the guest has closed standard error.
    pub(crate) fn print_to_user(&self, text: &str) {
        self.print_to(None, text);
    }

    fn print_to(&self, handle: Option<u64>, text: &str) {
        self.await_notices();
        if let Some((file, line)) = self.format(handle, text) {
            write_line(&file, &line);
        }
    }

    /// Like [`print_to_user`](Self::print_to_user), but does not wait for the reader, because the whole session may be waiting for this thread.
    pub(crate) fn print_notice(&self, workers: &Arc<Workers>, handle: Option<u64>, text: &str) {
        let Some((file, line)) = self.format(handle, text) else {
            return;
        };
        let previous = self
            .delayed_notice
            .lock()
            .clone()
            .filter(|printed| printed.get().is_none());
        if previous.is_none() && is_writable(&file) {
            return write_line(&file, &line);
        }

        let printed = Arc::new(OnceLock::new());
        let latest = Arc::clone(&printed);
        let work = move |worker: &mut Worker<'_>| {
            worker.wait(|_| {
                if let Some(previous) = &previous {
                    previous.wait();
                }
                write_line(&file, &line);
                printed.get_or_init(|| ());
            });
        };
        match workers.submit(0, Box::new(work)) {
            Ok(()) => *self.delayed_notice.lock() = Some(latest),
            Err(_) => self.print_to(handle, text),
        }
    }

    /// Waits until all notices are printed. Call before the worker threads end.
    pub(crate) fn await_notices(&self) {
        let latest = self.delayed_notice.lock().take();
        if let Some(printed) = latest {
            printed.wait();
        }
    }

    /// Returns the file of `handle`, or else standard error, and the line to write to it.
    fn format(&self, handle: Option<u64>, text: &str) -> Option<(Arc<OwnedFd>, String)> {
        let open = self
            .open_files
            .get(handle.or_else(|| self.stderr())?)
            .map(|handle| handle.file);
        let file = open.or_else(|| self.closed_stderr.lock().clone().map(|(_, file)| file))?;
        let line = afield_proto::notice::for_file(&*file, text);
        Some((file, line))
    }

    /// Prints a message about a node's outage to the job's standard error. Does nothing if the write would
    /// block. Also does nothing if standard error is a terminal and the job has a controlling terminal, which
    /// gets the message separately.
    pub(crate) fn print_outage(&self, text: &str) {
        let stderr = self.stderr().and_then(|stderr| self.open_files.get(stderr));
        // Blocking on a full pipe would keep the job from leaving its node.
        let stderr = stderr.filter(|stderr| is_writable(&stderr.file));
        if stderr.is_some_and(|stderr| stderr.kind != FileKind::Terminal || self.terminal.is_none()) {
            self.print_to_user(text);
        }
    }

    fn stderr(&self) -> Option<u64> {
        self.root.as_ref()?.stderr
    }

    /// Prepares to exit after a fatal error: restores the terminal and, in the job's first process, prints
    /// the reason.
    pub(crate) fn report_fatal(&self, why: &str) {
        self.release_terminal();
        self.print_to_user(why);
    }

    /// After a job's guests are lost, waits briefly for child deputies to exit, then restores the terminal
    /// modes saved at the job's start.
    pub(crate) fn release_terminal(&self) {
        self.children.await_exits();
        if let Some(terminal) = &self.terminal {
            terminal.restore(&self.signals);
        }
    }

    /// Exits with status 125 if a restarted program did not reproduce its earlier output. The earlier output
    /// has already been delivered. `status` is the program's wait status; a program killed by a signal is not
    /// checked.
    pub(crate) fn fail_if_diverged(&self, status: i32) {
        if let Some(root) = &self.root
            && libc::WIFEXITED(status)
            && journal().is_some_and(EffectJournal::has_diverged)
        {
            let (name, pid) = (&root.name, Pid::current());
            self.report_fatal(&format!(
                "{name} ({pid}) ran again after its node was lost, but its output differs from what it had already written"
            ));
            crate::loss::exit_lost();
        }
    }
}

fn is_writable(file: &OwnedFd) -> bool {
    let mut polls = [PollFd::new(file, PollFlags::OUT)];
    poll(&mut polls, Some(&Timespec::default())).is_ok() && polls[0].revents() == PollFlags::OUT
}

fn write_line(stderr: &OwnedFd, line: &str) {
    // There is no other place to report this error.
    let _ = rustix::io::write(stderr, line.as_bytes());
}
