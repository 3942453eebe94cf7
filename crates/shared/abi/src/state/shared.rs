//! Lists which kinds of shared memory survive migration, and which prevent it.

use super::{CARRIED, REFUSED};

rows! {
    ANONYMOUS: CARRIED, "shared anonymous memory", "processes that share it move as a group";
    MAPPED_FILE: CARRIED, "a writable shared mapping of a file", "processes that map the file move as a group";
    REMOVED_FILE: CARRIED, "a shared mapping of a removed file", "processes that map the file move as a group";
    MAPPED_MEMORY_FILE: CARRIED, "a mapped memfd", "processes that map it or have it open move as a group";
    UNREADABLE_MEMORY_FILE: REFUSED, "a closed or write-sealed memfd that is mapped beyond its end, or privately with contents that change, except a library", "move it after it has unmapped that";
    LOCKED_MEMORY_FILE: REFUSED, "a lock on a mapped memfd", "move it after it has released the lock";
    POSIX_OBJECT: CARRIED, "a POSIX semaphore or shared memory object", "its users move as a group, with their descendants if it still has a name; in a spread job, a semaphore stays at home instead";
    SYSTEM_V: REFUSED, "a System V IPC object", "start it where it is to run; `ipcrm` removes an object that is no longer needed";
    ADDRESS_SPACE: REFUSED, "an address space shared with another process (`CLONE_VM`)", "move it after that process has ended";
    SHARED_MUTEX: CARRIED, "a locked robust mutex in shared memory", "";
}
