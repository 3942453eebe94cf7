//! Serves a guest's `/proc/PID/task/TID/children`.
//!
//! The node's file is empty, because every guest is a child of init. Home knows a process's children, and the node knows which
//! thread has forked them.

use std::collections::HashSet;
use std::sync::Arc;

use afield_guests::GuestThread;
use afield_linux::{Errno, Pid};
use tracing::debug;

use crate::Context;

/// After this many forks by a guest's other threads, its reaped children are forgotten. Only home knows of every reaping.
const PRUNING_INTERVAL_FORKS: u64 = 1024;

/// Records that thread `tid` of guest `parent` has forked `child`.
pub fn record_child(context: &Arc<Context>, GuestThread { tid, pid: parent }: GuestThread, child: Pid) {
    let mut registry = context.guests.lock();
    let Some(process) = registry.process_mut(parent) else {
        return;
    };
    if process.leader == tid {
        // The pid may have been reused.
        process.forking_threads.remove(&child);
        return;
    }

    process.forking_threads.insert(child, tid);
    process.thread_forks += 1;
    if process.thread_forks.is_multiple_of(PRUNING_INTERVAL_FORKS) {
        let recorded = process.forking_threads.keys().copied().collect();
        drop(registry);
        prune(context, parent, recorded);
    }
}

/// Forgets those of the `recorded` children that guest `parent` no longer has. Does not wait for home.
fn prune(context: &Arc<Context>, parent: Pid, mut recorded: HashSet<Pid>) {
    let own = Arc::clone(context);
    let sent = context.home.children_then(parent, move |reply| {
        // No reply means that the session is ending.
        let Ok(children) = reply else {
            return;
        };
        for child in &children {
            recorded.remove(child);
        }

        if let Some(process) = own.guests.lock().process_mut(parent) {
            process
                .forking_threads
                .retain(|child, _| !recorded.contains(child));
        }
    });
    if let Err(error) = sent {
        debug!("asking home for the children of {parent}: {error}");
    }
}

/// The `children` file of thread `tid` of guest `pid`. `tid` is the id outside the sandbox.
#[derive(Debug, Clone, Copy)]
pub struct ChildList {
    tid: Pid,
    pid: Pid,
}

impl ChildList {
    /// Recognizes the file of one of `owner`'s threads by the `path` that thread `caller` is opening.
    pub fn named(context: &Context, caller: Pid, owner: Pid, path: &[u8]) -> Option<Self> {
        let mut names = path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let GuestThread { tid, pid } = match [names.next()?, names.next()?, names.next()?] {
            [b"children", b"thread-self", _] => GuestThread {
                tid: caller,
                pid: context.guests.pid_of(caller)?,
            },
            [b"children", thread, b"task"] => context
                .guests
                .find_inner(str::from_utf8(thread).ok()?.parse().ok()?)?,
            _ => return None,
        };
        (pid == owner).then_some(Self { tid, pid })
    }

    /// Calls `then` with the file's current text, on the thread that reads from home.
    pub fn read(self, context: &Arc<Context>, then: impl FnOnce(Result<Vec<u8>, Errno>) + Send + 'static) {
        let own = Arc::clone(context);
        let sent = context.home.children_then(self.pid, move |reply| {
            // No reply means that the session is ending.
            let text = reply
                .map(|children| self.text(&own, children))
                .map_err(|_| Errno::EIO);
            then(text);
        });
        if let Err(error) = sent {
            debug!("asking home for the children of {}: {error}", self.pid);
        }
    }

    fn text(self, context: &Context, mut children: Vec<Pid>) -> Vec<u8> {
        let registry = context.guests.lock();
        let Some(parent) = registry.process(self.pid) else {
            return Vec::new();
        };

        // The main thread gets the children of threads that have exited, and those forked before the parent came here.
        children.retain(|child| {
            let thread = parent.forking_threads.get(child).copied();
            thread
                .filter(|tid| parent.threads.contains(tid))
                .unwrap_or(parent.leader)
                == self.tid
        });
        children
            .iter()
            .flat_map(|child| format!("{child} ").into_bytes())
            .collect()
    }
}
