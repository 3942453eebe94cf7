//! Stackable file-system layers between guests and home's files: auditing, hidden and read-only paths, a
//! private `/tmp`, encryption and copy-on-write.
//!
//! This crate never sees FUSE messages, inode IDs or caches.
//!
//! Each module has one implementation of [`Layer`](afield_file_service::chain::Layer), and a function `register`
//! that inserts it into the stack if the job's settings enable it.
//!
//! # Differences from Linux
//!
//! In a scratch layer, a copied file has a new ctime, and a directory with changes has a link count of 1.
//! inotify does not report the removal of a file that was never copied.
//!
//! A tree that is mounted twice has separate changes under each path. With `--scratch=PATH`, a rename or link across
//! the boundary fails with `EXDEV`. `access` reports home's permissions even where the layer lets a job change other
//! users' files.

mod audit;
mod encrypt;
mod hide;
mod private_tmp;
mod read_only;
mod repositories;
mod scratch;
mod tree;

use std::io;
use std::path::Path;
use std::sync::Arc;

use afield_file_service::chain::{Chain, Next, Result, WeakChain};
use afield_linux::Pid;
use afield_sync::{Mutex, rank};
use afield_view::{Access, Guard, View};
use rustix::io::Errno;

pub use private_tmp::{empty_private_tmp, remove_private_files};

/// Builds the stack of file-system layers, such as read-only paths or encryption, that the job's settings in
/// `guard` enable. The stack is empty if they enable none.
pub fn chain(guard: &Arc<Guard>) -> io::Result<Chain> {
    let mut chain = shared_layers(guard.view())?;
    hide::register(&mut chain, guard);
    read_only::register(&mut chain, guard);
    repositories::register(&mut chain, guard);
    Ok(chain)
}

/// Returns the stateful file-system layers for a job with the settings `view`. These may be auditing, a
/// private `/tmp`, encryption and copy-on-write. Calls with the same settings share the layers, so that a job
/// can use several nodes.
fn shared_layers(view: &View) -> io::Result<Chain> {
    static IN_USE: Mutex<Vec<(View, WeakChain)>, rank::ScratchStores> = Mutex::new(Vec::new());
    let mut in_use = IN_USE.lock();
    in_use.retain(|(_, chain)| chain.upgrade().is_some());
    // Rules are added when a job moves to a restricted node.
    let key = View {
        rules: Vec::new(),
        restrictions: Vec::new(),
        no_network: false,
        ..view.clone()
    };
    let known = in_use.iter().find(|(other, _)| *other == key);
    if let Some(chain) = known.and_then(|(_, chain)| chain.upgrade()) {
        return Ok(chain);
    }
    let mut chain = Chain::default();
    audit::register(&mut chain, view)?;
    private_tmp::register(&mut chain, view)?;
    encrypt::register(&mut chain, view)?;
    scratch::register(&mut chain, view)?;
    in_use.push((key, chain.downgrade()));
    Ok(chain)
}

/// Fails unless the job's access rules allow `wanted` access to `path`. The user is not notified of denials
/// that no guest caused, such as a denied prefetch.
fn check(guard: &Guard, next: Next<'_>, path: &Path, wanted: Access) -> Result<()> {
    match next.pid() {
        Pid::NONE if guard.access(path) >= wanted => Ok(()),
        Pid::NONE if wanted == Access::Write => Err(Errno::ROFS),
        Pid::NONE => Err(Errno::NOENT),
        _ => guard.check(path, wanted).map_err(Errno::from),
    }
}
