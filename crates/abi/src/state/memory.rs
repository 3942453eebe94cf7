//! State of address spaces and private mappings.

use super::CARRIED;

rows! {
    HEAP: CARRIED, "a heap", "";
}
