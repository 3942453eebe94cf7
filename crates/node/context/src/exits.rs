//! Tracks whether home has received all exit statuses, and therefore all that the guests did before.
//!
//! The question goes out together with the last guest's exit, because an agent in a sandbox dies right after its job.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use afield_linux::Pid;
use afield_sync::Mutex;

use crate::Context;
use crate::threads::Queue;

/// The number of followers beyond which those of guests that have never started are dropped.
const FOLLOWERS_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Exits {
    /// Grows before and after each report, so that no question in between covers it.
    count: AtomicU64,
    /// Its values at the last question and answer.
    asked: Arc<AtomicU64>,
    confirmed: Arc<AtomicU64>,
    followers: Mutex<BTreeMap<Pid, Queue<()>>>,
}

/// Notifies `follower` once the exit of guest `pid` has been reported. The guest need not exist yet.
pub fn follow(context: &Context, pid: Pid, follower: Queue<()>) {
    let guests = context.guests.lock().pids();
    let mut followers = context.exits.followers.lock();
    if followers.len() >= FOLLOWERS_MAX + guests.len() {
        followers.retain(|pid, _| guests.contains(pid));
    }
    followers.insert(pid, follower);
}

/// Reports the exit of guest `pid` with `send`. Reports must not overlap.
pub fn report<T>(context: &Context, pid: Pid, send: impl FnOnce() -> T) -> T {
    let is_last =
        context.guests.lock().pids().iter().all(|other| *other == pid) && context.writer.status().is_some();

    context.exits.count.fetch_add(1, SeqCst);
    let result = if is_last {
        context.writer.holding(send)
    } else {
        send()
    };
    context.exits.count.fetch_add(1, SeqCst);

    if is_last {
        ask(context);
    }

    let follower = context.exits.followers.lock().remove(&pid);
    if let Some(follower) = follower {
        follower.send(());
    }
    result
}

/// Covers a last guest that has left in another way, and a question that has timed out. Call periodically.
pub fn refresh(context: &Context) {
    if has_no_guests(context) && !context.spool.is_open() {
        ask(context);
    }
}

/// Returns whether no guest is left, and home knows how each has ended.
pub fn are_complete(context: &Context) -> bool {
    let exits = &context.exits;
    debug_assert!(
        exits.confirmed.load(SeqCst) <= exits.count.load(SeqCst),
        "home has confirmed an exit before its report"
    );
    has_no_guests(context) && exits.confirmed.load(SeqCst) == exits.count.load(SeqCst)
}

fn has_no_guests(context: &Context) -> bool {
    context.guests.lock().pids().is_empty()
}

fn ask(context: &Context) {
    let exits = &context.exits;
    let (count, confirmed) = (exits.count.load(SeqCst), Arc::clone(&exits.confirmed));
    if exits.asked.fetch_max(count, SeqCst) >= count {
        return;
    }

    let asked = Arc::clone(&exits.asked);
    let sent = context.home.ping_then(move |answer| {
        if answer.is_ok() {
            confirmed.fetch_max(count, SeqCst);
        } else {
            asked.store(0, SeqCst);
        }
    });
    if let Err(error) = sent {
        tracing::debug!("asking home to confirm exits: {error}");
    }
}
