//! Prevents a restore at home in the middle of a directory walk that began on a node.
//!
//! Nothing translates `st_dev` at home, so `find`, `du` and `rm` would not recognize their directories.

use std::os::unix::fs::MetadataExt;

use afield_image::{Stacks, find_words};
use afield_link::identity::merged_inode;

use crate::error::Error;
use crate::state::{Kind, Target, as_path, shown};
use crate::{Checkpoint, Process};

/// Fails if the process's memory holds a node's device number next to the inode number of an open directory.
pub(super) fn refuse_walk(checkpoint: &Checkpoint, process: &Process) -> Result<(), Error> {
    let state = &checkpoint.state;
    let files = process
        .descriptors
        .iter()
        .filter_map(|(_, target)| match *target {
            Target::File { file, .. } => state.files.get(file),
            Target::Description(index) => match state.descriptions.get(index)?.kind {
                Kind::File { file, .. } => state.files.get(file),
                _ => None,
            },
            _ => None,
        });

    let mut directories = Vec::new();
    for file in files {
        // A missing directory is reported when the files are opened.
        if let Ok(found) = as_path(&file.path).metadata()
            && found.is_dir()
        {
            let inodes = [found.ino(), merged_inode(found.dev(), found.ino())];
            directories.extend(inodes.map(|inode| (inode, &file.path)));
        }
    }

    if process.devices.is_empty() || directories.is_empty() {
        return Ok(());
    }

    checkpoint.memory(process, |chunk| {
        let recorded = find_words(&process.image, [&*chunk], Stacks::Search, |[device, inode]| {
            let (_, path) = directories.iter().find(|(open, _)| *open == inode)?;
            process.devices.iter().any(|&(_, seen)| seen == device).then_some(path)
        });
        recorded.map_or(Ok(()), |path| {
            Err(Error::Refused(format!(
                "{} has recorded a node's device number for the open directory {}, and would not recognize it at \
                 home; restore it with `--on NODE` or `--on embedded`",
                shown(process.name()),
                shown(path)
            )))
        })
    })
}
