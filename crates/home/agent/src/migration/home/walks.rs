//! Finds guests that would not recognize their open files at home.
//!
//! A file's `st_dev` differs between the node and home, and nothing translates it for a process at home. `find`, `du`,
//! `rm` and `tar` remember the `struct stat` of each directory that they are in, and `tail -F` and SQLite the numbers of
//! their files. A guest that merely has a file open may still migrate.

use afield_image::{Image, Stacks};
use afield_link::identity::recorded_file;
use afield_link::wire::{Descriptor, Inherited, Spawn};

/// Searches a guest's memory for a node's `st_dev` next to the `st_ino` of one of the descriptors that `is_wanted`
/// selects. Returns that descriptor's number.
pub(super) fn find_recorded<'a>(
    (spawn, image): (&Spawn, &Image),
    pieces: impl IntoIterator<Item = &'a Vec<u8>>,
    stacks: Stacks,
    is_wanted: impl Fn(&Descriptor) -> bool,
) -> Option<u32> {
    let devices = spawn.devices.as_deref().unwrap_or_default();
    let files = spawn
        .descriptors
        .iter()
        .filter_map(|descriptor| match descriptor.object {
            Inherited::File { inode, .. } if is_wanted(descriptor) => Some((inode, descriptor.number)),
            _ => None,
        });
    let files: Vec<(u64, u32)> = files.collect();
    if devices.is_empty() || files.is_empty() {
        return None;
    }

    afield_image::find_words(image, pieces, stacks, recorded_file(devices, &files))
}
