//! Moves the objects that a migrating guest shares with other guests to home, where all of them can use the
//! objects from any node.

use std::sync::Arc;

use afield_abi::syscalls::{Restart, TAKE_DESCRIPTORS};
use afield_link::migration;
use afield_mount::facts::Concern;
use afield_trace::Waiting;

use super::{Moved, Open, Private, Refusal, begin, begin_files};
use crate::Doors;
use crate::calls::settle;
use crate::forwarded::{Call, Reply, Then};

/// The descriptors that a guest shares with other guests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Common {
    /// Files of home's tree, as descriptor number and file service inode id.
    pub files: Vec<(u32, u64)>,
    /// Descriptor numbers of node-local objects.
    pub own: Vec<u32>,
}

/// Callback that receives the result of moving shared objects to home.
pub type OnGiven = Box<dyn FnOnce(Result<(), migration::Refusal>) + Send>;

/// Moves a guest's shared objects to home while one of its threads [waits in an injected
/// call](afield_trace::ForcedCall::take), then resumes that thread.
pub fn give_home(
    doors: &Arc<Doors>,
    (pid, waiting): (u32, Waiting),
    Common { files, own }: Common,
    then: OnGiven,
) {
    let call = Call {
        pid,
        tid: waiting.tid,
        listener: waiting.listener,
        notification: waiting.notification,
        outputs: Vec::new(),
        measured: None,
        then: Then::Answer,
        number: TAKE_DESCRIPTORS,
        restart: Restart::Always,
        cancelled: false,
        object: None,
        concern: Concern::None,
    };
    let done = move |doors: &Arc<Doors>, call: Call, moved: Result<Moved, Refusal>| {
        let nothing = Reply {
            result: 0,
            notes: 0,
            data: Vec::new(),
            lease: None,
        };
        settle(doors, call, &nothing);
        then(moved.map(drop).map_err(|refusal| migration::Refusal {
            why: refusal.to_string(),
            is_temporary: refusal.is_temporary(),
        }));
    };
    let own: Vec<Private> = own
        .into_iter()
        .enumerate()
        .map(|(index, number)| Private {
            index,
            number,
            // The descriptor is not part of a message, so it has no placeholder.
            promise: 0,
        })
        .collect();
    if files.is_empty() {
        return begin(doors, call, own, Box::new(done));
    }
    let files: Vec<Open> = files
        .into_iter()
        .enumerate()
        .map(|(index, (number, node))| Open { index, number, node })
        .collect();
    let go_on = move |doors: &Arc<Doors>, call: Call, moved: Result<Moved, Refusal>| match moved {
        Ok(_) if !own.is_empty() => begin(doors, call, own, Box::new(done)),
        moved => done(doors, call, moved),
    };
    begin_files(doors, call, &files, Box::new(go_on));
}
