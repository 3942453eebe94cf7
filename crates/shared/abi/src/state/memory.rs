//! Lists which state of address spaces and private mappings survives migration, and which prevents it.

use super::Outcome::{Carried, Refused};
use super::{CARRIED, HOME_ONLY, REFUSED};

rows! {
    HEAP: CARRIED, "a heap and a growing stack", "";
    ARGUMENTS: CARRIED, "arguments, an environment and an auxiliary vector", "";
    ANONYMOUS: CARRIED, "anonymous mappings with any protection", "";
    MANY_MAPPINGS: CARRIED, "tens of thousands of mappings", "up to the target's `vm.max_map_count`";
    PRIVATE_FILE: CARRIED, "private mappings of files", "";
    REMOVED_FILE: CARRIED, "an executable, library or read-only mapped file that was removed or replaced",
        "it keeps the old contents, which `/proc` may show under another name";
    REMOVED_FILE_UNREADABLE: [Refused, Carried, Carried], "mapped pages of a removed file that cannot be read", "";
    MEMFD_EXECUTABLE: REFUSED, "a memfd as its executable", "execute it from a file";
    ADVICE: CARRIED, "`madvise` flags, `MAP_NORESERVE`, `MAP_GROWSDOWN` or `MAP_DROPPABLE`",
        "as far as the target's kernel has them";
    HUGETLB: CARRIED, "private `MAP_HUGETLB` memory", "as transparent huge pages";
    NUMA: CARRIED, "NUMA policies (`set_mempolicy`, `mbind`)",
        "a target that has none of the named NUMA nodes uses all of its own";
    GUARDS: CARRIED, "guard pages (`MADV_GUARD_INSTALL`)", "before Linux 6.13 they become `PROT_NONE`";
    LOCKS: CARRIED, "memory locks (`mlock`, `mlockall`)", "";
    LOCKS_BEYOND_LIMIT: REFUSED, "memory locks beyond `RLIMIT_MEMLOCK` on the target",
        "raise `ulimit -l` for the process and for the node";
    SEALS: CARRIED, "sealed mappings (`mseal`)", "the target needs Linux 6.10";
    PROTECTION_KEYS: CARRIED, "protection keys", "the target's CPU must have them";
    NO_VDSO: REFUSED, "no vDSO", "";
    USERFAULTFD: HOME_ONLY, "memory registered with `userfaultfd`", "";
    KERNEL_MEMORY: REFUSED, "a mapping of a device or kernel object, or with an unknown flag", "";
}
