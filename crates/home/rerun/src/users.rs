//! Finds the processes at home that are using files. Other users' processes are not visible.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use afield_linux::Pid;
use afield_linux::proc::{self, AccessMode, Census, Doubt};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev};

use crate::files::FileIdentity;

/// A process that has a file open or mapped, or a directory open or as its working directory.
#[derive(Debug)]
pub struct User<'a> {
    pub pid: Pid,
    pub path: &'a Path,
    /// Whether it has the file open for writing.
    pub writes: bool,
    /// Whether the file is its working directory.
    pub is_inside: bool,
    /// Whether it runs the same executable as the caller, as the agent and the deputies do.
    pub is_afield: bool,
}

/// Returns the uses of `files` by processes other than the caller.
pub fn find<'a>(files: &[(&'a Path, FileIdentity)]) -> Result<Vec<User<'a>>, Doubt> {
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let census = Census::of_machine(|pid| pid != Pid::current());
    census.doubt(|_| false).map_or(Ok(()), Err)?;

    let by_inode = files
        .iter()
        .map(|(path, file)| ((file.device, file.inode), *path));
    let by_inode: HashMap<_, _> = by_inode.collect();
    let names: HashSet<&OsStr> = files.iter().filter_map(|(path, _)| path.file_name()).collect();

    // Other files may be on a file system that hangs, so only those with a wanted name are examined.
    let target = |link: &Path| {
        names.get(fs::read_link(link).ok()?.file_name()?)?;
        let stat = rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        by_inode.get(&(makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino))
    };

    let own_program = proc::link("self/exe").unwrap_or_default();
    let pids = proc::processes().map_err(|error| Doubt::Unreadable((&error).into()))?;
    let mut users = Vec::new();
    for pid in pids.into_iter().filter(|pid| *pid != Pid::current()) {
        // Processes and descriptors come and go. One that is exiting has no executable.
        let Ok(program) = proc::link(&format!("{pid}/exe")) else {
            continue;
        };
        let is_afield = program == own_program;
        let mut add = |path: Option<&&'a Path>, writes, is_inside| {
            users.extend(path.map(|path| User {
                pid,
                path,
                writes,
                is_inside,
                is_afield,
            }));
        };

        add(target(format!("/proc/{pid}/cwd").as_ref()), false, true);
        for open in census.references.iter().filter(|open| open.pid == pid) {
            if let Some(path) = target(open.path().as_ref())
                && let AccessMode { reads, writes } = open.access()
                && (reads || writes)
            {
                add(Some(path), writes, false);
            }
        }
        let mapped = Census::mappings(pid, |entry| {
            by_inode.get(&(makedev(entry.device.0, entry.device.1), entry.inode))
        });
        for path in mapped.map_err(|error| Doubt::Unreadable((&error).into()))? {
            add(Some(path), false, false);
        }
    }
    Ok(users)
}
