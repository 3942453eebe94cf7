//! Recognizes processes that must run at home even if a node has free capacity, such as those under fakeroot.

use std::os::unix::fs::DirEntryExt;

use afield_home_sys::proc;
use afield_link::rendezvous::{self, Mapped};

use crate::servers;

/// Returns true if a process must not be sent to a node. This applies to processes under fakeroot and to
/// Gradle and Bazel JVMs. They are recognized by their environment or arguments.
pub fn must_stay(pid: u32) -> bool {
    // Below fakeroot every `stat` uses a System V message queue.
    proc::variable(pid, "FAKEROOTKEY").is_some() || servers::is_java_tool(pid)
}

/// Returns whether a process has a shared mapping of a named file or IPC object. Another process at home
/// could still open that name and share the memory.
pub fn maps_named_object(pid: u32) -> bool {
    let maps = proc::bytes(&format!("{pid}/maps")).unwrap_or_default();
    let program = proc::read(&format!("{pid}/comm")).unwrap_or_default();
    let is_named = |line: &str| {
        let mut fields = line.splitn(6, ' ');
        let access = fields.nth(1)?.strip_suffix('s')?;
        let (inode, path) = (fields.nth(2)?.parse::<u64>().ok()?, fields.next()?.trim_start());
        Some(
            match rendezvous::classify(path.as_bytes(), access.contains('w'), program.trim_end())? {
                Mapped::File => !path.ends_with(" (deleted)"),
                // `sem_open` maps a temporary name, which is shown as deleted while the final name exists.
                Mapped::IpcObject => {
                    !path.ends_with(" (deleted)")
                        || std::fs::read_dir("/dev/shm")
                            .ok()?
                            .flatten()
                            .any(|entry| entry.ino() == inode)
                }
            },
        )
    };
    String::from_utf8_lossy(&maps)
        .lines()
        .any(|line| is_named(line) == Some(true))
}
