//! Operations on stored chunks of memory, as produced by [`crate::Pages`].

use std::io;

use afield_linux::arch::page_bytes;
use afield_linux::memory::Span;

use crate::{pages, reuse};

/// Returns the address ranges in a chunk of captured process memory, each with its contents. Returns nothing
/// for a chunk of memfd data, which has no addresses.
fn parts(chunk: &[u8]) -> impl Iterator<Item = (Span, &[u8])> {
    let (spans, mut bytes) = pages::parse(chunk).unwrap_or_default();
    spans
        .into_iter()
        .map_while(move |span| Some((span, bytes.split_off(..span.length() as usize)?)))
}

/// Returns the address of each page in a chunk of captured process memory.
///
/// # Errors
/// Fails if the chunk is malformed.
pub fn addresses(chunk: &[u8]) -> io::Result<impl Iterator<Item = u64>> {
    let (spans, _) = pages::parse(chunk).ok_or(io::ErrorKind::InvalidData)?;
    if !spans
        .iter()
        .all(|span| (span.start | span.end).is_multiple_of(page_bytes()))
    {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let pages = |span: Span| (span.start..span.end).step_by(page_bytes() as usize);
    Ok(spans.into_iter().flat_map(pages))
}

/// Reduces a chunk of captured process memory to the pages that lie in the sorted address ranges `within`.
/// Returns false if none remain.
pub fn clip(chunk: &mut Vec<u8>, within: &[Span]) -> bool {
    let (mut clipped, mut kept) = (Vec::with_capacity(chunk.len()), Vec::new());
    for (span, bytes) in parts(chunk) {
        for part in reuse::common(span, within) {
            clipped.extend_from_slice(&bytes[(part.start - span.start) as usize..][..part.length() as usize]);
            kept.push(part);
        }
    }
    for span in &kept {
        clipped.extend([span.start, span.end].map(u64::to_le_bytes).as_flattened());
    }
    clipped.extend((kept.len() as u32).to_le_bytes());
    *chunk = clipped;
    !kept.is_empty()
}

/// Reads 32-bit words from a chunk of captured process memory. `words` pairs each address with a destination
/// variable. If an address is not in the chunk, its variable is left unchanged.
pub fn read_words<'a>(chunk: &[u8], words: impl Iterator<Item = (u64, &'a mut u32)>) {
    let parts: Vec<_> = parts(chunk).collect();
    for (address, word) in words {
        let read = |(span, bytes): &(Span, &[u8])| {
            bytes
                .get(address.checked_sub(span.start)? as usize..)?
                .first_chunk()
                .copied()
        };
        *word = parts.iter().find_map(read).map_or(*word, u32::from_ne_bytes);
    }
}
