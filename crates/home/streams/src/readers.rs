//! Finds other processes at home that have an inherited pipe open for reading. An example is the shell that
//! started the job, which reads its standard input again once the job or another child exits.

use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use afield_linux::Pid;
use afield_linux::proc::{Census, FileClass};

/// Parts of the kernel functions that `/proc/PID/wchan` shows while a process waits for a child. `timeout`, zsh and tini wait for
/// `SIGCHLD`.
const WAITS: [&str; 3] = ["do_wait", "sigsuspend", "sigtimedwait"];

/// The other processes at home that could read a guest's input pipe. Read-ahead is safe only while all of
/// them are waiting for a child, as a shell does. Holds their `/proc/PID/wchan` files to check that.
#[derive(Debug, Default)]
pub struct OtherReaders(Vec<File>);

impl OtherReaders {
    /// Finds the processes of `census` that have `pipe` open for reading, other than guests.
    ///
    /// Returns `None` if reading ahead for a guest could take data meant for another process:
    ///
    /// * One of the processes found is doing anything other than waiting for a child.
    /// * Any process, even a guest, holds both ends of the pipe, as with a `make` jobserver.
    ///
    /// The search cannot inspect other users' processes, such as `sudo`. They are assumed not to read the
    /// pipe while the job runs.
    pub(crate) fn of(pipe: FileClass, census: &Census, is_guest: impl Fn(Pid) -> bool) -> Option<Self> {
        if let Some(doubt) = census.doubt(|_| false) {
            tracing::debug!("a pipe may have other readers: {doubt}");
            return None;
        }
        let ends: Vec<_> = census.references.iter().filter(|end| end.class == pipe).collect();

        let mut others = Self::default();
        for ends in ends.chunk_by(|one, other| one.pid == other.pid) {
            let pid = ends[0].pid;
            match (
                ends.iter().any(|end| end.access().reads),
                ends.iter().any(|end| end.access().writes),
            ) {
                (false, _) => {}
                (_, true) => return None,
                _ if is_guest(pid) => {}
                _ => others
                    .0
                    .push(File::open(format!("/proc/{pid}/wchan")).ok().filter(is_waiting)?),
            }
        }
        others.are_waiting().then_some(others)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if no process at home is competing with guests for the pipe's data. Each other process
    /// that could read the pipe must be waiting for a child or have exited.
    pub fn are_waiting(&self) -> bool {
        self.0.iter().all(is_waiting)
    }
}

fn is_waiting(wchan: &File) -> bool {
    let mut place = [0; 64];
    match wchan.read_at(&mut place, 0) {
        Ok(count) => {
            str::from_utf8(&place[..count]).is_ok_and(|place| WAITS.iter().any(|wait| place.contains(wait)))
        }
        Err(error) => error.raw_os_error() == Some(libc::ESRCH),
    }
}

/// Identifies an anonymous pipe. Returns `None` for a FIFO, which any process could
/// open later.
pub fn name_of(pipe: BorrowedFd<'_>) -> Option<FileClass> {
    FileClass::of_descriptor("thread-self", pipe.as_raw_fd() as u32)
        .ok()
        .filter(|class| class.is_pipe())
}

/// Returns whether a process runs the afield executable.
pub fn is_afield(pid: Pid) -> bool {
    let program =
        |pid: &str| std::fs::metadata(format!("/proc/{pid}/exe")).map(|file| (file.dev(), file.ino()));
    program("self").is_ok_and(|own| program(&pid.to_string()).is_ok_and(|other| own == other))
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, OwnedFd};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn an_unreadable_process_does_not_count_as_waiting() {
        assert!(!is_waiting(&File::open("/").unwrap()));
    }

    #[test]
    fn pipe_read_is_distinguished_from_child_wait() {
        let (reader, _writer) = std::io::pipe().unwrap();
        let own = |pid| pid == Pid::current();
        let pipe = OwnedFd::from(reader);
        let name = name_of(pipe.as_fd()).unwrap();
        let others_of = || OtherReaders::of(name, &Census::of_machine(|pid| !own(pid)), |_| false);
        // Another test's child holds all of this process's descriptors until it calls `execve`.
        while others_of().is_none() {
            std::thread::yield_now();
        }
        assert!(
            OtherReaders::of(name, &Census::of_machine(own), own).is_none(),
            "it has both ends"
        );
        let start = |script| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]).stdin(pipe.try_clone().unwrap());
            shell.stdout(Stdio::piped()).spawn().unwrap()
        };
        let mut reading = start("read line");
        while !std::fs::read_to_string(format!("/proc/{}/wchan", reading.id()))
            .is_ok_and(|place| place.contains("pipe"))
        {
            std::thread::yield_now();
        }
        assert!(others_of().is_none());
        reading.kill().unwrap();
        reading.wait().unwrap();
        // The shell's child waits for EOF on a separate pipe that this test holds.
        let (held, holder) = std::io::pipe().unwrap();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", "cat <&2 2> /dev/null; read line"])
            .stdin(pipe.try_clone().unwrap())
            .stderr(held);
        let mut waiting = shell.stdout(Stdio::null()).spawn().unwrap();
        drop(shell);
        let others = std::iter::repeat_with(others_of)
            .flatten()
            .find(|others| !others.0.is_empty());
        let others = others.unwrap();
        assert!(others.are_waiting());
        drop(holder);
        while others.are_waiting() {
            std::thread::yield_now();
        }
        waiting.kill().unwrap();
        waiting.wait().unwrap();
        assert!(others.are_waiting());
    }
}
