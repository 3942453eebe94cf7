//! Finds and runs the programs that come with the node's driver.

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::debug;

/// With a faulty GPU, these programs can hang.
const RUN_TIME_MAX: Duration = Duration::from_secs(3);
const OUTPUT_BYTES_MAX: usize = 1 << 20;

pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let search = std::env::var_os("PATH").unwrap_or_default();
    let directories = [PathBuf::from("/usr/bin")]
        .into_iter()
        .chain(std::env::split_paths(&search));
    let mut files = directories.map(|directory| directory.join(name));
    files.find(|file| file.is_absolute() && file.is_file())
}

/// Returns a program's output, whatever its status. `nvidia-smi` reports on the working GPUs even if it fails on another.
pub(crate) fn run(program: &Path, arguments: &[String]) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).spawn()?;

    let output = read_in_time(child.stdout.take().ok_or(ErrorKind::BrokenPipe)?);
    let ended = match output {
        Ok(_) => child.wait().map(drop),
        // A process that hangs in the driver outlasts its `SIGKILL`.
        Err(_) => child.kill().and_then(|()| child.try_wait()).map(drop),
    };
    if let Err(error) = ended {
        debug!("waiting for {}: {error}", program.display());
    }
    output
}

fn read_in_time(mut pipe: ChildStdout) -> io::Result<String> {
    let (deadline, mut output, mut buffer) = (Instant::now() + RUN_TIME_MAX, Vec::new(), [0; 4096]);
    while output.len() < OUTPUT_BYTES_MAX {
        let is_ready = rustix::io::retry_on_intr(|| {
            let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now()));
            poll(
                &mut [PollFd::new(&pipe, PollFlags::IN)],
                Some(&left.unwrap_or_default()),
            )
        })? > 0;
        if !is_ready {
            return Err(ErrorKind::TimedOut.into());
        }

        match pipe.read(&mut buffer)? {
            0 => return Ok(String::from_utf8_lossy(&output).into_owned()),
            count => output.extend_from_slice(&buffer[..count]),
        }
    }
    Err(ErrorKind::FileTooLarge.into())
}
