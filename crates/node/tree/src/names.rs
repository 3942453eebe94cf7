//! Corrects the suffix ` (deleted)` in the targets of `/proc/PID/exe` and `/proc/PID/fd/N`.
//!
//! The kernel appends it if it has dropped the file's directory entry. After the invalidation of a whole directory, a
//! dropped name may still exist, and an expired one may not.

use std::io;

use afield_context::Context;
use afield_guests::descriptors::look_up;
use afield_guests::links::MagicLink;
use afield_linux::{Errno, Pid, proc};
use tracing::debug;

use crate::Tree;

const DELETED: &[u8] = b" (deleted)";

/// The target of a link, whose suffix may be wrong.
#[derive(Debug)]
pub struct UncertainName {
    inode: u64,
    /// The target without the suffix.
    path: Vec<u8>,
}

impl UncertainName {
    /// Takes the target that the kernel shows for `inode`.
    pub fn new(inode: u64, shown: &[u8]) -> Self {
        let path = shown.strip_suffix(DELETED).unwrap_or(shown).to_vec();
        Self { inode, path }
    }

    /// Examines `/proc/{tid}/{entry}`. Returns `None` if the kernel's answer stands. Inspects the guest.
    pub fn of(tree: &Tree, tid: Pid, entry: &str) -> Option<Self> {
        let inode = tree.inode_of(tid, entry)?;
        if !tree.cached().kernel_cache().has_uncertain_name(inode) {
            return None;
        }

        let shown = proc::link(&format!("{tid}/{entry}")).ok()?;
        (!tree.cached().leads_to(&shown, inode)).then(|| Self::new(inode, &shown))
    }

    /// Waits for home to tell whether the name exists.
    pub fn is_linked(self, context: &Context) -> io::Result<bool> {
        context
            .home
            .is_linked(self.inode, self.path)
            .map_err(io::Error::other)
    }

    /// Calls `then` with the true target, possibly on the thread that reads from home.
    pub fn resolve(
        self,
        context: &Context,
        tree: &Tree,
        then: impl FnOnce(Result<Vec<u8>, Errno>) + Send + 'static,
    ) {
        let Self { inode, path } = self;
        if tree.cached().leads_to(&path, inode) {
            return then(Ok(path));
        }

        let sent = context.home.is_linked_then(inode, path.clone(), move |reply| {
            then(match reply {
                Ok(true) => Ok(path),
                Ok(false) => Ok([&path, DELETED].concat()),
                // The session is ending.
                Err(_) => Err(Errno::EIO),
            });
        });
        if let Err(error) = sent {
            debug!("asking home for a file's name: {error}");
        }
    }
}

/// Returns the native target of `link` if that leads to an `O_TMPFILE` file, which FUSE names `/` instead of `#INODE`.
pub fn unnamed_target(tid: Pid, link: MagicLink) -> Option<Vec<u8>> {
    let MagicLink::Descriptor(number) = link else {
        return None;
    };

    let shown = proc::link(&format!("{tid}/fd/{number}")).ok()?;
    let directory = shown.strip_suffix(DELETED)?.strip_suffix(b"//")?;
    Some(
        [
            directory,
            format!("/#{}", look_up(tid, number)?.inode).as_bytes(),
            DELETED,
        ]
        .concat(),
    )
}
