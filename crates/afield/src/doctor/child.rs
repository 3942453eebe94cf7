//! The child processes in which the checks run.

use std::io::{self, Read, Write};
use std::time::Duration;

use afield_home_sys::process;
use afield_linux::Pid;

use super::{Verdict, failed};
use crate::sys::process::{fork, is_readable_within};

/// Timeout after which a check counts as failed.
pub const CHECK_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum size of the result that a child sends to its parent.
const REPORT_BYTES_MAX: usize = 4096;

/// Starts a child that exits with the result of `work`. The calling process must be single-threaded.
pub fn spawn(work: impl FnOnce() -> i32) -> Result<Pid, String> {
    let child = fork().map_err(failed("fork"))?;
    Ok(child.unwrap_or_else(|| process::exit(work())))
}

/// Waits for a child and returns its exit status, or 128 plus the signal that killed or stopped it.
pub fn wait(pid: Pid) -> Result<i32, String> {
    match process::reap(pid) {
        Some(status) if libc::WIFEXITED(status) => Ok(libc::WEXITSTATUS(status)),
        Some(status) if libc::WIFSIGNALED(status) => Ok(128 + libc::WTERMSIG(status)),
        Some(status) => Ok(128 + libc::WSTOPSIG(status)),
        None => Err(failed("wait")(io::Error::last_os_error())),
    }
}

/// Runs `probe` in a child with its own process group and returns its result. The whole group is killed afterwards.
pub fn isolated(probe: impl FnOnce() -> Verdict) -> Verdict {
    let (mut reader, mut writer) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    let pid = spawn(move || {
        process::join_group(Pid::NONE, Pid::NONE);
        process::end_with_parent(libc::SIGKILL);
        let report = probe().map_or_else(|text| format!("-{text}"), |text| format!("+{text}"));
        // A single write arrives whole. If it fails, the parent reports a missing result.
        let _ = writer.write(&report.as_bytes()[..report.len().min(REPORT_BYTES_MAX)]);
        0
    })?;

    let mut report = [0; REPORT_BYTES_MAX];
    let length = is_readable_within(&reader, CHECK_TIME_MAX)
        .map(|is_ready| is_ready.then(|| reader.read(&mut report)));
    for target in [Pid::from_raw(-pid.as_raw()), pid] {
        // The child may not have created its group yet.
        let _ = process::kill(target, libc::SIGKILL);
    }
    let ended = wait(pid);

    let length = length.map_err(failed("ppoll"))?.ok_or("no answer in time")?;
    match report[..length.map_err(|error| error.to_string())?].split_first() {
        Some((b'+', text)) => Ok(String::from_utf8_lossy(text).into_owned()),
        Some((_, text)) => Err(String::from_utf8_lossy(text).into_owned()),
        None => Err(format!("the check exited without a result ({ended:?})")),
    }
}

/// Runs `probe` in a child and returns its result. The child is the first process in any pid or time
/// namespace that the caller has unshared.
pub fn in_first_process(probe: impl FnOnce() -> Verdict) -> Verdict {
    let (reader, writer) = io::pipe().map_err(failed("pipe"))?;
    let pid = spawn(|| {
        let verdict = probe();
        let (Ok(text) | Err(text)) = &verdict;
        let _ = (&writer).write_all(text.as_bytes());
        i32::from(verdict.is_err())
    })?;
    drop(writer);

    let text = io::read_to_string(reader).map_err(failed("pipe"))?;
    match wait(pid)? {
        0 => Ok(text),
        1 => Err(text),
        other => Err(format!("the child ended with {other}")),
    }
}
