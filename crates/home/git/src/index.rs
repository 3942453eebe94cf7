//! Lists the paths in git's index, as gitformat-index(5) describes it: versions 2 to 4, split and sparse.
//!
//! The entries are streamed, and nothing is allocated for them. Like git, this does not verify the checksum, but it fails
//! unless the entries and extensions fill the file exactly.

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;

use super::repository::{Repository, open};
use super::{GitError, at, malformed};

/// The length of an entry's times, identity, mode, owner and size.
const STATUS_BYTES: usize = 40;
const MODE_OFFSET: usize = 24;
const HASH_BYTES_MAX: usize = 32;

/// The flag of an entry that has two more bytes of flags.
const EXTENDED: u16 = 0x4000;
/// The flags with the length of the path. All are set for a longer one.
const LENGTH_MASK: u16 = 0xfff;

/// The mode of a submodule's entry.
pub const SUBMODULE: u32 = 0o160_000;

/// Calls `visit` with the path and mode of each entry. The path of a directory that a sparse index omits ends in a slash.
pub fn list(repository: &Repository, mut visit: impl FnMut(&[u8], u32)) -> Result<(), GitError> {
    let path = &repository.index;
    let Some(file) = open(path).map_err(at(path))? else {
        return Ok(());
    };

    // An entry without a path updates one of the shared index.
    let hash_bytes = repository.hash_bytes()?;
    let split = scan(buffered(file), hash_bytes, &mut |_, name, mode| {
        if !name.is_empty() {
            visit(name, mode);
        }
    });
    let Some(split) = split.map_err(at(path))? else {
        return Ok(());
    };

    let path = repository.directory.join(split.shared_name);
    let file = open(&path).and_then(|file| file.ok_or(io::Error::from_raw_os_error(libc::ENOENT)));
    let mut deleted = split.deleted.iter().peekable();
    let mut visit_remaining = |position, name: &[u8], mode| {
        while deleted.next_if(|range| range.end <= position).is_some() {}
        if !deleted.peek().is_some_and(|range| range.contains(&position)) {
            visit(name, mode);
        }
    };
    file.and_then(|file| scan(buffered(file), hash_bytes, &mut visit_remaining))
        .map(drop)
        .map_err(at(&path))
}

fn buffered(file: impl Read) -> impl BufRead {
    BufReader::with_capacity(64 << 10, file)
}

/// The reference of a split index to the shared one.
#[derive(Debug, PartialEq, Eq)]
struct Split {
    shared_name: String,
    /// The positions of the shared entries that no longer apply, in order.
    deleted: Vec<Range<u64>>,
}

/// Calls `visit` with the position, path and mode of each entry of one file.
fn scan(
    mut input: impl BufRead,
    hash_bytes: usize,
    visit: &mut dyn FnMut(u64, &[u8], u32),
) -> io::Result<Option<Split>> {
    let (signature, version) = (take(&mut input)?, u32::from_be_bytes(take(&mut input)?));
    if signature != *b"DIRC" || !(2..=4).contains(&version) {
        return Err(malformed("it is no index of version 2, 3 or 4"));
    }

    let mut name = Vec::new();
    for position in 0..u32::from_be_bytes(take(&mut input)?) {
        let mode = read_entry(&mut input, version, hash_bytes, &mut name)?;
        visit(position.into(), &name, mode);
    }

    let mut rest = Vec::new();
    input.read_to_end(&mut rest)?;
    rest.truncate(rest.len().checked_sub(hash_bytes).ok_or_else(damaged)?);
    read_extensions(&rest, hash_bytes)
}

