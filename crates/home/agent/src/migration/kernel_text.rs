//! Keeps the balancer from moving a process that is reading a file of `/proc` or `/sys`.
//!
//! The kernel generates such a file for each `open`, and a move reopens it at the same offset. The process would get the start
//! of one text and the rest of another. That holds at the end too, because the new text may be longer.
//!
//! Other moves are not refused, because monitors such as `top` keep these files open for good, and rewind them before each read.

use std::path::PathBuf;

use afield_image::Binding;
use afield_link::migration::Refusal;
use afield_link::wire::{Inherited, presentable};

use super::driver::Snapshot;
use super::removed::as_path;

/// Fails if the move would reopen such a file beyond its start. `path_of` returns the path of a FUSE inode.
pub(super) fn check(
    Snapshot { guest, image }: &Snapshot,
    path_of: impl Fn(u64) -> PathBuf,
) -> Result<(), Refusal> {
    let own = image.bindings.iter().find_map(|binding| match binding {
        Binding::ProcFile {
            path, offset: 1.., ..
        } => Some(as_path(b"/proc").join(as_path(path))),
        _ => None,
    });
    let mut others = guest
        .spawn
        .descriptors
        .iter()
        .filter_map(|open| match &open.object {
            Inherited::File {
                node: node @ 1..,
                offset: 1..,
                ..
            } => Some(path_of(*node)),
            Inherited::File {
                path, offset: 1.., ..
            }
            | Inherited::Path {
                path, offset: 1.., ..
            } => Some(as_path(path).to_owned()),
            _ => None,
        });

    match own.or_else(|| others.find(|path| path.starts_with("/proc") || path.starts_with("/sys"))) {
        Some(path) => Err(Refusal::temporary(format!(
            "it is reading {}",
            presentable(&path.to_string_lossy())
        ))),
        None => Ok(()),
    }
}
