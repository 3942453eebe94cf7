//! Where a program has noted the ids of its threads.

use crate::image::Image;
use crate::pages;

/// Whether all threads but the first one have their ids where the kernel is to clear them at their ends, as the C library notes them: then they can be corrected, and the process can be made anew
/// where threads cannot choose their ids. `pieces` are all that [`crate::Pages`] gives.
pub fn notes_ids<'a>(image: &Image, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> bool {
    let mut wanted: Vec<(u64, u32)> = image
        .threads
        .iter()
        .skip(1)
        .map(|thread| (thread.clear_tid, thread.id))
        .collect();
    for piece in pieces {
        let Some((spans, mut bytes)) = pages::parse(piece) else {
            // Contents of a memfd.
            continue;
        };
        for span in spans {
            let (of_span, rest) = bytes.split_at(span.length() as usize);
            bytes = rest;
            wanted.retain(|(address, id)| {
                let at = address
                    .checked_sub(span.start)
                    .and_then(|at| usize::try_from(at).ok());
                let noted = at.and_then(|at| of_span.get(at..)?.first_chunk().copied());
                noted.map(u32::from_ne_bytes) != Some(*id)
            });
        }
    }
    wanted.is_empty()
}
