//! Explains the `EBUSY` with which `rm -rf build` and `cargo clean` end, if they name a directory of the node.
//!
//! The kernel refuses to remove a mount point without asking the FUSE server. A job with such directories therefore has `rmdir`
//! intercepted, and `unlinkat` where it is equivalent. The node's kernel still executes the call, and nothing waits for home.
//!
//! Tools remove the top of a tree by its path, and most remove the rest relative to descriptors. The latter is not intercepted, which
//! saves time, and in a contained job the risk of `EINTR`. So a removal of the volume's parent gets no explanation, nor does the
//! last call of Go's `RemoveAll`.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_abi::syscalls::nr;
use afield_guests::sys::seccomp::Notification;
use afield_linux::seccomp::{Action, Filter, Word, call};
use afield_linux::{Errno, Pid};
use rustix::fs::{Dir, Mode, OFlags};
use tracing::debug;

use crate::Descriptors;
use crate::locate::{CWD, read_path};

/// Makes a complete filter intercept these calls too. `foreign` is its verdict on the calls of other architectures.
pub fn intercept(filter: Filter, foreign: Action) -> Filter {
    let mut outer = Filter::new(foreign);
    outer.rule(&[call(nr::RMDIR)], Action::Notify);
    outer.rule(
        &[
            call(nr::UNLINKAT),
            Word::argument(0).is(CWD),
            Word::argument(2).is(libc::AT_REMOVEDIR as u32),
        ],
        Action::Notify,
    );
    outer.search(&[(0, filter)])
}

/// Returns whether a notification is due to [`intercept`].
pub(crate) fn is_removal(call: &Notification) -> bool {
    matches!(call.number as u32, nr::RMDIR | nr::UNLINKAT)
}

/// Tells the user if a removal is about to fail in this way.
pub(crate) fn explain(descriptors: &Descriptors, call: &Notification) {
    if let Err(error) = notify(descriptors, call) {
        debug!("examining a removal by thread {}: {error}", call.tid);
    }
}

fn notify(descriptors: &Descriptors, call: &Notification) -> io::Result<()> {
    let address = call.arguments[usize::from(call.number as u32 == nr::UNLINKAT)];
    let Some((path, directory)) = find(descriptors, call.tid, &read_path(call.tid, address)?)? else {
        return Ok(());
    };

    let path = path.display();
    let text = match is_empty(&directory) {
        Ok(true) => format!(
            "{path} is now empty. A volume or --node-dir cannot itself be removed, so the error \"Device or resource busy\" is harmless"
        ),
        Ok(false) => format!(
            "{path} still had files when a program tried to remove it. A volume or --node-dir cannot itself be removed: remove its contents"
        ),
        Err(error) => {
            format!("{path} is a volume or --node-dir, and cannot be removed. Listing it fails: {error}")
        }
    };

    let context = &descriptors.context;
    let member = || context.guests.find_member(call.tid).map(|member| member.guest);
    let pid = context.guests.pid_of(call.tid).or_else(member);
    context
        .home
        .notice(pid.ok_or(Errno::ESRCH)?, text)
        .map_err(io::Error::other)
}

/// Returns the node's directory whose mount point thread `tid` means by `given`.
fn find(descriptors: &Descriptors, tid: Pid, given: &[u8]) -> io::Result<Option<(PathBuf, OwnedFd)>> {
    let directories = &descriptors.directories;
    let end = given.iter().rposition(|byte| *byte != b'/');
    let given = &given[..end.map_or(0, |last| last + 1)];
    if !directories.has_name(given.rsplit(|byte| *byte == b'/').next().unwrap_or_default()) {
        return Ok(None);
    }

    let link = |name| std::fs::read_link(format!("/proc/{tid}/{name}"));
    let root = link("root")?;
    let whole = match given.starts_with(b"/") {
        true => given.to_vec(),
        false => match link("cwd")?.strip_prefix(&root).map(Path::as_os_str) {
            Ok(directory) => [b"/", directory.as_bytes(), b"/", given].concat(),
            Err(_) => return Ok(None),
        },
    };
    directories.open_top(&descriptors.tree, &root, &whole)
}

fn is_empty(directory: &OwnedFd) -> io::Result<bool> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(rustix::fs::openat(directory, c".", flags, Mode::empty())?)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(false);
        }
    }
    Ok(true)
}
