//! Closes a socket, pipe or file at home when a guest closes its last descriptor for it.
//!
//! That may take a search of `/proc` for the guest's remaining descriptors. Reading an `epoll` instance's entry there
//! blocks while that instance awaits a FUSE poll reply. A reader therefore searches only after its turn, and if another
//! reader is free. Otherwise a separate thread does.

use std::sync::{Arc, OnceLock};

use afield_context::threads;
use afield_file_client::request::error_reply;
use afield_guests::GuestThread;
use afield_guests::descriptors::holds_inode;
use afield_link::wire::HandleOp;
use afield_linux::kcmp::same_table;
use afield_linux::{Errno, Pid};
use afield_sync::Mutex;
use afield_sync::mpsc::{Sender, channel};

use crate::ObjectKind;
use crate::{Operation, Outcome, Proxies};

type ScanTask = Box<dyn FnOnce() + Send>;

/// The thread that checks whether a guest has closed its last descriptor for a file.
///
/// A guest's `close` blocks until the check is done, so at most one check per guest thread is queued.
#[derive(Debug, Default)]
pub struct DescriptorScanner(OnceLock<Mutex<Sender<ScanTask>>>);

impl DescriptorScanner {
    fn submit(&self, task: ScanTask) {
        let scanner = self.0.get_or_init(|| {
            let (sender, tasks) = channel::<ScanTask>();
            if let Err(error) = threads::start("closing", move || tasks.into_iter().for_each(|task| task())) {
                tracing::warn!("thread: {error}");
            }
            Mutex::new(sender)
        });
        // The thread is unavailable, so scan on this one.
        let sent = scanner.lock().send(task);
        if let Err(refused) = sent {
            (refused.0)();
        }
    }
}

/// Handles FUSE `FLUSH` on a socket, pipe or file that is open at home. The deputy closes it if the guest has
/// no other descriptor for it.
pub(super) fn flush(
    proxies: &Arc<Proxies>,
    unique: u64,
    handle: u64,
    inode: u64,
    GuestThread { tid, pid }: GuestThread,
) -> Result<Outcome, Errno> {
    let (closes, duplicates, others) = {
        let register = proxies.context.guests.lock();
        let process = register.process(pid);
        let duplicates = process.is_some_and(|process| process.duplicates.may_have(handle));
        // The deputy must keep the descriptors of a guest that has moved away, or may do so.
        let closes =
            process.is_none_or(|process| process.executed && !process.has_left && !process.awaits_commit);
        let threads = process.map_or(&[][..], |process| &process.threads);
        let others: Vec<Pid> = threads.iter().copied().filter(|other| *other != tid).collect();
        (closes, duplicates, others)
    };

    let done = error_reply(unique, Errno::SUCCESS);
    if !closes {
        // Before its first `execve`, a job only closes duplicates left over from setting up its descriptors.
        return Ok(Outcome::Reply(done));
    }

    // The closing thread may have a private descriptor table (`CLOSE_RANGE_UNSHARE`).
    let others = match others.first() {
        Some(other) if !same_table(tid, *other) => others,
        _ => Vec::new(),
    };
    if !duplicates && others.is_empty() {
        close(proxies, ProxyFile { handle, inode }, GuestThread { tid, pid })?;
        return Ok(Outcome::Reply(done));
    }

    Ok(Outcome::Close(Closing {
        unique,
        file: ProxyFile { handle, inode },
        caller: GuestThread { tid, pid },
        duplicates,
        others,
    }))
}

/// A proxy, and the hidden FUSE file that represents it.
#[derive(Debug, Clone, Copy)]
struct ProxyFile {
    handle: u64,
    inode: u64,
}

/// A `FLUSH` by a guest that may have other descriptors for the file.
#[derive(Debug)]
pub struct Closing {
    unique: u64,
    file: ProxyFile,
    caller: GuestThread,
    /// Whether the thread's own descriptors must be searched.
    duplicates: bool,
    /// The threads with another descriptor table.
    others: Vec<Pid>,
}

impl Closing {
    /// Searches the descriptors, and returns the FUSE reply.
    pub fn run(self, proxies: &Proxies) -> Vec<u8> {
        let is_open = self.duplicates && has_duplicate(proxies, self.file, self.caller)
            || self
                .others
                .iter()
                .any(|other| holds_inode(*other, self.file.inode, &mut None));
        let closed = match is_open {
            true => Ok(()),
            false => close(proxies, self.file, self.caller),
        };
        error_reply(self.unique, closed.err().unwrap_or(Errno::SUCCESS))
    }

    /// Leaves the search and the reply to the `DescriptorScanner`.
    pub fn postpone(self, proxies: &Arc<Proxies>) {
        let asker = Arc::clone(proxies);
        let task = move || asker.reply(&self.run(&asker));
        proxies.handles.closings.submit(Box::new(task));
    }
}

/// A program that redirects its output again and again keeps the original in one place, so that is remembered.
fn has_duplicate(
    proxies: &Proxies,
    ProxyFile { handle, inode }: ProxyFile,
    GuestThread { tid, pid }: GuestThread,
) -> bool {
    let exchange = |hint| {
        let mut register = proxies.context.guests.lock();
        std::mem::replace(register.process_mut(pid)?.duplicates.hint(handle)?, hint)
    };

    let mut hint = exchange(None);
    let is_open = holds_inode(tid, inode, &mut hint);
    exchange(hint);
    is_open
}

fn close(
    proxies: &Proxies,
    ProxyFile { handle, inode }: ProxyFile,
    GuestThread { tid, pid }: GuestThread,
) -> Result<(), Errno> {
    let is_terminal = proxies
        .handles
        .get(handle)
        .is_some_and(|known| known.kind == ObjectKind::Terminal);
    if let Some(process) = proxies.context.guests.lock().process_mut(pid) {
        process.duplicates.remove(handle);
        process.closed_terminal |= is_terminal;
    }
    let handles = &proxies.handles;
    if !handles.is_seekable(handle) || !handles.mapped.keeps(handle, inode, GuestThread { tid, pid }) {
        let is_exiting = is_exiting(tid);
        let operation = Operation {
            argument: is_exiting.into(),
            ..Operation::new(HandleOp::Close, handle)
        };
        let send = || operation.send(proxies, pid, 0);
        match is_exiting {
            true => proxies.context.writer.holding(send)?,
            false => send()?,
        }
    }
    Ok(())
}

/// An exiting thread gives up its memory before its files. Unlike `stat`, `statm` does not wait for an `execve`.
fn is_exiting(tid: Pid) -> bool {
    afield_linux::proc::read(&format!("{tid}/statm")).is_ok_and(|sizes| sizes.starts_with("0 "))
}
