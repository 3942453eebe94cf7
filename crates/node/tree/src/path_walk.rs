//! Resolves guests' paths without contacting home, using only cached directory entries and no symbolic links.

use afield_abi::fuse::ROOT_INODE;
use afield_linux::Pid;

use crate::Tree;

/// A path, with the base directory used if it is relative: a descriptor or [`libc::AT_FDCWD`].
#[derive(Debug)]
pub struct GuestPath {
    from: i32,
    /// The path, without trailing slashes.
    bytes: Vec<u8>,
}

impl GuestPath {
    /// Creates a path, stripping trailing slashes. Returns `None` if it has no components.
    pub fn new(from: i32, mut bytes: Vec<u8>) -> Option<Self> {
        let end = bytes.iter().rposition(|byte| *byte != b'/')?;
        bytes.truncate(end + 1);
        Some(Self { from, bytes })
    }

    /// Splits the path into the directory part, including its trailing slash, and the last component.
    pub fn split(&self) -> (&[u8], &[u8]) {
        let slash = self.bytes.iter().rposition(|byte| *byte == b'/');
        self.bytes.split_at(slash.map_or(0, |slash| slash + 1))
    }

    /// Returns the inode of this path's parent directory, using only cached directory entries. Returns `None`
    /// if only home can resolve the path.
    pub fn directory(&self, tree: &Tree, tid: Pid) -> Option<u64> {
        let (way, _) = self.split();
        // Only home can resolve paths for a process with a different root directory.
        let root = tree.inode_of(tid, "root").filter(|root| *root == ROOT_INODE)?;
        let from = match (way.first(), self.from) {
            (Some(b'/'), _) => root,
            (_, libc::AT_FDCWD) => tree.inode_of(tid, "cwd")?,
            (_, descriptor) => tree.inode_of(tid, &format!("fd/{descriptor}"))?,
        };
        tree.cached().kernel_cache().follow(from, way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_end_with_a_name() {
        let split = |path: &str| {
            let way = GuestPath::new(libc::AT_FDCWD, path.into())?;
            let (before, name) = way.split();
            Some((before.to_vec(), name.to_vec()))
        };
        let parts = |before: &str, name: &str| Some((before.into(), name.into()));
        assert_eq!(split("a"), parts("", "a"));
        assert_eq!(split("a//"), parts("", "a"));
        assert_eq!(split("/a"), parts("/", "a"));
        assert_eq!(split("a/b//c/"), parts("a/b//", "c"));
        assert_eq!(split("/"), None);
        assert_eq!(split(""), None);
    }
}
