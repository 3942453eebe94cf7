//! Finds exported symbols in the ELF objects that a guest has loaded. This reads guest memory, which is not trusted.

use afield_guests::sys::memory;
use afield_linux::Pid;
use afield_linux::proc::Maps;
use zerocopy::FromBytes;
use zerocopy::IntoBytes;

const DT_STRTAB: u64 = 5;
const DT_SYMTAB: u64 = 6;
const DT_GNU_HASH: u64 = 0x6fff_fef5;

/// The most program headers, dynamic entries or colliding symbols that are examined.
const ENTRIES_MAX: u64 = 64;

/// Reads element `index` of an array in the memory of thread `tid`.
pub(super) fn element<T: FromBytes + IntoBytes>(tid: Pid, array: u64, index: u64) -> Option<T> {
    let mut value = T::new_zeroed();
    let address = array.checked_add(index.checked_mul(size_of::<T>() as u64)?)?;
    memory::read(tid, address, value.as_mut_bytes()).ok()?;
    Some(value)
}

/// Returns the addresses of the symbol `name` in the object that is mapped at or just below `near`.
pub(super) fn range_of(tid: Pid, name: &[u8], near: u64) -> Option<std::ops::Range<u64>> {
    let maps = Maps::of(tid).ok()?;
    let starts = maps
        .iter()
        .filter(|entry| entry.inode != 0 && entry.offset == 0)
        .map(|entry| entry.range.start);
    let start = starts.filter(|start| *start <= near).max()?;
    let [magic, _, _, _, headers_offset, _, _, header_count] = element::<[u64; 8]>(tid, start, 0)?;
    if !magic.to_ne_bytes().starts_with(b"\x7fELF\x02") {
        return None;
    }

    let headers = start.checked_add(headers_offset)?;
    let segment = |kind: u32| {
        let mut all = (0..ENTRIES_MAX.min(header_count & 0xffff))
            .map_while(|index| element::<[u64; 7]>(tid, headers, index));
        all.find_map(|[own, _, address, ..]| (own as u32 == kind).then_some(address))
    };
    let bias = start.checked_sub(segment(libc::PT_LOAD)?)?;
    let dynamic = bias.checked_add(segment(libc::PT_DYNAMIC)?)?;
    let table = |tag: u64| {
        let all = (0..ENTRIES_MAX).map_while(|index| element::<[u64; 2]>(tid, dynamic, index));
        let [_, address] = all
            .take_while(|entry| entry[0] != 0)
            .find(|entry| entry[0] == tag)?;
        // glibc relocates these entries, and musl does not.
        address.checked_add(if address < bias { bias } else { 0 })
    };
    let (hashes, symbols, strings) = (table(DT_GNU_HASH)?, table(DT_SYMTAB)?, table(DT_STRTAB)?);

    // The buckets follow a header and a Bloom filter. Each names the first of its consecutive symbols.
    let hash = name.iter().fold(5381_u32, |hash, byte| {
        hash.wrapping_mul(33).wrapping_add(u32::from(*byte))
    });
    let [buckets, _, filter_words, _] = element::<[u32; 4]>(tid, hashes, 0)?;
    let bucket = 4 + 2 * u64::from(filter_words) + u64::from(hash.checked_rem(buckets)?);
    let first = u64::from(element::<u32>(tid, hashes, bucket)?);

    (first..first + ENTRIES_MAX).find_map(|index| {
        let [name_offset, value, size] = element::<[u64; 3]>(tid, symbols, index)?;
        let own = memory::read_string(
            tid,
            strings.checked_add(name_offset & 0xffff_ffff)?,
            name.len() + 1,
        )
        .ok()?;
        let start = bias
            .checked_add(value)
            .filter(|_| own.strip_suffix(b"\0").unwrap_or(&own) == name)?;
        Some(start..start.checked_add(size)?)
    })
}
