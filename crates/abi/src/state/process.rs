//! State of processes and threads.

use super::CARRIED;

rows! {
    UMASK: CARRIED, "a file mode creation mask", "";
}
