//! Attributes that guests set, and that home is certain to set: nobody has to wait for it.
//!
//! A program that writes a file anew says at the end what its mode, owner and times are to be. All of these are its to give; so they go home behind what it
//! has written ([`behind`](crate::fs::write_behind)), and the kernel is told what comes of them.
//!
//! This is done only for the file's owner or root, without set-id bits, and for a new owner only if home has changed a file's owner to that one
//! before. Three of six round trips for a file of an unpacked archive were these.

use std::time::Instant;

use afield_abi::fuse::{Attributes, Opcode, RequestHeader, SetAttributesRequest, set_flag};
use zerocopy::IntoBytes;

use super::state::State;
use super::touched::Touched;
use super::{Coherent, early_answers, lock};
use crate::fs::Request;
use crate::session::Shared;

/// Most owners that are remembered.
const OWNERS_MAX: usize = 1 << 10;

const OWNER: u32 = set_flag::UID | set_flag::GID;

/// What can be set without asking; the owner under conditions.
const CERTAIN: u32 = OWNER
    | set_flag::MODE
    | set_flag::ACCESS_TIME
    | set_flag::ACCESS_TIME_NOW
    | set_flag::MODIFY_TIME
    | set_flag::MODIFY_TIME_NOW
    | set_flag::HANDLE
    // The kernel says it with each new owner.
    | set_flag::KILL_SUIDGID;

/// Set-id and sticky bits: home may leave them out.
const SPECIAL_BITS: u32 = 0o7000;

/// Owners and groups that home has given files when root asked for it.
pub(super) type Given = std::collections::HashSet<(u32, u32)>;

/// What is left of a file's attributes when they have been set, if it is certain that they can be.
fn after(
    caller: &RequestHeader,
    before: &Attributes,
    set: &SetAttributesRequest,
    given: &Given,
) -> Option<Attributes> {
    let has = |flag| set.valid & flag != 0;
    let is_file = before.mode & libc::S_IFMT == libc::S_IFREG;
    let is_callers = caller.uid == 0 || caller.uid == before.uid;
    if set.valid & !CERTAIN != 0 || !is_file || !is_callers {
        return None;
    }
    let mut attributes = *before;
    if has(OWNER | set_flag::KILL_SUIDGID) && before.mode & SPECIAL_BITS != 0 {
        return None;
    }
    if has(OWNER) {
        if has(set_flag::UID) {
            attributes.uid = set.uid;
        }
        if has(set_flag::GID) {
            attributes.gid = set.gid;
        }
        let owner = (attributes.uid, attributes.gid);
        let is_same = owner == (before.uid, before.gid);
        if !is_same && (caller.uid != 0 || !given.contains(&owner)) {
            return None;
        }
    }
    if has(set_flag::MODE) {
        if set.mode & SPECIAL_BITS != 0 {
            return None;
        }
        attributes.mode = before.mode & libc::S_IFMT | set.mode & 0o777;
    }
    if has(set_flag::ACCESS_TIME | set_flag::ACCESS_TIME_NOW) {
        (attributes.atime, attributes.atime_nanoseconds) = (set.atime, set.atime_nanoseconds);
    }
    if has(set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW) {
        (attributes.mtime, attributes.mtime_nanoseconds) = (set.mtime, set.mtime_nanoseconds);
    }
    Some(attributes)
}

/// Whether a request gives a file to somebody.
pub(super) fn gives(set: &SetAttributesRequest) -> bool {
    set.valid & OWNER != 0
}

impl State {
    /// Home has given a file to somebody.
    pub(super) fn given(&mut self, attributes: &Attributes) {
        if self.given.len() >= OWNERS_MAX {
            self.given.clear();
        }
        self.given.insert((attributes.uid, attributes.gid));
    }

    fn will_be(&self, request: &Request<'_>) -> Option<Attributes> {
        // The kernel takes the size from the reply, so it has to be right.
        let before = self.settled.of_pages(request.header.node, Instant::now())?;
        after(&request.header, &before, &request.record().ok()?, &self.given)
    }
}

