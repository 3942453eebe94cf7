//! The cgroups that a job sees on a lent node: only the node's own, as in a container.
//!
//! The node enforces `memory=` without a cgroup, but runtimes size their heaps by these files. So the files for memory are covered
//! by ones that state the limit, and a usage of 0. Runtimes find them through `/proc`, which is why the hierarchies are real.

use std::ffi::CString;
use std::path::Path;
use std::{fs, io};

use afield_linux::cgroup::{Groups, LimitFile, Memory};

use super::mounts::{CGROUPS, STRICT, attach, copy_of, if_present, mount_new};

/// The controllers of version 1 without which a JVM ignores all limits.
const CONTROLLERS: [&str; 4] = ["cpu", "cpuacct", "cpuset", "memory"];

const FILES_V1: [&str; 5] = [
    "memory.limit_in_bytes",
    "memory.usage_in_bytes",
    "memory.memsw.limit_in_bytes",
    "memory.memsw.usage_in_bytes",
    "memory.stat",
];
const FILES_V2: [&str; 5] = [
    "memory.max",
    "memory.current",
    "memory.high",
    "memory.stat",
    "cpu.max",
];

/// Mounts the caller's cgroups read-only. Needs the job's `/proc`.
pub(super) fn show_own(memory_bytes: Option<u64>) -> io::Result<()> {
    afield_linux::process::unshare(libc::CLONE_NEWCGROUP)?;
    if !if_present(mount_new(CGROUPS, "tmpfs", STRICT, "mode=755"))? {
        return Ok(());
    }

    let list = fs::read_to_string("/proc/self/cgroup")?;
    let has = |hierarchy: &str, name: &str| hierarchy.split(',').any(|it| it == name);
    let hierarchies = list.lines().filter_map(|line| line.split(':').nth(1));

    let (directory, names) = match hierarchies.clone().find(|it| has(it, "memory")) {
        Some(memory) => {
            for hierarchy in hierarchies.filter(|it| CONTROLLERS.iter().any(|name| has(it, name))) {
                let path = format!("{CGROUPS}/{hierarchy}");
                fs::create_dir(&path)?;
                mount_new(&path, "cgroup", STRICT, hierarchy)?;
            }
            (format!("{CGROUPS}/{memory}"), FILES_V1)
        }
        None => {
            mount_new(CGROUPS, "cgroup2", STRICT, "")?;
            (CGROUPS.to_owned(), FILES_V2)
        }
    };

    let make_read_only = || crate::make_read_only(&CString::new(CGROUPS)?);
    make_read_only()?;
    memory_bytes.map_or(Ok(()), |bytes| {
        cover(&directory, names, bytes).and_then(|()| make_read_only())
    })
}

/// Replaces the files `names` of a cgroup, of which the first is its memory limit.
fn cover(directory: &str, names: [&str; 5], limit_bytes: u64) -> io::Result<()> {
    let (groups, path) = (Groups::of("self"), |name| Path::new(directory).join(name));
    let (cpus, has_controller) = (groups.cpus(), path(names[0]).exists());
    let memory = Memory {
        limit_bytes: groups
            .memory()
            .map_or(limit_bytes, |real| real.limit_bytes.min(limit_bytes)),
        used_bytes: 0,
    };

    mount_new(directory, "tmpfs", STRICT, "mode=755")?;
    let mut files = Vec::new();
    for name in names {
        let file = LimitFile::named(name.as_bytes()).ok_or(io::ErrorKind::InvalidInput)?;
        fs::write(path(name), file.contents(cpus, Some(memory)))?;
        files.push((copy_of(&path(name))?, path(name)));
    }

    // There is nothing to mount on, so the whole directory stays covered. A runtime that checks its type, as .NET does, ignores it.
    if !has_controller {
        return fs::write(path("cgroup.controllers"), "cpu memory\n");
    }

    rustix::mount::unmount(directory, rustix::mount::UnmountFlags::DETACH)?;
    for (file, path) in files {
        if_present(attach(file, &path))?;
    }
    Ok(())
}
