//! The tables in which home tracks one node's guests across `fork`, `execve`, descriptor passing and exit.

use std::sync::Arc;

use super::calls::shared::SharedObjects;
use super::files::record_locks::FileLocks;
use super::writes::lost_writes::LostWrites;
use crate::files::unlocks::Unlocks;
use crate::files::write_protection::ProtectedPrograms;
use crate::process::exiting::Exiting;
use crate::process::facts::Facts;
use crate::process::killed::KilledDeputies;
use crate::process::placeholders::Placeholders;

/// The tables in which home tracks one node's guests. Each table has its own lock.
#[derive(Debug)]
pub(crate) struct GuestTables {
    /// Home's duplicates of descriptors that guests pass to each other over Unix sockets.
    pub(crate) shared: Arc<SharedObjects>,
    pub(crate) placeholders: Placeholders,
    /// Watches the parent pids, resource limits and host names that the node has cached.
    pub(crate) facts: Arc<Facts>,
    /// Write protection for the executables of running guests.
    pub(crate) programs: ProtectedPrograms,
    /// Deputies that are still running although their guests have exited.
    pub(crate) exiting: Arc<Exiting>,
    /// Record locks that guests have released and their deputies have yet to release.
    pub(crate) unlocks: Arc<Unlocks>,
    pub(crate) killed: KilledDeputies,
    pub(crate) locks: FileLocks,
    pub(crate) lost_writes: LostWrites,
}