/// Replaces the previous entry's `name` by the next one's, and returns its mode.
fn read_entry(
    input: &mut impl BufRead,
    version: u32,
    hash_bytes: usize,
    name: &mut Vec<u8>,
) -> io::Result<u32> {
    let mut head = [0; STATUS_BYTES + HASH_BYTES_MAX + 2];
    let head = &mut head[..STATUS_BYTES + hash_bytes + 2];
    fill(input, head)?;
    let mode = u32::from_be_bytes(take(&mut &head[MODE_OFFSET..])?);
    let flags = u16::from_be_bytes(take(&mut &head[STATUS_BYTES + hash_bytes..])?);

    let mut head_bytes = head.len();
    if flags & EXTENDED != 0 {
        head_bytes += take::<2>(input)?.len();
    }

    // Version 4 stores only what differs from the previous path.
    let kept = match version {
        4 => name.len().checked_sub(read_number(input)?).ok_or_else(damaged)?,
        _ => 0,
    };
    name.truncate(kept);
    input.read_until(0, name)?;
    if name.pop() != Some(0) || name.len().min(LENGTH_MASK.into()) != usize::from(flags & LENGTH_MASK) {
        return Err(damaged());
    }

    if version < 4 {
        fill(input, &mut [0; 7][(head_bytes + name.len()) % 8..])?;
    }
    Ok(mode)
}

/// Reads a number in the encoding of a pack's offsets.
fn read_number(input: &mut impl Read) -> io::Result<usize> {
    let mut number = 0_usize;
    loop {
        let [byte] = take(input)?;
        number |= usize::from(byte & 0x7f);
        if byte < 0x80 {
            return Ok(number);
        }
        let shifted = number.checked_add(1).and_then(|next| next.checked_mul(0x80));
        number = shifted.ok_or_else(damaged)?;
    }
}

fn read_extensions(mut rest: &[u8], hash_bytes: usize) -> io::Result<Option<Split>> {
    let mut split = None;
    while !rest.is_empty() {
        let (signature, length) = (take::<4>(&mut rest)?, u32::from_be_bytes(take(&mut rest)?));
        let mut body = rest.split_off(..length as usize).ok_or_else(damaged)?;

        match &signature {
            b"link" => {
                let hash = body.split_off(..hash_bytes).ok_or_else(damaged)?;
                let shared = Split {
                    shared_name: format!("sharedindex.{}", afield_text::hexadecimal(hash)),
                    deleted: read_bitmap(body)?,
                };
                split = hash.iter().any(|byte| *byte != 0).then_some(shared);
            }
            // A capital letter marks the extensions that readers may ignore.
            b"sdir" | [b'A'..=b'Z', ..] => {}
            _ => return Err(malformed("it has an extension that afield does not know")),
        }
    }
    Ok(split)
}

/// Returns the set bits of an EWAH bitmap, if `bytes` starts with one.
fn read_bitmap(mut bytes: &[u8]) -> io::Result<Vec<Range<u64>>> {
    let (mut ranges, mut position) = (Vec::new(), 0_u64);
    if bytes.is_empty() {
        return Ok(ranges);
    }

    let (_bit_count, word_count) = (take::<4>(&mut bytes)?, u32::from_be_bytes(take(&mut bytes)?));
    let mut words = bytes.get(..word_count as usize * 8).ok_or_else(damaged)?;
    while !words.is_empty() {
        // A marker describes a run of words with equal bits, and counts the literal words that follow.
        let marker = u64::from_be_bytes(take(&mut words)?);
        let end = position + (marker >> 1 & 0xffff_ffff) * 64;
        if end > 1 << 33 {
            return Err(damaged());
        }
        ranges.extend((marker & 1 == 1).then_some(position..end));
        position = end;

        for _ in 0..marker >> 33 {
            let word = u64::from_be_bytes(take(&mut words)?);
            let set = (0..64).filter(|bit| word >> bit & 1 == 1);
            ranges.extend(set.map(|bit| position + bit..position + bit + 1));
            position += 64;
        }
    }
    Ok(ranges)
}

fn take<const BYTES: usize>(input: &mut impl Read) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    fill(input, &mut bytes).map(|()| bytes)
}

fn fill(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(),
        _ => error,
    })
}

