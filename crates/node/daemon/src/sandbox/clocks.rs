//! Manages the time namespaces that give guests home's clocks.
//!
//! Home's monotonic clock stops while home is suspended, and the offsets of a time namespace in use cannot
//! change. So before forking a guest, the sandbox's init process compares the namespace's clocks with home's,
//! and creates a new namespace if they differ.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};

use afield_guests::sys::namespaces;
use afield_image::Clocks;
use afield_link::wire::Spawn;

/// Converts the clock readings in a request that has just arrived to time namespace offsets. Unlike readings,
/// those stay valid while the request waits for mounts, a sibling or a CPU.
pub(crate) fn to_offsets(spawn: &mut Spawn) {
    spawn.clocks_ns = Clocks(spawn.clocks_ns).minus(Clocks::of_kernel()).0;
}

/// Controls the time namespace in which this process's future children start.
#[derive(Debug)]
pub(super) struct ChildClocks {
    /// `/proc/self/timens_offsets`, kept open because it cannot be opened after a change of user id.
    file: File,
    child_offsets: Clocks,
}

impl ChildClocks {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self {
            file: File::options().write(true).open("/proc/self/timens_offsets")?,
            child_offsets: Clocks::offsets("self"),
        })
    }

    /// Creates a time namespace with `offsets` for the caller's future children. Does nothing if they would
    /// already get those offsets or slightly larger ones.
    pub(super) fn align(&mut self, offsets: Clocks) -> io::Result<()> {
        if self.child_offsets.lag_behind(offsets).is_zero()
            && offsets.lag_behind(self.child_offsets) <= Clocks::TOLERANCE
        {
            return Ok(());
        }
        namespaces::unshare(libc::CLONE_NEWTIME)?;
        self.file.write_all(offsets.to_text().as_bytes())?;
        self.child_offsets = offsets;
        Ok(())
    }
}

impl AsRawFd for ChildClocks {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}
