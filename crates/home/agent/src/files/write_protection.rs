//! Protects the executables of running guests from writes at home.
//!
//! Natively the kernel rejects such writes with `ETXTBSY`, since they would crash the process. Home's kernel
//! is unaware of programs running on a node, so a placeholder process at home executes the same file and is
//! stopped before its first instruction. There is one per file, for as long as any guest runs it. The node
//! reports only programs that run for more than a moment ([`PROGRAM`](afield_link::control::PROGRAM)), so
//! short ones cost nothing. A write to an unprotected program ends its jobs instead.

use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, LazyLock, Weak};

use afield_home_sys::{process, signals};
use afield_linux::Pid;
use afield_sync::Mutex;
use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};
use rustix::fs::{Mode, OFlags};
use tracing::warn;

/// A program's path, and the recipient of its placeholder's pid.
type Order = (String, SyncSender<Option<Pid>>);

/// The thread that starts placeholders. A child of any other would inherit the guests' open files and close them, and a file
/// system such as rclone finishes a file at any `close`.
static STARTER: LazyLock<SyncSender<Order>> = LazyLock::new(|| {
    let (sender, orders) = sync_channel(0);
    let thread = std::thread::Builder::new().name("placeholders".to_owned());
    if let Err(error) = thread.spawn(move || start_placeholders(orders)) {
        warn!("guests' executables are not write-protected: {error}");
    }
    sender
});

fn start_placeholders(orders: Receiver<Order>) {
    // A signal handler might use a descriptor.
    signals::set_blocked(!0);
    if let Err(error) = process::leave_descriptor_table() {
        warn!("placeholders inherit the agent's open files: {error}");
    }

    for (path, reply) in orders {
        let program = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let pid = program
            .ok()
            .and_then(|program| process::execute_stopped(program.as_raw_fd()));
        if reply.send(pid).is_err() {
            pid.into_iter().for_each(process::end);
        }
    }
}

/// The write-protected executables of running guests, by device and inode. For each file, home keeps a
/// stopped process that has executed it, so that writes fail with `ETXTBSY`.
#[derive(Debug)]
pub struct ProtectedPrograms(Mutex<HashMap<(u64, u64), Weak<WriteGuard>>>);

/// A stopped process that has executed a file, so that writes to the file fail with `ETXTBSY`.
#[derive(Debug)]
pub struct WriteGuard {
    pid: Pid,
}

impl Default for ProtectedPrograms {
    fn default() -> Self {
        // The thread closes its own copies too, so it starts before any guest has opened a file.
        LazyLock::force(&STARTER);
        Self(Mutex::default())
    }
}

impl ProtectedPrograms {
    /// Write-protects an executable until all clones of the result are dropped. Returns `None` if that is not
    /// possible.
    pub fn protect(&self, program: &OwnedFd) -> Option<Arc<WriteGuard>> {
        let status = rustix::fs::fstat(program).ok()?;
        let mut all = self.0.lock();
        if let Some(executed) = all.get(&(status.st_dev, status.st_ino)).and_then(Weak::upgrade) {
            return Some(executed);
        }

        let path = format!(
            "/proc/self/task/{}/fd/{}",
            process::thread_id(),
            program.as_raw_fd()
        );
        let (reply, started) = sync_channel(1);
        STARTER.send((path, reply)).ok()?;
        let pid = started.recv().ok()??;

        let executed = Arc::new(WriteGuard { pid });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert((status.st_dev, status.st_ino), Arc::downgrade(&executed));
        Some(executed)
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        // The file is writable again when this returns.
        process::end(self.pid);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn the_program_is_stopped_even_if_signals_are_blocked() {
        let program = OwnedFd::from(File::open("/bin/true").unwrap());
        let before = afield_home_sys::signals::set_blocked(!0);
        let guard = ProtectedPrograms::default().protect(&program);
        afield_home_sys::signals::set_blocked(before);
        assert!(guard.is_some(), "the program has run to its end");
    }

    #[test]
    fn a_file_that_is_executed_cannot_be_written() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("executed");
        // Copy in a subprocess. Otherwise another test's child could inherit the writable descriptor and hold
        // it until `execve`.
        let copied = std::process::Command::new("cp")
            .arg("/bin/true")
            .arg(&path)
            .status();
        assert!(copied.unwrap().success());
        let program = OwnedFd::from(File::open(&path).unwrap());
        let programs = ProtectedPrograms::default();
        let write = || {
            File::options()
                .write(true)
                .open(&path)
                .map(drop)
                .map_err(|error| error.kind())
        };
        let (one, other) = (programs.protect(&program), programs.protect(&program));
        assert!(one.is_some(), "nothing can be traced here");
        assert_eq!(write(), Err(ErrorKind::ExecutableFileBusy));
        drop(one);
        assert_eq!(write(), Err(ErrorKind::ExecutableFileBusy));
        drop(other);
        assert_eq!(write(), Ok(()));
    }
}