impl Coherent {
    /// What a file's attributes will be when a request to set them has been served, if it is certain that it can be.
    pub fn will_be(&self, request: &Request<'_>) -> Option<Attributes> {
        if request.opcode != Opcode::SetAttributes || !self.is_common(&request.header) {
            return None;
        }
        lock(&self.state).will_be(request)
    }

    /// Such a request is in the stream: whatever home has said before does not know of it.
    pub fn set_behind(&self, shared: &Shared, request: &Request<'_>, attributes: &Attributes) {
        let node = request.header.node;
        let (closings, back) = {
            let mut state = lock(&self.state);
            // Home may have said meanwhile that it has changed.
            let holds = state
                .will_be(request)
                .is_some_and(|now| now.as_bytes() == attributes.as_bytes());
            let closings = state.opens.doubt(node);
            state.answers.change_by(Opcode::SetAttributes, node);
            let back = state.touch(&Touched::set(node));
            if holds {
                state.settled.set(node, attributes, Instant::now());
            }
            state.kept.looked_at(node, false);
            (closings, back)
        };
        self.close(shared, closings);
        early_answers::give_back(shared, back);
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros;

    use super::*;

    const USER: u32 = 1000;

    fn file(uid: u32) -> Attributes {
        Attributes {
            mode: libc::S_IFREG | 0o600,
            size: 7,
            uid,
            gid: uid,
            ..Attributes::new_zeroed()
        }
    }

    fn set(valid: u32) -> SetAttributesRequest {
        SetAttributesRequest {
            valid,
            mode: libc::S_IFREG | 0o644,
            mtime: 5,
            uid: USER,
            gid: USER,
            ..SetAttributesRequest::default()
        }
    }

    fn by(uid: u32, before: &Attributes, set: &SetAttributesRequest, given: &Given) -> Option<Attributes> {
        let caller = RequestHeader {
            uid,
            ..RequestHeader::default()
        };
        after(&caller, before, set, given)
    }

    #[test]
    fn owners_and_root_set_modes_and_times() {
        let none = Given::new();
        let both = set(set_flag::MODE | set_flag::MODIFY_TIME);
        for caller in [0, USER] {
            let after = by(caller, &file(USER), &both, &none).unwrap();
            let (mode, size, mtime) = (after.mode, after.size, after.mtime);
            assert_eq!((mode, size, mtime), (libc::S_IFREG | 0o644, 7, 5));
        }
        assert!(by(USER + 1, &file(USER), &both, &none).is_none());
        let size = set(set_flag::MODE | set_flag::SIZE);
        assert!(by(USER, &file(USER), &size, &none).is_none());
        let special = SetAttributesRequest {
            mode: 0o2755,
            ..set(set_flag::MODE)
        };
        assert!(by(USER, &file(USER), &special, &none).is_none());
        let directory = Attributes {
            mode: libc::S_IFDIR | 0o700,
            ..file(USER)
        };
        assert!(by(USER, &directory, &both, &none).is_none());
    }

    #[test]
    fn files_are_given_to_whom_home_has_given_some() {
        let mut given = Given::new();
        let owner = set(set_flag::UID | set_flag::GID);
        // Nothing changes.
        assert!(by(USER, &file(USER), &owner, &given).is_some());
        assert!(by(0, &file(0), &owner, &given).is_none());
        given.insert((USER, USER));
        let after = by(0, &file(0), &owner, &given).unwrap();
        assert_eq!((after.uid, after.gid), (USER, USER));
        // Root's word does not count for others.
        assert!(by(7, &file(7), &owner, &given).is_none());
        let special = Attributes {
            mode: libc::S_IFREG | 0o4755,
            ..file(0)
        };
        assert!(by(0, &special, &owner, &given).is_none());
    }
}
