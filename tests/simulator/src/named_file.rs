//! Scripts that count in a file which the user has named, so that nodes hold its lease and grant its locks.
//!
//! The simulator has one thread, so no `open` may block. One that would only breaks the lease, and is made again later.

use std::path::Path;

use fastrand::Rng;
use libc::O_RDWR;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::script::Call::{self, *};

pub const PATH: &str = "d/c";

/// Returns the calls that open the file, and count this often.
fn visit(rounds: usize) -> Vec<Call> {
    let counts = (0..rounds).flat_map(|_| [Lock, Increment, Unlock]);
    let open = std::iter::once(Open(PATH.to_owned(), O_RDWR));
    open.chain(counts).collect()
}

pub fn intrusion() -> Call {
    Section([visit(1), vec![Close]].concat())
}

pub fn script(random: &mut Rng) -> Vec<Call> {
    let episode = |_| {
        let mut calls = visit(random.usize(1..6));
        // Closing releases the lock too.
        calls.truncate(calls.len() - random.usize(..2));
        [Section(calls), Close]
            .into_iter()
            .chain(random.bool().then_some(Message))
    };
    (0..6).flat_map(episode).collect()
}

/// Returns whether `call` begins with an `open`.
pub fn opens(call: &Call) -> bool {
    matches!(call, Section(calls) if matches!(calls.first(), Some(Open(..))))
}

/// Begins to open the file in `tree`. Returns whether that has to wait for a lease.
pub fn open_would_block(tree: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    rustix::fs::open(tree.join(PATH), flags, Mode::empty()).err() == Some(Errno::AGAIN)
}
