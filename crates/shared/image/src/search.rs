//! Searches a process's captured memory for values that migration would make stale. For example, a program
//! may have stored the device and inode numbers of an open directory.

use crate::image::Image;
use crate::pages;

/// Whether a search includes the threads' stacks above their stack pointers. Those hold many stale values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stacks {
    Search,
    Skip,
}

/// Searches a process's captured memory for two adjacent, aligned 64-bit words. Calls `test` on each such
/// pair and returns the first `Some` result.
pub fn find_words<'a, T>(
    image: &Image,
    pieces: impl IntoIterator<Item = &'a Vec<u8>>,
    stacks: Stacks,
    test: impl Fn([u64; 2]) -> Option<T>,
) -> Option<T> {
    let unused = image.threads.iter().filter_map(|thread| {
        let top = thread.registers.stack_pointer();
        let stack = image
            .mappings
            .iter()
            .find(|mapping| (mapping.span.start..mapping.span.end).contains(&top))?;
        Some(match stacks {
            Stacks::Search => stack.span.start..top,
            Stacks::Skip => stack.span.start..stack.span.end,
        })
    });
    let unused: Vec<_> = unused.collect();

    for (spans, mut bytes) in pieces.into_iter().filter_map(|piece| pages::parse(piece)) {
        for span in spans {
            let (words, _) = bytes.split_off(..span.length() as usize)?.as_chunks::<8>();
            for (pair, address) in words.windows(2).zip((span.start..span.end).step_by(8)) {
                let found = test([pair[0], pair[1]].map(u64::from_ne_bytes));
                if found.is_some() && !unused.iter().any(|range| range.contains(&address)) {
                    return found;
                }
            }
        }
    }
    None
}
