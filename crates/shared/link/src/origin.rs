//! Tells a home that has restarted from another machine with the same key.
//!
//! A restart is recognized by the same machine id, host name and user, together with a boot since the last
//! contact or a dead agent. Anything else counts as another machine, whose jobs and writes are left alone.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

use afield_linux::Pid;
use afield_linux::proc::{self, Stat};

use crate::outage::uptime;
use crate::undelivered::{Detached, Origin};

/// Describes the calling process.
pub static OURS: LazyLock<Origin> = LazyLock::new(|| {
    let boot = proc::boot_id().unwrap_or_default();
    let id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let id = if id.trim().len() == 32 { &id } else { &boot };
    let (system, user) = (rustix::system::uname(), rustix::process::getuid().as_raw());

    Origin {
        machine: blake3::hash(format!("afield {id} {:?} {user}", system.nodename()).as_bytes()).to_hex()
            [..32]
            .to_owned(),
        boot,
        pid_namespace: fs::metadata("/proc/self/ns/pid").map_or(0, |file| file.ino()),
        pid: Pid::current(),
    }
});

/// Returns whether the agent of `session` has run on this machine, and is certainly gone. `now_ms` is the node's time.
pub fn is_gone(session: &Detached, now_ms: u64) -> bool {
    let (theirs, ours) = (&session.origin, &*OURS);
    if ours.boot.is_empty() || ours.pid_namespace == 0 || theirs.boot.is_empty() {
        return false;
    }
    if theirs.boot != ours.boot {
        return session.precedes_boot_of(ours, uptime(), now_ms);
    }

    let is_dead = Stat::of(theirs.pid).map_or_else(
        |error| error.kind() == ErrorKind::NotFound,
        |stat| stat.is_in("ZX"),
    );
    (&theirs.machine, theirs.pid_namespace) == (&ours.machine, ours.pid_namespace) && is_dead
}
