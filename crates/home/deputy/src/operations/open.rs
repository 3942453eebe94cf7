//! Opens the files that the deputy holds for its guest.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use afield_home_sys::terminal::TerminalOrigin;
use afield_home_sys::{object, proc};
use afield_linux::Errno;

use crate::channel::Channel;
use crate::handles::FileKind;
use crate::locks::RecordLocks;
use crate::open_files::OpenFiles;
use crate::signals::Signals;
use crate::workers::{Worker, Workers};
use crate::{connections, job_terminals};

/// The file that a deputy is to open for its guest.
pub(crate) struct OpenRequest {
    /// The operation to answer.
    pub id: u64,
    pub handle: u64,
    pub file: OwnedFd,
    /// `None` if `file` is already open.
    pub flags: Option<u32>,
    pub offset: i64,
}

/// Opens a file for the guest, and stores the descriptor under the id `handle`. With `flags`, the
/// `O_PATH` descriptor `file` is reopened; without, `file` is stored as it is. Uses a worker thread,
/// since opening a file such as a FIFO may block. The reply has a byte for the file's kind, and then its size.
pub(crate) fn open(
    channel: &Arc<Channel>,
    open_files: &Arc<OpenFiles>,
    signals: &Arc<Signals>,
    workers: &Arc<Workers>,
    locks: &Arc<RecordLocks>,
    request: OpenRequest,
) {
    let OpenRequest {
        id,
        handle,
        file,
        flags,
        offset,
    } = request;
    let work = {
        let (channel, open_files, locks, signals) = (
            Arc::clone(channel),
            Arc::clone(open_files),
            Arc::clone(locks),
            Arc::clone(signals),
        );
        move |worker: &mut Worker<'_>| {
            // A descriptor of a locked file cannot be renumbered later, when the guest comes home and needs its number.
            let may_be_locked = offset >= 0 && !locks.open().is_empty();
            let occupied = may_be_locked.then(|| crate::high_fds::occupy_low_numbers(signals.as_fd()));
            let opened = match flags {
                Some(flags) => reopen_path_fd(worker, file, flags),
                None => Ok(file),
            };
            drop(occupied);

            let result =
                opened.and_then(|opened| crate::handles::set_offset(&opened, offset).map(|()| opened));
            let (mut kind, mut size) = (0, 0);
            let result = result.map(|opened| {
                connections::report_fifo(&channel, handle, opened.as_fd());
                size = rustix::fs::fstat(&opened).map_or(0, |status| status.st_size);
                let mut handles = open_files.lock();
                handles.insert(handle, opened);
                kind = match handles.get(handle).map(|opened| opened.kind) {
                    Some(FileKind::Terminal) => 1,
                    Some(FileKind::Regular) => 2,
                    _ => 0,
                };
                handle as i64
            });
            if let Some(message) = job_terminals::announcement(&open_files, handle, TerminalOrigin::Reopened)
            {
                channel.send_message(0, &message);
            }
            channel.answer_operation(id, result, &[&[kind][..], &size.to_le_bytes()].concat());
        }
    };
    if let Err(errno) = workers.submit(id, Box::new(work)) {
        channel.answer_operation(id, Err(errno), &[]);
    }
}

/// Reopens the `O_PATH` descriptor `way` with `flags`. Returns it unchanged if `flags` contains `O_PATH`.
fn reopen_path_fd(worker: &mut Worker<'_>, way: OwnedFd, flags: u32) -> Result<OwnedFd, Errno> {
    if flags & libc::O_PATH as u32 != 0 {
        return Ok(way);
    }
    let (directory, path) = proc::resolve(&format!("self/fd/{}", way.as_raw_fd()));
    loop {
        match worker.wait(|flag| object::open(flag, directory, &path, flags)) {
            Err(Errno::EINTR) if !worker.cancelled() => {}
            result => return result,
        }
    }
}
