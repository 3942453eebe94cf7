//! Records a guest's I/O on its deputy's open files. If the program is restarted after a node failure,
//! replays the input that it had read and skips the output that it had written.

use std::os::fd::{AsRawFd, BorrowedFd};

use afield_home_sys::{object, proc};
use afield_link::wire::HandleOp;
use afield_linux::Errno;
use afield_rerun::streams::file_id;
use afield_rerun::{EffectJournal, Severity, calls};

use super::initial::is_inherited;
use super::{JOB_SERVER, journal};
use crate::handles::FileKind;
use crate::operations::{Operation, Outcome};

pub(super) fn is_job_server(file: BorrowedFd<'_>) -> bool {
    JOB_SERVER
        .get()
        .is_some_and(|server| Some(server.id) == file_id(file))
}

/// Returns whether I/O on an inherited file must go through the deputy. The agent must not buffer such a
/// file. This holds for the `make` jobserver's pipe. It also holds while the deputy replays the file's
/// earlier input to a restarted program.
pub(crate) fn needs_deputy(file: BorrowedFd<'_>) -> bool {
    let outstanding = || Some(journal()?.stream(file_id(file)?, true)?.outstanding());
    is_job_server(file) || outstanding() > Some(0)
}

/// Records that the program has had an irreversible side effect, described by `reason`. Restarting the
/// program after a node failure would repeat that effect.
pub(crate) fn irreversible(reason: &str) {
    if let Some(journal) = journal() {
        journal.rule_out(Severity::Noticeable, reason);
    }
}

fn rule_out(journal: &EffectJournal, action: &str, operation: &Operation) {
    if journal.is_repeatable() {
        let name = proc::link(&format!("self/fd/{}", operation.file().as_raw_fd())).unwrap_or_default();
        irreversible(&format!("it has {action} {}", String::from_utf8_lossy(&name)));
    }
}

impl Operation {
    /// Returns whether the guest's I/O is on a regular file opened read-only. The deputy records other input
    /// in case the program is restarted, but such a file can simply be rewound.
    fn is_input_file(&self) -> bool {
        self.handle.kind == FileKind::Regular && !self.handle.is_writable_non_socket()
    }

    /// Returns whether a restart resets the file's offset.
    fn is_rewound(&self) -> bool {
        is_inherited(self.number()) && self.is_input_file()
    }
}

/// Executes a guest's `lseek`, and records how far it has moved the offset.
pub(crate) fn seek(operation: &Operation) -> Result<i64, Errno> {
    let (file, offset, whence) = (operation.file(), operation.offset(), operation.argument);
    let Some(journal) = journal().filter(|_| operation.is_rewound()) else {
        return object::seek(file, offset, whence);
    };

    let before = rustix::fs::tell(file)? as i64;
    let after = object::seek(file, offset, whence)?;
    journal.note_read_file(if whence == libc::SEEK_CUR as u64 {
        offset
    } else {
        after.wrapping_sub(before)
    });
    Ok(after)
}

/// Keeps a program that was restarted after a node failure from performing the same I/O twice.
///
/// If the earlier run already performed `operation`, returns the result to give the guest. Otherwise returns
/// `None`, and the caller must perform the I/O. If the earlier run wrote only part of the data, sets
/// `operation.delivered` to the number of bytes to skip.
pub(crate) fn before(operation: &mut Operation) -> Option<Outcome> {
    let journal = journal()?;
    let replayed = |is_input| {
        let stream = journal.stream(file_id(operation.file())?, is_input)?;
        (stream.outstanding() > 0 || !is_input && journal.has_diverged()).then_some(stream)
    };
    match operation.op {
        HandleOp::Seek if (operation.offset(), operation.argument) == (0, libc::SEEK_CUR as u64) => {}
        HandleOp::Read | HandleOp::Seek if operation.is_input_file() => {}
        HandleOp::Seek if operation.handle.kind == FileKind::Regular => {
            rule_out(journal, "moved within", operation)
        }
        HandleOp::Send | HandleOp::Receive => rule_out(journal, "exchanged messages on", operation),
        HandleOp::Lock => rule_out(journal, "locked", operation),
        HandleOp::Poll => {
            let ready = operation.argument as i64 & i64::from(libc::POLLIN | libc::POLLRDNORM);
            return replayed(true).map(|_| Outcome::plain(Ok(ready)));
        }
        HandleOp::Read => {
            let (count, data) = replayed(true)?.replay(operation.size);
            return (count > 0).then(|| Outcome {
                data,
                ..Outcome::plain(Ok(count as i64))
            });
        }
        HandleOp::Write if operation.offset() < 0 => {
            let stream = replayed(false)?;
            let data = operation.data();
            match stream.skip_delivered(data) {
                None => return Some(Outcome::error(Errno::EIO)),
                Some(count) if count == data.len() => return Some(Outcome::plain(Ok(count as i64))),
                Some(count) => operation.delivered = count,
            }
        }
        _ => {}
    }
    None
}

/// Logs the side effect of a guest's completed I/O `operation`. If the program is restarted after a node
/// failure, logged input is replayed and logged output is skipped. Any other side effect is logged as a
/// reason not to restart.
pub(crate) fn after(operation: &Operation, outcome: &Outcome) {
    let (Some(journal), Ok(count)) = (journal(), outcome.result.map(|count| count as usize)) else {
        return;
    };

    let stream = |is_input| journal.stream(file_id(operation.file())?, is_input);
    match operation.op {
        HandleOp::Read if operation.offset() < 0 && operation.is_rewound() => {
            journal.note_read_file(count as i64)
        }
        HandleOp::Read if count == 0 || operation.is_input_file() => {}
        HandleOp::Read if is_job_server(operation.file()) => journal.took_tokens(&outcome.data),
        HandleOp::Write if is_job_server(operation.file()) => journal.gave_tokens(count),
        HandleOp::Read => match stream(true) {
            Some(stream) => stream.record(&outcome.data),
            None => rule_out(journal, "consumed input from", operation),
        },
        HandleOp::Write => match stream(false).filter(|_| operation.offset() < 0) {
            Some(stream) => stream.record(
                operation
                    .data()
                    .get(operation.delivered..count)
                    .unwrap_or_default(),
            ),
            None => rule_out(journal, "written to", operation),
        },
        HandleOp::Ioctl if calls::is_query(operation.argument as libc::Ioctl) => {}
        HandleOp::Ioctl | HandleOp::Allocate | HandleOp::SetAttributes => {
            rule_out(journal, "modified", operation)
        }
        _ => {}
    }
}
