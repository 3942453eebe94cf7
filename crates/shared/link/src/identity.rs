//! How home and a node identify a file without using its name.

use std::cell::Cell;
use std::mem::offset_of;

/// Size of the kernel's `struct stat`.
pub const STAT_BYTES: usize = size_of::<libc::stat>();

/// Offset of the reserved word of a `struct stat` in which home sends the file's mount ID.
pub const STAT_MOUNT: usize = offset_of!(libc::stat, st_ctime_nsec) + 8;

/// The index of the word of a `struct stat` that begins with `st_mode`.
const MODE_WORD: usize = offset_of!(libc::stat, st_mode) / 8;

/// Returns the inode number that guests see for a file whose file system has no FUSE connection of its own,
/// and therefore shares the `st_dev` of another. Applying the function twice restores `inode`.
///
/// It needs no table, so home and all nodes agree on the result.
pub fn merged_inode(device: u64, inode: u64) -> u64 {
    /// Keeps results below 2^53, which JavaScript represents exactly.
    const TAG_BITS: u32 = 21;
    /// Odd, so tags stay distinct. It spreads them over the high bits, which large inode numbers leave unused.
    const FACTOR: u64 = 0x13_c6ef;

    let key = (u64::from(libc::major(device)) << 12) ^ u64::from(libc::minor(device));
    inode ^ ((key.wrapping_mul(FACTOR) % (1 << TAG_BITS)) << 32)
}

/// The file system within which a file's inode number is unique. A node that translates owners looks them up by that number.
///
/// Home sends it in the `flags` of attributes and in `spare0` of a `statx` record, and the node removes it from there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberSpace {
    /// The index of the file system's FUSE connection, or [`NumberSpace::MERGED`].
    pub file_system: u8,
    /// Whether guests may see the file through another connection, as before its file system is mounted on the node.
    pub is_elsewhere: bool,
}

impl NumberSpace {
    /// Stands for all file systems whose numbers are [merged](merged_inode).
    pub const MERGED: u8 = 0x7f;
    const ELSEWHERE: u8 = 0x80;
    const FLAGS_SHIFT: u32 = 16;

    pub fn to_byte(self) -> u8 {
        self.file_system | if self.is_elsewhere { Self::ELSEWHERE } else { 0 }
    }

    pub fn from_byte(byte: u8) -> Self {
        Self {
            file_system: byte & !Self::ELSEWHERE,
            is_elsewhere: byte & Self::ELSEWHERE != 0,
        }
    }

    pub fn to_flags(self) -> u32 {
        u32::from(self.to_byte()) << Self::FLAGS_SHIFT
    }

    /// Removes the number space from the flags of attributes.
    pub fn take_from(flags: &mut u32) -> Self {
        let space = Self::from_byte((*flags >> Self::FLAGS_SHIFT) as u8);
        *flags &= !space.to_flags();
        space
    }
}

/// An open file at which the path in a forwarded call starts.
///
/// The guest's `/proc/self/fd/3/name` means another file to the deputy, and descriptor 3 may have no usable
/// name. The node then sends a path in the sandbox's hidden directory, which no guest can use itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchor {
    /// A descriptor that the deputy holds.
    Handle(u64),
    /// An inode of the file service.
    Inode(u64),
}

impl Anchor {
    /// Encodes a path. `rest` is empty or starts with a slash.
    pub fn join(self, rest: &[u8]) -> Vec<u8> {
        let start = match self {
            Self::Handle(handle) => format!("/.afield/h{handle:x}"),
            Self::Inode(inode) => format!("/.afield/i{inode:x}"),
        };
        [start.as_bytes(), rest].concat()
    }

    /// Reverses [`join`](Self::join). Returns `None` for an ordinary path.
    pub fn split(path: &[u8]) -> Option<(Self, &[u8])> {
        let (kind, path) = path.strip_prefix(b"/.afield/")?.split_first()?;
        let (digits, rest) = path.split_at(path.iter().position(|&byte| byte == b'/').unwrap_or(path.len()));
        let number = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
        match kind {
            b'h' => Some((Self::Handle(number), rest)),
            b'i' => Some((Self::Inode(number), rest)),
            _ => None,
        }
    }
}

/// The root directories of `/proc`, tmpfs and ext4 have inode numbers up to this. A node's device numbers are small
/// too, and any process may contain such a pair by chance, for example a chunk size of `malloc` before a counter.
const ROOT_INODE_MAX: u64 = 2;

/// Returns a test for successive, overlapping pairs of words in a process's memory. It finds a node's `st_dev` next to
/// the `st_ino` of an open file. `devices` has home's and the node's number of each file system, and `files` each file's
/// inode number and the value to return for it.
pub fn recorded_file<T: Copy>(devices: &[(u64, u64)], files: &[(u64, T)]) -> impl Fn([u64; 2]) -> Option<T> {
    let file = |[device, inode]: [u64; 2]| {
        devices.iter().find(|&&(_, shown)| shown == device)?;
        files
            .iter()
            .find(|(open, _)| *open == inode)
            .map(|&(_, value)| value)
    };

    let earlier = Cell::new([0; 2]);
    move |pair @ [first, second]| {
        let numbers = earlier.replace([earlier.get()[1], first]);
        // In `struct stat`, `st_mode` is in one of the two words after the numbers. Its unused bits count too,
        // since one pointer in sixteen has those of a directory's type.
        let is_root_status =
            numbers[1] <= ROOT_INODE_MAX && pair[MODE_WORD - 2] as u32 & !0o7777 == libc::S_IFDIR;
        let root = is_root_status.then(|| file(numbers)).flatten();
        root.or_else(|| file(pair).filter(|_| second > ROOT_INODE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn merged_file_systems_do_not_collide() {
        let mut seen = HashSet::new();
        for major in [0, 7, 8, 9, 253, 254, 259] {
            for device in (0..4096).map(|minor| libc::makedev(major, minor)) {
                let merged = merged_inode(device, 2);
                assert!(seen.insert(merged) && merged < 1 << 53);
                assert_eq!(merged_inode(device, merged), 2);
            }
        }
    }

    #[test]
    fn anchored_paths_round_trip() {
        for number in (0..64).map(|shift| u64::MAX >> shift) {
            for rest in [&b""[..], b"/", b"/a/\xff", b"/.afield/h1"] {
                for anchor in [Anchor::Handle(number), Anchor::Inode(number)] {
                    assert_eq!(Anchor::split(&anchor.join(rest)), Some((anchor, rest)));
                }
            }
        }
        for path in [
            "",
            "/.afield/",
            "/.afield/h",
            "/.afield/proc",
            "/.afield/i10000000000000000",
        ] {
            assert_eq!(Anchor::split(path.as_bytes()), None);
        }
    }

    #[test]
    fn a_root_directory_counts_only_with_its_whole_status() {
        let find = |words: &[u64]| {
            let test = recorded_file(&[(7, 49)], &[(1, 3), (4711, 4)]);
            words.windows(2).find_map(|pair| test([pair[0], pair[1]]))
        };
        assert_eq!(find(&[0, 49, 1, 0, 0]), None);
        let mut status = [0, 49, 1, 200, 200];
        status[1 + MODE_WORD] = 0x7ffc_057a_42b0;
        assert_eq!(find(&status), None);
        status[1 + MODE_WORD] = 1000 << 32 | u64::from(libc::S_IFDIR | 0o555);
        assert_eq!(find(&status), Some(3));
        assert_eq!(find(&[49, 4711]), Some(4));
    }
}
