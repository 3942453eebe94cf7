//! Reads and writes `ld.so.cache`, in which glibc's dynamic linker looks libraries up.
//!
//! The file has a header, a sorted table, strings, and optional sections. One section names the `glibc-hwcaps`
//! subdirectories to which entries refer by index. Before glibc 2.32, a table in an older format came first.

use std::cmp::Reverse;
use std::ffi::{CStr, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use crate::libraries::Library;

pub(crate) const PATH: &str = "/etc/ld.so.cache";

const OLD_MAGIC: &[u8] = b"ld.so-1.7.0";
const MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
const HEADER_BYTES: usize = 48;
const ENTRY_BYTES: usize = 24;
const LITTLE_ENDIAN: usize = 2;
const SECTIONS_MAGIC: usize = 0xeaa4_2174;
const HWCAPS_SECTION: usize = 1;

/// The flags of an entry for a native glibc library.
const NATIVE: usize = afield_linux::arch::LINKER_CACHE_FLAGS as usize;

/// Maximum total size of the library names and paths decoded from `ld.so.cache`. The file's size does not
/// bound this total, because many entries can point to the same string.
const STRING_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    flags: usize,
    name: Vec<u8>,
    path: Vec<u8>,
    /// The kernel version and CPU features that the library needs.
    requirements: [u8; 12],
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkerCache {
    entries: Vec<Entry>,
    hwcaps: Vec<Vec<u8>>,
}

fn word(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?) as usize)
}

fn push_words(bytes: &mut Vec<u8>, words: &[usize]) {
    bytes.extend(words.iter().flat_map(|word| (*word as u32).to_le_bytes()));
}

/// Returns the key for sorting a library name in `ld.so.cache`. The dynamic linker's binary search depends on
/// this order. Runs of digits compare by numeric value, and sort after all other characters.
fn sort_key(name: &[u8]) -> Vec<(bool, i64)> {
    let token = |run: &[u8]| match run {
        [byte] if !byte.is_ascii_digit() => (false, i64::from(*byte as c_char)),
        // glibc computes in an `int`, which long numbers overflow.
        digits => (
            true,
            digits
                .iter()
                .fold(0i32, |sum, digit| {
                    sum.wrapping_mul(10).wrapping_add(i32::from(digit - b'0'))
                })
                .into(),
        ),
    };
    name.chunk_by(|one, next| one.is_ascii_digit() && next.is_ascii_digit())
        .map(token)
        .collect()
}

impl LinkerCache {
    /// Parses the contents of `ld.so.cache`. Returns `None` for a damaged file, which the dynamic linker
    /// ignores too.
    pub fn parse(file: &[u8]) -> Option<Self> {
        let start = match file.starts_with(OLD_MAGIC) {
            true => (16 + 12 * word(file, 12)?).next_multiple_of(8),
            false => 0,
        };
        let table = file.get(start..).filter(|table| table.starts_with(MAGIC))?;
        let mut budget = STRING_BYTES_MAX;
        let mut string = |offset: usize| {
            let text = CStr::from_bytes_until_nul(table.get(offset..)?).ok()?.to_bytes();
            budget = budget.checked_sub(text.len() + 1)?;
            Some(text.to_vec())
        };
        let mut cache = Self::default();
        for index in 0..word(table, 20)? {
            let record = table
                .get(HEADER_BYTES + ENTRY_BYTES * index..)?
                .get(..ENTRY_BYTES)?;
            cache.entries.push(Entry {
                flags: word(record, 0)?,
                name: string(word(record, 4)?)?,
                path: string(word(record, 8)?)?,
                requirements: *record.last_chunk()?,
            });
        }
        let sections = word(table, 32)?;
        if word(file, sections) == Some(SECTIONS_MAGIC)
            && let Some(section) = (file
                .get(sections + 8..)?
                .chunks(16)
                .take(word(file, sections + 4)?))
            .find(|section| word(section, 0) == Some(HWCAPS_SECTION))
        {
            for offset in file
                .get(word(section, 8)?..)?
                .get(..word(section, 12)?)?
                .chunks(4)
            {
                cache.hwcaps.push(string(word(offset, 0)?)?);
            }
        }
        Some(cache)
    }

    /// Returns the paths that `ld.so.cache` lists for the 64-bit library `name`.
    pub fn paths_of(&self, name: &str) -> Vec<PathBuf> {
        let matching = self
            .entries
            .iter()
            .filter(|entry| entry.flags == NATIVE && entry.name == name.as_bytes());
        matching
            .map(|entry| OsStr::from_bytes(&entry.path).into())
            .collect()
    }

    /// Adds a 64-bit library to this copy of `ld.so.cache`, replacing any 64-bit entries with the same name.
    pub fn insert(&mut self, library: &Library) {
        let name = library.name.as_bytes();
        self.entries
            .retain(|entry| entry.flags != NATIVE || entry.name != name);
        let key = Reverse(sort_key(name));
        let index = self
            .entries
            .partition_point(|entry| Reverse(sort_key(&entry.name)) < key);
        let path = library.path.as_os_str().as_bytes().to_vec();
        self.entries.insert(
            index,
            Entry {
                flags: NATIVE,
                name: name.to_vec(),
                path,
                requirements: [0; 12],
            },
        );
    }

    pub fn encode(&self) -> Vec<u8> {
        let (start, mut strings) = (HEADER_BYTES + ENTRY_BYTES * self.entries.len(), Vec::<u8>::new());
        let mut store = |text: &[u8]| {
            let offset = start + strings.len();
            strings.extend_from_slice(text);
            strings.push(0);
            offset
        };
        let mut table = Vec::new();
        for entry in &self.entries {
            push_words(&mut table, &[entry.flags, store(&entry.name), store(&entry.path)]);
            table.extend(entry.requirements);
        }
        let hwcaps: Vec<usize> = self.hwcaps.iter().map(|name| store(name)).collect();
        strings.resize(strings.len().next_multiple_of(4), 0);
        let (mut file, sections) = (MAGIC.to_vec(), start + strings.len());
        push_words(
            &mut file,
            &[
                self.entries.len(),
                strings.len(),
                LITTLE_ENDIAN,
                sections,
                0,
                0,
                0,
            ],
        );
        file.extend(table);
        file.extend(strings);
        push_words(
            &mut file,
            &[
                SECTIONS_MAGIC,
                1,
                HWCAPS_SECTION,
                0,
                sections + 24,
                4 * hwcaps.len(),
            ],
        );
        push_words(&mut file, &hwcaps);
        file
    }
}
