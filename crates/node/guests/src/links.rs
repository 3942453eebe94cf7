//! Parses paths through the magic links of `/proc/PID`: `fd/N`, `cwd`, `root` and `exe`.

use std::os::unix::ffi::OsStrExt;

use crate::descriptors::HIDDEN_DIRECTORY;
use afield_linux::Pid;

/// A link in `/proc/PID` that leads to an open file rather than to a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MagicLink {
    Descriptor(u32),
    Directory,
    Root,
    Program,
}

impl MagicLink {
    /// Returns the link for the directory argument of a call such as `openat`.
    pub fn at(directory: u32) -> Self {
        match directory as i32 {
            libc::AT_FDCWD => Self::Directory,
            _ => Self::Descriptor(directory),
        }
    }

    /// Returns the link's path below `/proc/PID`.
    pub fn entry(self) -> String {
        match self {
            Self::Descriptor(number) => format!("fd/{number}"),
            Self::Directory => "cwd".to_owned(),
            Self::Root => "root".to_owned(),
            Self::Program => "exe".to_owned(),
        }
    }

    /// Recognizes an absolute path that starts with a magic link. Returns the link's process (`None` for the
    /// caller), the link, and the rest of the path, which is empty or starts with a slash.
    pub fn split(mut path: &[u8]) -> Option<(Option<Pid>, Self, &[u8])> {
        let mut top = take_name(&mut path)?;
        if top == HIDDEN_DIRECTORY {
            top = take_name(&mut path).filter(|name| *name == "proc")?;
        }

        let (process, mut entry) = match (top, take_name(&mut path)?) {
            ("dev", "stdin") => return Some((None, Self::Descriptor(0), path)),
            ("dev", "stdout") => return Some((None, Self::Descriptor(1), path)),
            ("dev", "stderr") => return Some((None, Self::Descriptor(2), path)),
            ("dev", "fd") => (None, "fd"),
            ("proc", "self" | "thread-self") => (None, take_name(&mut path)?),
            ("proc", pid) => (Some(number(pid)?), take_name(&mut path)?),
            _ => return None,
        };
        if entry == "task" {
            number(take_name(&mut path)?)?;
            entry = take_name(&mut path)?;
        }

        let link = match entry {
            "fd" => Self::Descriptor(number(take_name(&mut path)?)?),
            "cwd" => Self::Directory,
            "root" => Self::Root,
            "exe" => Self::Program,
            _ => return None,
        };
        Some((process.map(Pid::new), link, path))
    }
}

/// Removes the first component from an absolute path, skipping `.` and repeated slashes.
fn take_name<'a>(path: &mut &'a [u8]) -> Option<&'a str> {
    loop {
        let tail = path.strip_prefix(b"/")?;
        let (name, rest) = tail.split_at(tail.iter().position(|&byte| byte == b'/').unwrap_or(tail.len()));
        *path = rest;
        if !matches!(name, b"" | b".") {
            return str::from_utf8(name).ok();
        }
    }
}

/// Parses a number as procfs does, which rejects signs and leading zeros.
fn number(name: &str) -> Option<u32> {
    name.parse()
        .ok()
        .filter(|_| name == "0" || !name.starts_with(['0', '+']))
}

/// Returns the process and the link if `path` names the link to a descriptor or a program, in `/proc` or `/dev/fd`.
pub fn file_link(tid: Pid, pid: Pid, path: &[u8], directory: u32) -> Option<(Pid, MagicLink)> {
    // This also excludes `/dev/stdin`, which is an ordinary link.
    path.last()
        .filter(|byte| byte.is_ascii_digit() || path.ends_with(b"exe"))?;

    let base = match path {
        [b'/', ..] => Default::default(),
        _ => std::fs::read_link(format!("/proc/{tid}/{}", MagicLink::at(directory).entry())).ok()?,
    };
    match MagicLink::split(&[base.as_os_str().as_bytes(), b"/", path].concat())? {
        (process, link @ (MagicLink::Descriptor(_) | MagicLink::Program), []) => {
            Some((process.unwrap_or(pid), link))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_is_recognized() {
        let links = [
            ("/dev/stderr", None, MagicLink::Descriptor(2)),
            ("/dev/fd/0", None, MagicLink::Descriptor(0)),
            ("/proc/thread-self/cwd", None, MagicLink::Directory),
            ("/proc/self/root", None, MagicLink::Root),
            ("/proc/7/task/8/fd/10", Some(7), MagicLink::Descriptor(10)),
            ("/.afield/proc/7/exe", Some(7), MagicLink::Program),
        ];
        for (start, process, link) in links {
            for separator in ["/", "//", "/./", "/.//./"] {
                for rest in [&b""[..], b"/", b"/..", b"/fd/3/\xe9"] {
                    let path = [start.replace('/', separator).as_bytes(), rest].concat();
                    assert_eq!(MagicLink::split(&path), Some((process.map(Pid::new), link, rest)));
                }
            }
        }
    }

    #[test]
    fn other_paths_are_not() {
        for path in
            " / dev/fd/3 /dev/fd/ /dev/fd/03 /dev/fd/+3 /dev/cwd /proc/self/maps /proc/sys/fd/3".split(' ')
        {
            assert_eq!(MagicLink::split(path.as_bytes()), None, "{path}");
        }
    }
}
