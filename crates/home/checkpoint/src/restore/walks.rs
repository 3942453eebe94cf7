//! Finds saved processes that would not recognize their open files at home.
//!
//! Nothing translates `st_dev` there, so `find` would lose its directories, and `tail -F` would take its file for a
//! new one.

use std::os::unix::fs::MetadataExt;

use afield_image::{Stacks, find_words};
use afield_link::identity::{merged_inode, recorded_file};

use crate::error::Error;
use crate::state::{Kind, Target, as_path, shown};
use crate::{Checkpoint, Process};

/// Fails if the process's memory holds a node's device number next to the inode number of an open directory or,
/// with `checks_files`, of any open file.
pub(super) fn refuse_recorded(
    checkpoint: &Checkpoint,
    process: &Process,
    checks_files: bool,
) -> Result<(), Error> {
    let state = &checkpoint.state;
    let open = process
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

    let (mut directories, mut files) = (Vec::new(), Vec::new());
    for file in open {
        // A missing file is reported when the files are opened.
        let Ok(found) = as_path(&file.path).metadata() else {
            continue;
        };
        let inodes = [found.ino(), merged_inode(found.dev(), found.ino())].map(|inode| (inode, &file.path));
        match found.is_dir() {
            true => directories.extend(inodes),
            false => files.extend(inodes.into_iter().filter(|_| checks_files)),
        }
    }

    if process.devices.is_empty() || directories.is_empty() && files.is_empty() {
        return Ok(());
    }

    let remedy = match checks_files {
        true => "",
        false => "; restore it with `--on NODE` or `--on embedded`",
    };
    let searches = [(&directories, Stacks::Search), (&files, Stacks::Skip)];
    let searches: Vec<_> = searches
        .into_iter()
        .filter(|(open, _)| !open.is_empty())
        .map(|(open, stacks)| (recorded_file(&process.devices, open), stacks))
        .collect();

    checkpoint.memory(process, |chunk| {
        let recorded = searches
            .iter()
            .find_map(|(test, stacks)| find_words(&process.image, [&*chunk], *stacks, test));
        recorded.map_or(Ok(()), |path| {
            Err(Error::Refused(format!(
                "{} has recorded a node's device number for {}, and would not recognize it at home{remedy}",
                shown(process.name()),
                shown(path)
            )))
        })
    })
}
