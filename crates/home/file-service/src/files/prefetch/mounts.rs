//! Sends the lookups that a sandbox's init makes on its way to the mount points.
//!
//! The paths are mainly in `/dev`, `/proc` and `/sys`, where home cannot report every change. The replies are sent anyway, since no
//! guest gets them, and the node drops them once the mounts are made. The layers answer them as they would init's own requests,
//! so a node learns nothing from the paths that it names which it could not have asked for.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use afield_abi::fuse::{EntryReply, Opcode, ROOT_INODE};
use afield_link::prefetch::{Item, NAME_BYTES_MAX, PrefetchedRequest};
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;
use zerocopy::FromBytes;

use super::round::Round;
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher};

/// Maximum numbers of lookups and of listings at once. A node chooses some of the paths.
const LOOKUPS_MAX: usize = 2048;
const LISTINGS_MAX: usize = 16;

impl Prefetcher {
    /// Passes the lookups along absolute paths to `send`, and the listings along those of `directories`.
    ///
    /// The lookups for `points` end before a file system that may hang. The caller must just have examined the `directories`, which
    /// shows that their file systems respond.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_mounts<'a, E>(
        &self,
        directories: impl Iterator<Item = &'a Path>,
        points: impl Iterator<Item = &'a Path>,
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(mut round) = Round::new(self, Shortcut::Mounts).filter(|_| !self.is_off()) else {
            return Ok(());
        };

        let (mut found, mut searched) = (HashMap::new(), vec![ROOT_INODE]);
        for (path, responds) in directories
            .map(|it| (it, true))
            .chain(points.map(|it| (it, false)))
        {
            let mut directory = ROOT_INODE;
            for name in path.components().skip(1).map_while(plain_name) {
                let may_ask = found.len() < LOOKUPS_MAX && (responds || !self.files.tree.may_hang(name));
                if may_ask {
                    found
                        .entry((directory, name))
                        .or_insert_with(|| round.look_up_for_mount(directory, name));
                }
                match found.get(&(directory, name)) {
                    Some(Some(next)) => directory = *next,
                    _ => break,
                }
                if responds && searched.len() < LISTINGS_MAX && !searched.contains(&directory) {
                    searched.push(directory);
                }

                if round.answers.payload.len() >= PAYLOAD_BYTES {
                    send(round.take_batch())?;
                }
            }
        }
        round.finish(&mut send)?;

        // Tools search a project and the directories above it for their settings.
        let Some(mut round) = Round::new(self, Shortcut::Listings) else {
            return Ok(());
        };
        for directory in searched.into_iter().filter(|it| !self.is_listed(*it)) {
            round.list(directory);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }
}

/// Returns a component if it can be a directory entry's name.
fn plain_name(component: Component<'_>) -> Option<&[u8]> {
    match component {
        Component::Normal(name) => {
            Some(name.as_bytes()).filter(|name| name.len() <= NAME_BYTES_MAX && !name.contains(&0))
        }
        _ => None,
    }
}

impl Round<'_> {
    /// Adds the reply to a lookup, even if the node has the entry or may not cache it. Returns the directory that it has found.
    fn look_up_for_mount(&mut self, directory: u64, name: &[u8]) -> Option<u64> {
        let reply = self.execute(Opcode::Lookup, directory, [name, &[0], &[]]);
        let entry = match &reply {
            Ok(body) => EntryReply::read_from_prefix(body).ok()?.0,
            Err(Errno::ENOENT | Errno::EACCES) => EntryReply::default(),
            Err(_) => return None,
        };

        let request = PrefetchedRequest::MountName { directory, name };
        let result = reply.as_deref().map_err(|errno| *errno);
        self.push([directory, entry.inode], &Item::Answer { request, result });
        (entry.attributes.mode & libc::S_IFMT == libc::S_IFDIR).then_some(entry.inode)
    }
}
