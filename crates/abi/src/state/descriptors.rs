//! State of descriptors and open files.

use super::CARRIED;

rows! {
    REGULAR_FILE: CARRIED, "an open regular file", "";
}
