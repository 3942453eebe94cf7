//! The data of a FUSE write with the flag [`RANGES`], which carries only the modified bytes of mapped pages.
//!
//! Each range has its distance from the end of the previous one and its length, in LEB128, and then its bytes. The first
//! counts from the write's offset. A write without any range says that the node has lost stores, and fails.

use std::ops::Range;

use afield_abi::fuse::WriteRequest;
use afield_abi::fuse::write_flag::RANGES;

use crate::wire::WireError;

/// The size of the largest FUSE write. No range ends beyond it.
const SPAN_BYTES_MAX: usize = 1 << 20;

/// The file offset and the bytes of each range, in ascending order.
pub type Ranges<'a> = Vec<(u64, &'a [u8])>;

/// Encodes the `ranges` of `pages`, which must be ascending, disjoint and not empty.
pub fn encode(pages: &[u8], ranges: &[Range<usize>]) -> Vec<u8> {
    let (mut data, mut end) = (Vec::new(), 0);
    for range in ranges {
        for mut number in [range.start - end, range.len()] {
            while number >= 0x80 {
                data.push(number as u8 | 0x80);
                number >>= 7;
            }
            data.push(number as u8);
        }
        data.extend_from_slice(&pages[range.clone()]);
        end = range.end;
    }
    data
}

/// Returns the ranges of a FUSE write. Without the flag, there is one.
///
/// # Errors
/// Like [`decode_at`].
pub fn decode<'a>(record: &WriteRequest, data: &'a [u8]) -> Result<Ranges<'a>, WireError> {
    match record.write_flags & RANGES {
        0 => Ok(vec![(record.offset, data)]),
        _ => decode_at(record.offset, data),
    }
}

/// Decodes the ranges of pages that begin at `offset`.
///
/// # Errors
/// Fails if the data is malformed or has no range.
pub fn decode_at(offset: u64, mut data: &[u8]) -> Result<Ranges<'_>, WireError> {
    let (mut ranges, mut end) = (Vec::new(), 0);
    while ranges.is_empty() || !data.is_empty() {
        ranges.push(take_range(offset, &mut end, &mut data).ok_or(WireError::Malformed("write"))?);
    }
    Ok(ranges)
}

/// Returns the offset and the length of the part of the file that contains all `ranges`.
pub fn span(ranges: &[(u64, &[u8])]) -> (u64, u64) {
    let ends = ranges.first().zip(ranges.last());
    ends.map_or((0, 0), |((start, _), (last, bytes))| {
        (*start, last - start + bytes.len() as u64)
    })
}

fn take_range<'a>(offset: u64, end: &mut usize, data: &mut &'a [u8]) -> Option<(u64, &'a [u8])> {
    let (start, length) = (*end + take_number(data)?, take_number(data)?);
    *end = start + length;
    if length == 0 || *end > SPAN_BYTES_MAX {
        return None;
    }
    Some((
        offset.checked_add(*end as u64)? - length as u64,
        data.split_off(..length)?,
    ))
}

fn take_number(data: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    for shift in [0, 7, 14] {
        let byte = *data.split_off_first()?;
        number |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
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
        assert!(decode(&record, &[]).is_err());
        for seed in 0..1000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut ends = random.choose_multiple(0..=pages.len(), 2 + seed as usize % 10);
            ends.sort_unstable();
            let ranges = Vec::from_iter(ends.as_chunks().0.iter().map(|&[start, end]| start..end));
            let mut data = encode(&pages, &ranges);

            let expected = ranges
                .into_iter()
                .map(|range| (record.offset + range.start as u64, &pages[range]));
            assert!(expected.eq(decode(&record, &data).unwrap()), "seed {seed}");
            assert!(decode(&record, &data[..data.len() - 1]).is_err(), "seed {seed}");

            let place = random.usize(..data.len().min(8));
            data[place] = random.u8(..);
            let mut damaged = decode(&record, &data).into_iter().flatten();
            assert!(damaged.all(|(offset, _)| offset >= record.offset), "seed {seed}");
        }
    }
}
