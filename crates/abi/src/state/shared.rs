//! State of shared memory.

use super::CARRIED;

rows! {
    UNSHARED_ANONYMOUS: CARRIED, "shared anonymous memory that no other process maps", "";
}
