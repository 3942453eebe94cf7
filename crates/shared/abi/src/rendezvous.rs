//! Decides which shared file mappings force a process to run at home. `afield run --spread` puts a job's
//! processes on several machines, where they cannot communicate through shared memory.

use afield_linux::Errno;

/// The errno with which home refuses to open a program for a guest's `execve` if the guest should come home and
/// repeat the call. The guest never sees it.
pub const EXECUTE_AT_HOME: Errno = Errno::EREMOTE;

/// The kind of object that a guest is about to map with `MAP_SHARED`. The node reports such an `mmap` call to
/// home, together with this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapped {
    /// A POSIX shared memory object, or [lock memory](crate::mapped_files) such as a semaphore.
    IpcObject,
    /// An ordinary file or a memfd, which other processes may or may not map.
    File,
    /// An ordinary file that the guest only reads, while another process has it open for writing.
    ChangingFile,
}

/// Directories of the statistics files that every JVM and Go tool maps with `MAP_SHARED`. No program's output
/// depends on these files, so mapping them does not force a process to run at home.
const STATISTICS: [&[u8]; 2] = [b"/hsperfdata_", b"/go/telemetry/"];

/// Decides whether a program might communicate with other processes through a `MAP_SHARED` mapping of `path`.
/// If so, returns the kind of file. `None` means that the mapping works on any machine. `may_change` says
/// whether any process can write to the file.
pub fn classify(path: &[u8], may_change: bool) -> Option<Mapped> {
    let contains = |part: &[u8]| path.windows(part.len()).any(|window| window == part);
    if !may_change || STATISTICS.into_iter().any(contains) {
        return None;
    }
    match path.starts_with(b"/dev/shm/") {
        true => Some(Mapped::IpcObject),
        false => Some(Mapped::File),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_statistics_do_not_bind() {
        assert_eq!(classify(b"/dev/shm/flag", true), Some(Mapped::IpcObject));
        assert_eq!(classify(b"/dev/shm/array", false), None);
        assert_eq!(classify(b"/src/db-shm", true), Some(Mapped::File));
        assert_eq!(classify(b"/usr/lib/gconv/gconv-modules.cache", false), None);
        assert_eq!(classify(b"/tmp/hsperfdata_me/7", true), None);
    }
}
