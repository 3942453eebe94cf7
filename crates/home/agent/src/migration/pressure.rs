//! Takes guests from a node that is short of memory.

use std::sync::{Arc, Weak};

use afield_home_sys::thread::spawn;
use afield_rpc::Answer;

use super::RetryPolicy;
use super::refuges::Refuges;
use crate::session::Session;

/// Moves a guest of `bytes` off its node in the background, and replies with the outcome.
pub(crate) fn evict(session: &Arc<Session>, pid: u32, bytes: u64, answer: Answer<Result<(), String>>) {
    let Some(agent) = session.agent.get().and_then(Weak::upgrade) else {
        return;
    };
    let session = Arc::clone(session);
    let _ = spawn("evict", move || {
        let refuges = Refuges::find(&agent, &session);
        let moved = match refuges.move_to_node(pid, bytes, RetryPolicy::for_each) {
            Some(_) => Ok(()),
            None => refuges.move_home(pid, RetryPolicy::for_each(), || ()).map(drop),
        };
        let _ = answer.send(&moved);
    });
}
