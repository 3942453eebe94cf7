//! The data of a FUSE write with the flag [`RANGES`], which carries only the modified bytes of mapped pages.
//!
//! Each range has its distance from the write's offset and its length, as little-endian `u32`, and then its bytes.

use std::ops::Range;

use afield_abi::fuse::WriteRequest;
use afield_abi::fuse::write_flag::RANGES;

use crate::wire::WireError;

/// Returns the size of the encoded `ranges`.
pub fn size(ranges: &[Range<usize>]) -> usize {
    ranges
        .iter()
        .map(|range| 2 * size_of::<u32>() + range.len())
        .sum()
}

/// Appends the `ranges` of `pages` to a request.
pub fn append(request: &mut Vec<u8>, pages: &[u8], ranges: &[Range<usize>]) {
    request.reserve_exact(size(ranges));
    for range in ranges {
        request.extend_from_slice(&(range.start as u32).to_le_bytes());
        request.extend_from_slice(&(range.len() as u32).to_le_bytes());
        request.extend_from_slice(&pages[range.clone()]);
    }
}

/// Returns the file offset and the bytes of each range of a write. Without the flag, there is one.
///
/// # Errors
/// Fails if the data is malformed.
pub fn decode<'a>(record: &WriteRequest, mut data: &'a [u8]) -> Result<Vec<(u64, &'a [u8])>, WireError> {
    if record.write_flags & RANGES == 0 {
        return Ok(vec![(record.offset, data)]);
    }

    let mut ranges = Vec::new();
    while !data.is_empty() {
        ranges.push(take_range(record.offset, &mut data).ok_or(WireError::Malformed("write"))?);
    }
    Ok(ranges)
}

fn take_range<'a>(offset: u64, data: &mut &'a [u8]) -> Option<(u64, &'a [u8])> {
    let mut number = || {
        Some(u32::from_le_bytes(
            *data.split_off(..size_of::<u32>())?.first_chunk()?,
        ))
    };
    let (start, length) = (number()?, number()?);
    Some((
        offset.checked_add(start.into())?,
        data.split_off(..length as usize)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_survive_and_damage_is_contained() {
        let pages = Vec::from_iter(0..=u8::MAX);
        let record = WriteRequest {
            offset: u64::MAX - 300,
            write_flags: RANGES,
            ..WriteRequest::default()
        };
        for seed in 0..1000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let ranges =
                Vec::from_iter((0..random.usize(1..6)).map(|_| random.usize(..100)..random.usize(100..=256)));
            let mut data = Vec::new();
            append(&mut data, &pages, &ranges);
            assert_eq!(data.len(), size(&ranges));

            let expected = ranges
                .into_iter()
                .map(|range| (record.offset + range.start as u64, &pages[range]));
            assert!(expected.eq(decode(&record, &data).unwrap()), "seed {seed}");
            assert!(decode(&record, &data[..data.len() - 1]).is_err(), "seed {seed}");

            data[random.usize(..8)] = random.u8(..);
            let mut damaged = decode(&record, &data).into_iter().flatten();
            assert!(damaged.all(|(offset, _)| offset >= record.offset), "seed {seed}");
        }
    }
}
