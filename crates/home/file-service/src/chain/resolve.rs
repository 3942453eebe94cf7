//! Resolves whole paths as guests see them, through file-system layers such as encryption. FUSE requests do
//! not need this, since the node's kernel looks up one component at a time.

use std::ffi::CString;

use rustix::fs::{FileType, PROC_SUPER_MAGIC, fstatfs};
use rustix::io::Errno;

use super::{Entry, File, Next, Result};

/// Maximum number of symbolic links followed in one path, as in Linux.
const LINKS_MAX: usize = 40;

impl Next<'_> {
    /// Resolves a path from `root`. A symbolic link in the last component is followed only if `follow` is
    /// set. Magic links in `/proc` are treated as ordinary symbolic links: their `readlink` text is resolved.
    /// A path that reaches `/proc/PID/fd` through a link or `..` fails with `EOPNOTSUPP`, because it may mean a guest's descriptor.
    pub fn resolve(self, root: &File, path: &[u8], follow: bool) -> Result<File> {
        let reversed =
            |path: &[u8]| -> Vec<_> { path.rsplit(|&byte| byte == b'/').map(<[u8]>::to_vec).collect() };
        let (mut pending, mut walked, mut links) = (reversed(path), Vec::new(), 0);
        let mut has_climbed = false;

        while let Some(name) = pending.pop() {
            if name == b".." {
                has_climbed |= walked.pop().is_some();
            }
            if matches!(&name[..], b"" | b"." | b"..") {
                continue;
            }
            let is_in_proc =
                |directory: &File| fstatfs(directory).is_ok_and(|system| system.f_type == PROC_SUPER_MAGIC);
            if name == b"fd"
                && (links > 0 || has_climbed)
                && pending.len() > usize::from(!follow)
                && walked.last().is_some_and(is_in_proc)
            {
                return Err(Errno::OPNOTSUPP);
            }

            let name = CString::new(name).map_err(|_| Errno::INVAL)?;
            let file = self.lookup(&Entry::new(walked.last().unwrap_or(root), &name))?;
            match FileType::from_raw_mode(self.stat(&file)?.stx_mode.into()) {
                FileType::Symlink if follow || !pending.is_empty() => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::LOOP);
                    }
                    let target = self.read_link(&file)?.into_bytes();
                    if target.starts_with(b"/") {
                        walked.clear();
                    }
                    pending.extend(reversed(&target));
                }
                kind if kind == FileType::Directory || pending.is_empty() => walked.push(file),
                _ => return Err(Errno::NOTDIR),
            }
        }
        Ok(walked.pop().unwrap_or_else(|| root.clone()))
    }
}
