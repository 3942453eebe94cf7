//! Lets guests change file attributes without waiting for home, when success is certain.
//!
//! A program that writes a new file often sets its mode, owner and times at the end. The node sends these
//! changes to home after the file's writes ([`write_behind`](crate::write_behind)), and gives the kernel
//! the predicted attributes at once. This saves three of the six round trips per file when unpacking an
//! archive.
//!
//! The caller must be the file's owner or root, and no set-ID bits may be involved. A change of owner also
//! requires an earlier successful `chown` to that owner.

use std::collections::HashSet;

use afield_abi::fuse::{Attributes, RequestHeader, SetAttributesRequest, set_flag};
use afield_linux::Limit;

/// Maximum number of uid and gid pairs remembered from successful `chown` calls. A later `chown` by root to a
/// remembered pair need not wait for home.
const OWNERS_MAX: Limit = Limit::new(1 << 10, 1);

const OWNER: u32 = set_flag::UID | set_flag::GID;

/// The FUSE `SETATTR` `valid` bits that the node may acknowledge without waiting for home. For a `chown`, the
/// caller must also be root, and home must have accepted the same uid and gid before.
const CERTAIN: u32 = OWNER
    | set_flag::MODE
    | set_flag::ACCESS_TIME
    | set_flag::ACCESS_TIME_NOW
    | set_flag::MODIFY_TIME
    | set_flag::MODIFY_TIME_NOW
    | set_flag::HANDLE
    // The kernel sets this flag on every change of owner.
    | set_flag::KILL_SUIDGID;

/// The set-ID and sticky bits, which home may silently clear.
const SPECIAL_BITS: u32 = 0o7000;

/// The uid and gid pairs to which a `chown` has succeeded at home. A later `chown` by root to one of them is
/// acknowledged without waiting for home.
#[derive(Debug, Default)]
pub struct AcceptedOwners(HashSet<(u32, u32)>);

impl AcceptedOwners {
    pub fn insert(&mut self, owner: (u32, u32)) {
        if self.0.len() >= OWNERS_MAX.get() {
            self.0.clear();
        }
        self.0.insert(owner);
    }
}

/// Predicts a file's attributes after the FUSE `SETATTR` request `set`. Returns `None` unless the request is
/// certain to succeed at home.
pub fn attributes_after(
    caller: &RequestHeader,
    before: &Attributes,
    set: &SetAttributesRequest,
    given: &AcceptedOwners,
) -> Option<Attributes> {
    let has = |flag| set.valid & flag != 0;
    let is_callers = caller.uid == 0 || caller.uid == before.uid;
    if set.valid & !CERTAIN != 0 || !is_callers {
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
        if !is_same && (caller.uid != 0 || !given.0.contains(&owner)) {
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

/// Returns whether `set` is an `ftruncate` that would change only the times of a removed, empty file. The node skips
/// these: pytest makes six for each test, and calls `fstat` in between, which would wait for home's times.
pub fn is_idle_truncation(file: &Attributes, set: &SetAttributesRequest) -> bool {
    const REQUIRED: u32 = set_flag::SIZE | set_flag::HANDLE;
    const IMPLIED: u32 =
        set_flag::LOCK_OWNER | set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW | set_flag::KILL_SUIDGID;
    set.valid & !IMPLIED == REQUIRED
        && (set.size, file.size, file.blocks, file.links) == (0, 0, 0, 0)
        && file.mode & SPECIAL_BITS == 0
}

/// Returns whether a request sets a file's owner or group.
pub fn sets_owner(set: &SetAttributesRequest) -> bool {
    set.valid & OWNER != 0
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

    fn by(
        uid: u32,
        before: &Attributes,
        set: &SetAttributesRequest,
        given: &AcceptedOwners,
    ) -> Option<Attributes> {
        let caller = RequestHeader {
            uid,
            ..RequestHeader::default()
        };
        attributes_after(&caller, before, set, given)
    }

    #[test]
    fn owners_and_root_set_modes_and_times() {
        let none = AcceptedOwners::default();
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
    }

    #[test]
    fn async_chown_requires_a_previously_accepted_owner() {
        let mut given = AcceptedOwners::default();
        let owner = set(set_flag::UID | set_flag::GID);
        // The owner is unchanged.
        assert!(by(USER, &file(USER), &owner, &given).is_some());
        assert!(by(0, &file(0), &owner, &given).is_none());
        given.insert((USER, USER));
        let after = by(0, &file(0), &owner, &given).unwrap();
        assert_eq!((after.uid, after.gid), (USER, USER));
        // A `chown` that succeeded for root may still fail for other users.
        assert!(by(7, &file(7), &owner, &given).is_none());
        let special = Attributes {
            mode: libc::S_IFREG | 0o4755,
            ..file(0)
        };
        assert!(by(0, &special, &owner, &given).is_none());
    }
}
