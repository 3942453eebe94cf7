//! Before a guest migrates, moves the pipes, sockets and open files that it shares with other guests to home,
//! where guests on any node can use them.

use std::sync::Arc;

use afield_abi::state::descriptors::REMOVED_LINK;
use afield_abi::syscalls::{Restart, TAKE_DESCRIPTORS};
use afield_context::facts::CacheEffect;
use afield_link::migration;
use afield_linux::Pid;
use afield_trace::BlockedThread;

use super::{LocalObject, Promoted, Promotions, Refusal, SharedFile, begin, begin_files};
use crate::Calls;
use crate::forwarded::{Call, Reply, ReplyAction};

/// The descriptors that a guest shares with other guests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SharedDescriptors {
    /// The descriptors for files on home's file system, each as descriptor number and FUSE inode id.
    pub files: Vec<(u32, u64)>,
    /// The guest's descriptor numbers for pipes and similar objects shared with other guests. These objects
    /// exist in the node's kernel.
    pub own: Vec<u32>,
}

/// Callback that receives the result of moving a migrating guest's shared descriptors to home. Pipes, sockets
/// and files that other guests also use must move there before the guest can leave.
pub type OnSharedPromoted = Box<dyn FnOnce(Result<(), migration::Refusal>) + Send>;

/// Moves to home the pipes, sockets and files that a migrating guest shares with other guests.
///
/// The guest's thread `waiting` must be [blocked in an injected system
/// call](afield_trace::InjectedCall::take), through which it receives the replacement descriptors. The thread
/// is resumed afterwards.
pub fn promote_shared(
    calls: &Arc<Calls>,
    promotions: &Arc<Promotions>,
    pid: Pid,
    waiting: BlockedThread,
    SharedDescriptors { files, own }: SharedDescriptors,
    then: OnSharedPromoted,
) {
    let call = Call {
        pid,
        tid: waiting.tid,
        listener: waiting.listener,
        notification: waiting.notification,
        outputs: Vec::new(),
        sized_output: None,
        then: ReplyAction::Answer,
        number: TAKE_DESCRIPTORS,
        restart: Restart::Always,
        cancelled: false,
        object: None,
        cache_effect: CacheEffect::None,
    };
    let done = move |calls: &Arc<Calls>, call: Call, moved: Result<Promoted, Refusal>| {
        let nothing = Reply::from(0);
        calls.complete(call, &nothing);
        then(moved.map(drop).map_err(|refusal| migration::Refusal {
            why: match refusal {
                // Home reports this for any file that is not regular, and `files` has no directories.
                Refusal::Directory(_) => REMOVED_LINK.refusal(""),
                _ => refusal.to_string(),
            },
            is_temporary: refusal.is_temporary(),
            may_be_temporary: false,
        }));
    };
    let own: Vec<LocalObject> = own
        .into_iter()
        .enumerate()
        .map(|(index, number)| LocalObject {
            index,
            number,
            // The descriptor is not part of a message, so it has no placeholder.
            placeholder: 0,
        })
        .collect();
    if files.is_empty() {
        return begin(calls, promotions, call, own, Box::new(done));
    }
    let files: Vec<SharedFile> = files
        .into_iter()
        .enumerate()
        .map(|(index, (number, node))| SharedFile {
            index,
            number,
            inode: node,
        })
        .collect();
    let next = Arc::clone(promotions);
    let go_on = move |calls: &Arc<Calls>, call: Call, moved: Result<Promoted, Refusal>| match moved {
        Ok(_) if !own.is_empty() => begin(calls, &next, call, own, Box::new(done)),
        moved => done(calls, call, moved),
    };
    begin_files(calls, promotions, call, &files, Box::new(go_on));
}