fn damaged() -> io::Error {
    malformed("it is damaged")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes an index as git does. The end-to-end tests read those of git itself.
    fn encode(version: u32, hash_bytes: usize, names: &[Vec<u8>], extensions: &[u8]) -> Vec<u8> {
        let mut bytes = [
            *b"DIRC",
            version.to_be_bytes(),
            (names.len() as u32).to_be_bytes(),
        ]
        .concat();
        let mut previous: &[u8] = &[];
        for (position, name) in names.iter().enumerate() {
            let (start, is_extended) = (bytes.len(), version > 2 && position % 2 == 1);
            let flags = name.len().min(0xfff) as u16 | if is_extended { EXTENDED } else { 0 };
            bytes.resize(start + STATUS_BYTES + hash_bytes, 1);
            bytes.extend(flags.to_be_bytes());
            bytes.extend(&[0x40, 0][..2 * usize::from(is_extended)]);

            if version == 4 {
                let common = previous.iter().zip(name).take_while(|(a, b)| a == b).count();
                let removed = previous.len() - common;
                bytes.extend((removed >= 0x80).then(|| 0x80 | (removed / 0x80 - 1) as u8));
                bytes.push((removed % 0x80) as u8);
                bytes.extend(name[common..].iter().chain(&[0]));
            } else {
                bytes.extend(name);
                bytes.resize(start + (bytes.len() - start + 8) / 8 * 8, 0);
            }
            previous = name;
        }
        [&bytes[..], extensions, &[7; 32][..hash_bytes]].concat()
    }

    fn decode(bytes: &[u8], hash_bytes: usize) -> io::Result<(Vec<Vec<u8>>, Option<Split>)> {
        let mut names = Vec::new();
        let split = scan(bytes, hash_bytes, &mut |_, name, _| names.push(name.to_vec()))?;
        Ok((names, split))
    }

    /// Deletes the entries 0 to 63, 64 and 66.
    fn link() -> Vec<u8> {
        let words = [1 << 33 | 1 << 1 | 1, 0b101].map(u64::to_be_bytes).concat();
        let body = [&[0xab; 20][..], &[0, 0, 0, 67, 0, 0, 0, 2], &words, &[0; 4]].concat();
        [&b"link"[..], &(body.len() as u32).to_be_bytes(), &body].concat()
    }

    #[test]
    fn paths_of_any_length_are_read_back() {
        for seed in 0..200 {
            let mut random = afield_fuzz::Random::new(seed);
            let (version, hash_bytes) = (*random.pick(&[2, 3, 4]), *random.pick(&[20, 32]));
            let mut name = |_| {
                let length = *random.pick(&[0, 120, 4090]) + random.below(16);
                (0..length).map(|_| *random.pick(b"aaaab/")).collect()
            };
            let names: Vec<Vec<u8>> = (0..6).map(&mut name).collect();

            let bytes = encode(version, hash_bytes, &names, b"TREE\0\0\0\x01x");
            assert_eq!(decode(&bytes, hash_bytes).unwrap(), (names, None), "seed {seed}");
        }
    }

    #[test]
    fn a_split_index_names_what_it_deletes() {
        let split = Split {
            shared_name: format!("sharedindex.{}", "ab".repeat(20)),
            deleted: vec![0..64, 64..65, 66..67],
        };
        assert_eq!(decode(&encode(2, 20, &[], &link()), 20).unwrap().1, Some(split));
    }

    #[test]
    fn truncated_and_unknown_files_are_errors() {
        let names = [b"build/a".to_vec(), b"build/b".to_vec()];
        for version in 2..=4 {
            let bytes = encode(version, 20, &names, b"");
            assert!((0..bytes.len()).all(|length| decode(&bytes[..length], 20).is_err()));
        }
        assert!(decode(&encode(5, 20, &names, b""), 20).is_err());
        assert!(decode(&encode(2, 32, &names, b""), 20).is_err());
        assert!(decode(&encode(2, 20, &names, b"next\0\0\0\0"), 20).is_err());
    }

    #[test]
    fn an_accepted_file_has_all_the_entries_that_it_announces() {
        let names = [b"build/a".to_vec(), b"build/bb".to_vec(), b"c".to_vec()];
        let samples = [2, 3, 4].map(|version| encode(version, 20, &names, &link()));
        afield_fuzz::run(&samples, |_, bytes| {
            if let Ok((names, _)) = decode(bytes, 20) {
                assert_eq!((names.len() as u32).to_be_bytes(), bytes[8..12]);
            }
        });
    }
}
