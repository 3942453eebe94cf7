//! Telling the node's kernel what a file is now: somebody in the world looks at it ([`crate::fs::looker`]), and gets the answer here.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use afield_abi::fuse::{Attributes, EntryReply, Opcode};
use tracing::debug;
use zerocopy::IntoBytes;

use super::Coherent;
use crate::fs::connections::connection_of;
use crate::fs::looker::{LOOK_PREFIX, Looker};
use crate::fs::{Outcome, Request, data_reply, lock};

/// What is looked at.
#[derive(Debug, Default)]
pub struct Revalidation {
    /// There is somebody who looks.
    begun: AtomicBool,
    /// Who, as the world knows him; zero before the first look.
    process: AtomicU32,
    /// A node, and what it is.
    at: Mutex<Option<(u64, Attributes)>>,
}

impl Revalidation {
    /// Somebody will look when he is asked to.
    pub fn begin(&self) {
        self.begun.store(true, Ordering::SeqCst);
    }

    /// Whether somebody looks. Before that there are no guests.
    pub fn is_possible(&self) -> bool {
        self.begun.load(Ordering::SeqCst)
    }

    /// Whether this is his question.
    pub fn wants(&self, request: &Request<'_>) -> bool {
        request.opcode == Opcode::Lookup
            && request.header.pid == self.process.load(Ordering::SeqCst)
            && request.body().starts_with(LOOK_PREFIX.as_bytes())
    }
}

impl Coherent {
    /// Has the kernel ask what a file is, and waits until it knows.
    pub(super) fn look(&self, looker: &mut Looker, node: u64, attributes: Attributes) {
        if !lock(&self.state).kept.is_known(node) {
            return;
        }
        let connections = self.connections_of(&[node]);
        *lock(&self.looks.at) = Some((node, attributes));
        let looked = looker.process().and_then(|process| {
            self.looks.process.store(process, Ordering::SeqCst);
            looker.look(node, connections)
        });
        if let Err(error) = looked {
            // The world is ending.
            debug!("revalidating a file: {error}");
            self.looks.begun.store(false, Ordering::SeqCst);
        }
        *lock(&self.looks.at) = None;
    }

    /// The answer. It is not to be relied on: who wants to know more than a file's length asks for it.
    ///
    /// # Errors
    /// `ENOENT` if the kernel has forgotten the node.
    pub fn looked_at(&self, request: &Request<'_>) -> Result<Outcome, i32> {
        let node = std::str::from_utf8(request.name()?)
            .ok()
            .and_then(|name| name.strip_prefix(LOOK_PREFIX)?.parse().ok());
        let at = lock(&self.looks.at).filter(|(at, _)| Some(*at) == node);
        let (node, attributes) = at.ok_or(libc::ENOENT)?;
        let unique = request.header.unique;
        if !lock(&self.state).kept.count_own(node, connection_of(unique)) {
            return Err(libc::ENOENT);
        }
        let entry = EntryReply {
            node,
            attributes,
            ..EntryReply::default()
        };
        Ok(Outcome::Reply(data_reply(unique, &[entry.as_bytes()])))
    }
}
