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

/// Controls the time namespace in which this process's future children start.
#[derive(Debug)]
pub(super) struct ChildClocks {
    /// `/proc/self/timens_offsets`, kept open because it cannot be opened after a change of user id.
    file: File,
    own_offsets: Clocks,
    child_offsets: Clocks,
}

impl ChildClocks {
    pub(super) fn open() -> io::Result<Self> {
        let own_offsets = Clocks::offsets("self");
        Ok(Self {
            file: File::options().write(true).open("/proc/self/timens_offsets")?,
            own_offsets,
            child_offsets: own_offsets,
        })
    }

    /// Creates a time namespace in which the caller's future children see the clock values `wanted`. Does
    /// nothing if the children would already see those values or slightly later ones.
    pub(super) fn align(&mut self, wanted: Clocks) -> io::Result<()> {
        let offsets = wanted.minus(Clocks::now().minus(self.own_offsets));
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
