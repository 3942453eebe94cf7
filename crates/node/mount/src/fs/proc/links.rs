//! Parses the paths of descriptor links in `/proc`.

use afield_guests::descriptors::HIDDEN_DIRECTORY;

use crate::fs::handles::HIDDEN_PROC;

/// Returns the pid and descriptor number if `path` names a descriptor link in `/proc` or `/dev/fd`.
pub fn descriptor_of_link(tid: i32, pid: u32, path: &[u8], directory: u32) -> Option<(u32, u32)> {
    let path = std::str::from_utf8(path).ok()?;
    let (directory, name) = match path.rsplit_once('/') {
        Some((directory, name)) => (directory.to_owned(), name),
        // The path is relative to the working directory or to a directory descriptor.
        None => {
            let base = match directory as i32 {
                libc::AT_FDCWD => "cwd".to_owned(),
                number => format!("fd/{number}"),
            };
            let base = std::fs::read_link(format!("/proc/{tid}/{base}")).ok()?;
            (base.to_str()?.to_owned(), path)
        }
    };
    let number = name.parse().ok()?;
    if directory == "/dev/fd" {
        return Some((pid, number));
    }
    let own = directory.strip_suffix("/fd")?;
    let hidden = format!("/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}");
    let process = own
        .strip_prefix(&hidden)
        .or_else(|| own.strip_prefix("/proc"))?
        .strip_prefix('/')?;
    let process = match process {
        "self" | "thread-self" => pid,
        process => process.parse().ok()?,
    };
    Some((process, number))
}
