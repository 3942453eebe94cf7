//! Marks the thread whose turn it is to handle the node's frames, so that the parts can assert where they run.
//!
//! Work that must keep the order of arrival happens during a turn. Work that may wait for a later frame must not.

use std::cell::Cell;

thread_local! {
    static IS_HELD: Cell<bool> = const { Cell::new(false) };
}

/// Runs the handler of one frame. No other thread may read the link meanwhile.
pub(crate) fn hold<T>(handle: impl FnOnce() -> T) -> T {
    if !cfg!(debug_assertions) {
        return handle();
    }

    debug_assert!(!is_held(), "a frame is handled before the previous one is done");
    IS_HELD.set(true);
    let result = handle();
    IS_HELD.set(false);
    result
}

/// Returns whether this thread has the turn. For debug assertions only.
pub(crate) fn is_held() -> bool {
    IS_HELD.get()
}
