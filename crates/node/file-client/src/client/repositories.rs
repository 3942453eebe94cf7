//! Decides which changes to [git's metadata](afield_link::areas) need not wait. None of them claims a name.
//!
//! | request | deferred |
//! |---|---|
//! | create | a draft of an object; without `O_EXCL`, a file such as `COMMIT_EDITMSG` or a rebase's |
//! | `link` | the job's draft, to an object's name |
//! | `rename` | the job's own file, such as a lock, within its directory |
//! | `unlink` | the job's own file, or one with contents, which is no token |
//! | `open` for writing | any file but an object, such as a reflog |

use afield_abi::fuse::{CreateRequest, LinkRequest, Opcode, Rename2Request};
use afield_link::areas::{Area, is_draft_object, is_object};

use super::Client;
use crate::caches::effects::ReplyEffect;
use crate::inodes::holding::Holder;
use crate::request::Request;

impl Client {
    /// Returns false if `request` may decide a race between two gits. `holder` holds its inode, which is in `area`.
    pub(super) fn is_uncontested_in(
        &self,
        area: Area,
        holder: Holder,
        (request, effect): (&Request<'_>, &ReplyEffect),
    ) -> bool {
        let (directory, caches) = (request.header.inode, &self.caches);
        let entry = |name| caches.kernel_cache.lasting_entry(directory, name);
        let is_own = |inode| {
            let held = caches.own(inode, holder, self.now);
            held.is_some_and(|it| it.is_new && it.area == area && it.kind() == libc::S_IFREG)
        };

        match (area, request.opcode, effect) {
            (_, _, ReplyEffect::Moved { to, .. }) if area == Area::Files => caches.area(*to) == area,
            (Area::Files, ..) => true,
            (Area::LooseObjects, Opcode::Create, ReplyEffect::Entry(Some(name))) => is_draft_object(name),
            // git removes the empty directories of references, and makes them again if a creation then fails.
            (Area::Repository | Area::Progress, Opcode::Create, _) => request
                .record()
                .is_ok_and(|create: CreateRequest| create.flags & libc::O_EXCL as u32 == 0),
            // git renames the draft if the file system has no links.
            (Area::LooseObjects, Opcode::Link, ReplyEffect::Entry(Some(name))) => {
                is_object(name)
                    && caches.holding(directory).is_some_and(|it| it.mount().is_some())
                    && request
                        .record()
                        .is_ok_and(|link: LinkRequest| is_own(link.old_inode))
            }
            (_, Opcode::Unlink, ReplyEffect::Removed(name)) => {
                entry(name).is_some_and(|it| is_own(it) || self.known(it).is_some_and(|file| file.size > 0))
            }
            (Area::LooseObjects, ..) => false,
            (_, opcode, ReplyEffect::Moved { old, to, new, .. }) => {
                let has_no_flags = opcode == Opcode::Rename
                    || request.record().is_ok_and(|it: Rename2Request| it.flags == 0);
                let is_awaited =
                    **new == *b"index" && caches.holding(directory).is_some_and(|it| it.awaits_index);
                has_no_flags && *to == directory && !is_awaited && entry(old).is_some_and(is_own)
            }
            (_, opcode, _) => opcode == Opcode::Open,
        }
    }
}
