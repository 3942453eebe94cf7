//! Files that consist of `key: value` lines, such as `status`, `fdinfo`, `smaps_rollup` and `meminfo`.

use std::io;
use std::str::FromStr;

use crate::Pid;

/// The contents of such a file. Keys are given without their colon.
#[derive(Debug, Clone, Default)]
pub struct Fields(String);

impl From<&str> for Fields {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl Fields {
    /// Reads `/proc/{entry}`.
    pub fn read(entry: &str) -> io::Result<Self> {
        super::read(entry).map(Self)
    }

    /// Returns all values of a key.
    pub fn values<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a str> {
        // The kernel escapes newlines in the command name in `status`, so the name cannot imitate a key.
        self.0.match_indices(key).filter_map(|(start, key)| {
            let (before, rest) = (&self.0[..start], &self.0[start + key.len()..]);
            let value = rest.lines().next()?.trim_start().strip_prefix(':')?;
            (before.is_empty() || before.ends_with('\n')).then(|| value.trim())
        })
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        self.values(key).next()
    }

    /// Returns the decimal numbers at the start of a value, or none if the key is missing.
    pub fn numbers<T: FromStr>(&self, key: &str) -> Vec<T> {
        let words = self.text(key).unwrap_or_default().split_ascii_whitespace();
        words.map_while(|word| word.parse().ok()).collect()
    }

    /// Returns the first decimal number of a value.
    pub fn number<T: FromStr>(&self, key: &str) -> Option<T> {
        self.text(key)?.split_ascii_whitespace().next()?.parse().ok()
    }

    /// Returns a hexadecimal value, such as a set of signals or capabilities.
    pub fn mask(&self, key: &str) -> Option<u64> {
        u64::from_str_radix(self.text(key)?, 16).ok()
    }

    pub fn octal(&self, key: &str) -> Option<u32> {
        u32::from_str_radix(self.text(key)?, 8).ok()
    }

    /// Adds up values that are given in KiB. Missing keys count as zero.
    pub fn total_bytes(&self, keys: &[&str]) -> u64 {
        keys.iter().filter_map(|key| self.number::<u64>(key)).sum::<u64>() << 10
    }

    /// Returns the real, effective, saved and file-system ids under `Uid` or `Gid`.
    pub fn ids(&self, key: &str) -> Option<[u32; 4]> {
        self.numbers(key).try_into().ok()
    }

    /// Returns the id of a thread, or of a pidfd's target, in its own pid namespace.
    pub fn inner_id(&self) -> Option<Pid> {
        self.numbers("NSpid").pop()
    }
}
