//! Where a program has noted the ids of its threads.

use std::collections::BTreeMap;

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

impl Image {
    /// Finds a thread other than the first that holds a glibc lock which records its id. With a new id it could not
    /// unlock it. Later `pieces` replace earlier ones.
    pub fn lock_holder<'a>(&self, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> Option<u32> {
        let mut ids: Vec<u32> = self.threads.iter().skip(1).map(|thread| thread.id).collect();
        ids.sort_unstable();
        let range = *ids.first()?..=*ids.last()?;
        let mut held: BTreeMap<u64, u32> = BTreeMap::new();
        for (spans, mut bytes) in pieces.into_iter().filter_map(|piece| pages::parse(piece)) {
            for span in spans {
                let (words, _) = bytes.split_off(..span.length() as usize)?.as_chunks::<4>();
                while let Some((&stale, _)) = held.range(span.start..span.end).next() {
                    held.remove(&stale);
                }
                for (index, word) in words.iter().enumerate().step_by(2) {
                    let id = u32::from_ne_bytes(*word);
                    if range.contains(&id) && ids.binary_search(&id).is_ok() && is_owner_field(words, index) {
                        held.insert(span.start + 4 * index as u64, id);
                    }
                }
            }
        }
        held.into_values().next()
    }
}

/// Whether a word looks like the owner of a write-locked `pthread_rwlock_t`, or of a locked `pthread_mutex_t` that is
/// recursive, error-checking, robust or priority-inheriting.
fn is_owner_field(words: &[[u8; 4]], index: usize) -> bool {
    const FUTEX_TID_MASK: u32 = 0x3fff_ffff;
    const TYPE_AND_PROTOCOL: u32 = 0x33;
    const NORMAL_OR_ADAPTIVE: [u32; 2] = [0, 3];
    let fields = |before: usize| {
        let fields: &[_; 5] = words.get(index.checked_sub(before)?..)?.first_chunk()?;
        Some(fields.map(u32::from_ne_bytes))
    };
    let is_mutex = matches!(fields(2), Some([lock, _count, owner, 1..=u32::MAX, kind @ 0..1024])
        if [1, 2, owner].contains(&(lock & FUTEX_TID_MASK)) && !NORMAL_OR_ADAPTIVE.contains(&(kind & TYPE_AND_PROTOCOL)));
    is_mutex || matches!(fields(6), Some([readers, _writers, 1 | 3, 1 | 3, 0]) if readers & 3 == 3)
}
