//! Finds guests that would not recognize their open files at home.
//!
//! A file's `st_dev` differs between the node and home, and nothing translates it for a process at home. `find`, `du`,
//! `rm` and `tar` remember the `struct stat` of each directory that they are in, and `tail -F` and SQLite the numbers of
//! their files. A guest that merely has a file open may still migrate.

use std::cell::Cell;

use afield_image::{Image, Stacks};
use afield_link::wire::{Descriptor, Inherited, Spawn};

/// The root directories of `/proc`, tmpfs and ext4 have inode numbers up to this. A node's device numbers are small
/// too, and any process may contain such a pair by chance, for example a chunk size of `malloc` before a counter.
const ROOT_INODE_MAX: u64 = 2;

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

    afield_image::find_words(image, pieces, stacks, matcher(devices, &files))
}

/// Returns a test for successive, overlapping pairs of words. `files` has each descriptor's inode and number.
fn matcher(devices: &[(u64, u64)], files: &[(u64, u32)]) -> impl Fn([u64; 2]) -> Option<u32> {
    let descriptor = |[device, inode]: [u64; 2]| {
        devices.iter().find(|&&(_, shown)| shown == device)?;
        files
            .iter()
            .find(|(open, _)| *open == inode)
            .map(|&(_, number)| number)
    };

    let earlier = Cell::new([0; 2]);
    move |pair @ [first, second]| {
        let numbers = earlier.replace([earlier.get()[1], first]);
        // In `struct stat`, `st_nlink` and `st_mode` follow the numbers.
        let is_root_status = numbers[1] <= ROOT_INODE_MAX && second as u32 & libc::S_IFMT == libc::S_IFDIR;
        let root = is_root_status.then(|| descriptor(numbers)).flatten();
        root.or_else(|| descriptor(pair).filter(|_| second > ROOT_INODE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_directory_counts_only_with_its_whole_status() {
        let find = |words: &[u64]| {
            let test = matcher(&[(7, 49)], &[(1, 3), (4711, 4)]);
            words.windows(2).find_map(|pair| test([pair[0], pair[1]]))
        };
        assert_eq!(find(&[0, 49, 1, 0, 0]), None);
        assert_eq!(find(&[0, 49, 1, 200, u64::from(libc::S_IFDIR | 0o555)]), Some(3));
        assert_eq!(find(&[49, 4711]), Some(4));
    }
}
