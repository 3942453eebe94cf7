//! Program lookup following the rules of `execvp`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_confine::paths::enters;
use afield_link::resources::NodeResources;
use rustix::fs::{Access, AtFlags, CWD, FileType};
use rustix::io::Errno;
use thiserror::Error;

/// The search path used if `PATH` is unset.
const PATH_DEFAULT: &[u8] = b"/bin:/usr/bin";

/// The program was not found or is not executable.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("{name}: {}", std::io::Error::from(*errno))]
pub struct ProgramError {
    name: String,
    errno: Errno,
}

impl ProgramError {
    /// Returns the exit status for this error, following `env(1)`.
    pub fn status(&self) -> i32 {
        if self.errno == Errno::NOENT { 127 } else { 126 }
    }
}

/// Returns the path to execute. A name containing a slash is used directly; other names are searched for in
/// `path`.
pub fn find(name: &[u8], path: Option<&[u8]>) -> Result<Vec<u8>, ProgramError> {
    let error = |errno| ProgramError {
        name: String::from_utf8_lossy(name).into_owned(),
        errno,
    };
    if name.is_empty() {
        return Err(error(Errno::NOENT));
    }
    if name.contains(&b'/') {
        return executable(name).map(|()| name.to_vec()).map_err(error);
    }

    let mut refused = None;
    for directory in path.unwrap_or(PATH_DEFAULT).split(|&byte| byte == b':') {
        let mut candidate = directory.to_vec();
        if !candidate.is_empty() {
            candidate.push(b'/');
        }
        candidate.extend_from_slice(name);
        match executable(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(Errno::ACCESS) => refused = Some(Errno::ACCESS),
            Err(_) => {}
        }
    }
    Err(error(refused.unwrap_or(Errno::NOENT)))
}

/// Returns whether [`find`] could come across one of the node's directories, where home has other files.
pub fn may_be_on_node(name: &[u8], path: Option<&[u8]>, resources: &NodeResources) -> bool {
    let is_on_node = |directory: &[u8]| {
        let candidate = Path::new(OsStr::from_bytes(directory)).join(OsStr::from_bytes(name));
        std::path::absolute(candidate).is_ok_and(|path| enters(&path, true, |step| resources.covers(step)))
    };

    let path = if name.contains(&b'/') {
        b""
    } else {
        path.unwrap_or(PATH_DEFAULT)
    };
    !resources.directories.is_empty() && path.split(|&byte| byte == b':').any(is_on_node)
}

fn executable(path: &[u8]) -> Result<(), Errno> {
    let path = Path::new(OsStr::from_bytes(path));
    let status = rustix::fs::stat(path)?;
    if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile {
        return Err(Errno::ACCESS);
    }
    match rustix::fs::accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS) {
        // A seccomp filter denies `faccessat2`, which says nothing about the file.
        Err(Errno::PERM) => rustix::fs::access(path, Access::EXEC_OK),
        result => result,
    }
}

/// Returns whether a file is an ELF binary of any architecture, and hence not a shell script.
pub fn is_elf(path: &[u8]) -> bool {
    let mut head = [0; 4];
    let open = std::fs::File::open(std::ffi::OsStr::from_bytes(path));
    open.is_ok_and(|mut file| std::io::Read::read_exact(&mut file, &mut head).is_ok()) && head == *b"\x7fELF"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_as_execvp_does() {
        assert_eq!(find(b"/bin/sh", None).unwrap(), b"/bin/sh");
        assert!(find(b"sh", None).unwrap().ends_with(b"bin/sh"));
        assert_eq!(find(b"sh", Some(b"/nowhere:/bin")).unwrap(), b"/bin/sh");
        for (name, path, status) in [
            (&b"no-such-program"[..], &b"/bin"[..], 127),
            (b"", b"/bin", 127),
            (b"/no/such", b"/bin", 127),
            (b"/etc", b"/bin", 126),
            (b"/etc/passwd/x", b"/bin", 126),
            (b"passwd", b"/nowhere:/etc", 126),
        ] {
            assert_eq!(find(name, Some(path)).unwrap_err().status(), status, "{name:?}");
        }
    }
}
