//! Bounds the search for signal frames on a stack.

use crate::image::Thread;
use crate::maps::{Mapping, flags};

/// How far above the stack pointer to search for signal frames if the end of the stack is unknown.
const SEARCH_BYTES: u64 = 256 << 10;
/// The same limit for a stack whose end is known. This is the default stack size.
const STACK_BYTES_MAX: u64 = 8 << 20;

/// Returns the address at which the search for signal frames above `stack_pointer` ends.
pub(super) fn search_end(mappings: &[Mapping], thread: &Thread, stack_pointer: u64) -> u64 {
    let (mut end, mut is_main_stack) = (stack_pointer, false);
    // `mlock` or `madvise` may have split the stack into several mappings.
    for mapping in &mappings[mappings.partition_point(|mapping| mapping.span.end <= stack_pointer)..] {
        if mapping.span.start > end || mapping.protection & libc::PROT_WRITE as u32 == 0 {
            break;
        }
        end = mapping.span.end;
        is_main_stack = mapping.flags & flags::GROWS_DOWN != 0;
    }

    // POSIX threads keep their control block directly above their stack. Go's threads have no `clear_tid`.
    let control_block = thread.pointer();
    let length = if is_main_stack {
        STACK_BYTES_MAX
    } else if thread.clear_tid != 0 && (stack_pointer..end).contains(&control_block) {
        (control_block - stack_pointer).min(STACK_BYTES_MAX)
    } else {
        SEARCH_BYTES
    };
    end.min(stack_pointer.saturating_add(length))
}
