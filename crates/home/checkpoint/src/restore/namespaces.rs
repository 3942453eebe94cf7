//! Sets up the user, pid and time namespaces that let an unprivileged restore keep the processes' original
//! pids and monotonic clocks.

use std::os::fd::AsFd;
use std::{fs, io};

use afield_image::Clocks;
use afield_proto::client::ClientError;
use afield_proto::runtime::RuntimeDir;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::{Error, State, sys};

fn unavailable(purpose: &str, error: io::Error) -> Error {
    Error::Refused(format!(
        "namespaces are needed to {purpose}, but cannot be set up: {error}; `afield doctor` shows how to allow them"
    ))
}

/// Creates a pid namespace for the caller's children. Also creates a time namespace if the restored
/// processes' clocks would otherwise go backwards. Returns `true` if the caller was unprivileged and had to
/// enter a new user namespace first.
pub(super) fn create(state: &State, purpose: &str) -> Result<bool, Error> {
    let needs_user = !super::ids::is_privileged();
    let (user, group) = (
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    );
    let create = || {
        if needs_user {
            sys::unshare(libc::CLONE_NEWUSER)?;
            fs::write("/proc/self/setgroups", "deny")?;
            fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
            fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
        }
        let now = Clocks::now();
        let needed = state
            .processes
            .iter()
            .fold(now, |latest, process| latest.later(process.image.clocks));
        if needed != now {
            let offsets = needed.minus(Clocks::of_kernel());
            sys::unshare(libc::CLONE_NEWTIME)?;
            fs::write("/proc/self/timens_offsets", offsets.to_text())?;
        }
        sys::unshare(libc::CLONE_NEWPID)
    };
    create()
        .map(|()| needs_user)
        .map_err(|error| unavailable(purpose, error))
}

/// Mounts a `/proc` for the new pid namespace whose init is the caller. Uses a new mount namespace, into
/// which home's mounts still propagate.
pub(super) fn mount_proc(purpose: &str) -> Result<(), Error> {
    let mount = || {
        sys::unshare(libc::CLONE_NEWNS)?;
        rustix::mount::mount_change(
            "/proc",
            MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
        )?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        Ok(rustix::mount::mount("proc", "/proc", "proc", flags, None)?)
    };
    mount().map_err(|error| unavailable(purpose, error))
}

/// Returns a separate runtime directory for use inside a restore's pid namespace. An afield daemon started
/// there sees different pids, so it must not replace the user's main daemon.
pub(super) fn runtime(outer: &RuntimeDir) -> Result<RuntimeDir, Error> {
    outer.prepare().map_err(ClientError::from)?;
    Ok(outer.of_own_view())
}

/// Joins the namespaces of process `pid`. The pid namespace applies to the caller's children.
pub(super) fn join(pid: u32) -> io::Result<()> {
    let link = |process: &str, kind: &str| fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
    let kinds = ["user", "pid", "time", "mnt"].into_iter();
    let kinds = kinds.filter(|kind| link("self", kind) != link(&pid.to_string(), kind));
    let namespaces: io::Result<Vec<_>> = kinds
        .map(|kind| fs::File::open(format!("/proc/{pid}/ns/{kind}")))
        .collect();
    let join = |namespace: &fs::File| rustix::thread::move_into_link_name_space(namespace.as_fd(), None);
    Ok(namespaces?.iter().try_for_each(join)?)
}

/// Limits the calling thread's capabilities to `kept`, and makes them ambient so that they survive `execve`.
/// Call after entering a new user namespace, which grants every capability.
pub(super) fn limit_capabilities(kept: CapabilitySet) -> rustix::io::Result<()> {
    rustix::thread::set_capabilities(
        None,
        CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: kept,
        },
    )?;
    kept.iter()
        .try_for_each(|capability| rustix::thread::configure_capability_in_ambient_set(capability, true))
}
