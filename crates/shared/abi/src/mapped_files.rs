//! The table of files that programs map with `MAP_SHARED` for writing, and what each needs.
//!
//! In a pattern, `*` stands for any bytes, including slashes, and `?` for one. A pattern that does not start with a slash may match
//! from the start of any component of the path.
//!
//! A file that matches patterns of both kinds is lock memory. The entries for Realm, Firebird, Podman and
//! Fast DDS are untested.

use serde::{Deserialize, Serialize};

/// The purpose of a file's mappings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// Mutexes, semaphores or reader tables, which work only within one page cache.
    Locks,
    /// Data that file locks or lock memory protect, or on which no result depends.
    Data,
    Unknown,
}

const KNOWN: &[(&str, Use)] = &[
    // POSIX semaphores.
    ("/dev/shm/sem.*", Use::Locks),
    // LMDB and libmdbx, with and without a directory of their own.
    ("lock.mdb", Use::Locks),
    ("*-lock", Use::Locks),
    ("mdbx.lck", Use::Locks),
    ("*-lck", Use::Locks),
    ("data.mdb", Use::Data),
    ("mdbx.dat", Use::Data),
    // Berkeley DB's regions.
    ("__db.0??", Use::Locks),
    // TDB, unless `is_tdb_without_mutexes`. CTDB appends the number of its node.
    ("*.tdb", Use::Locks),
    ("*.tdb.?", Use::Locks),
    // Realm, Firebird, Podman and Fast DDS.
    ("*.realm.lock", Use::Locks),
    ("fb_lock_*", Use::Locks),
    ("fb_event_*", Use::Locks),
    ("fb_monitor_*", Use::Locks),
    ("fb_tpc_*", Use::Locks),
    ("/dev/shm/libpod_*lock*", Use::Locks),
    ("/dev/shm/fastrtps_*", Use::Locks),
    ("/dev/shm/fastdds_*", Use::Locks),
    // The index of SQLite's write-ahead log, also in mypy's cache.
    ("*-shm", Use::Data),
    // Statistics of the JVM and Go.
    ("hsperfdata_*", Use::Data),
    ("go/telemetry/*", Use::Data),
    // Caches and hints of Mesa, ccache and dconf.
    ("mesa_shader_cache*/index", Use::Data),
    ("inode-cache*.v*", Use::Data),
    ("dconf/*", Use::Data),
];

/// Returns whether a file with this beginning is a TDB database that uses only record locks, and so is data.
pub fn is_tdb_without_mutexes(header: &[u8; 64]) -> bool {
    // The last four bytes are `feature_flags`.
    header.starts_with(b"TDB file\n") && header.ends_with(&[0; 4])
}

/// The patterns that the user adds to the table.
#[derive(Debug, Clone, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct MappedFiles {
    /// `files.lock_memory`
    pub locks: Vec<String>,
    /// `files.mapped_data`
    pub data: Vec<String>,
}

impl MappedFiles {
    /// Looks up an absolute path, which may end in the suffix that `/proc` gives a removed file. Lock memory takes precedence,
    /// so that declaring a directory to be data cannot damage a database in it.
    pub fn classify(&self, path: &[u8]) -> Use {
        let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
        let is_match = |pattern: &[u8]| match pattern.first() {
            Some(b'/' | b'*') => matches(pattern, path),
            _ => (1..path.len()).any(|start| path[start - 1] == b'/' && matches(pattern, &path[start..])),
        };

        let mut uses = [Use::Locks, Use::Data].into_iter();
        uses.find(|&kind| self.patterns(kind).any(is_match))
            .unwrap_or(Use::Unknown)
    }

    /// Returns false if no file with this last component is lock memory, which saves finding its path.
    pub fn may_hold_locks(&self, name: &[u8]) -> bool {
        // A wildcard of the user's may also stand for directories.
        let is_open_ended = |pattern: &String| pattern.contains(['*', '?']);
        let mut names = self
            .patterns(Use::Locks)
            .filter_map(|pattern| pattern.rsplit(|&byte| byte == b'/').next());
        self.locks.iter().any(is_open_ended) || names.any(|pattern| matches(pattern, name))
    }

    fn patterns(&self, kind: Use) -> impl Iterator<Item = &[u8]> {
        let added = if kind == Use::Locks {
            &self.locks
        } else {
            &self.data
        };
        let known = KNOWN
            .iter()
            .filter(move |row| row.1 == kind)
            .map(|row| row.0.as_bytes());
        known.chain(added.iter().map(String::as_bytes))
    }
}

fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Only the latest `*` ever has to take more bytes.
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        match (pattern, text, retry) {
            ([], [], _) => return true,
            ([b'*', rest @ ..], ..) => (pattern, retry) = (rest, Some((rest, text))),
            ([wanted, rest @ ..], [byte, tail @ ..], _) if wanted == byte || *wanted == b'?' => {
                (pattern, text) = (rest, tail)
            }
            (.., Some((rest, [_, tail @ ..]))) => (pattern, text, retry) = (rest, tail, Some((rest, tail))),
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_known_by_their_paths() {
        let table = MappedFiles {
            locks: vec!["run/counter".into()],
            data: vec!["/data/*".into()],
        };
        for (path, expected) in [
            ("/data/db/lock.mdb", Use::Locks),
            ("/a/clock.mdb", Use::Unknown),
            ("/a/__db.001 (deleted)", Use::Locks),
            ("/dev/shm/sem.a", Use::Locks),
            ("/a/dev/shm/sem.a", Use::Unknown),
            ("/a/run/counter", Use::Locks),
            ("/a/counter", Use::Unknown),
            ("/data/a/b", Use::Data),
            ("/a/b.db-shm", Use::Data),
            ("/tmp/hsperfdata_me/7", Use::Data),
            ("/run/user/1/ccache-tmp/inode-cache-64.v2", Use::Data),
        ] {
            assert_eq!(table.classify(path.as_bytes()), expected, "{path}");
            let name = path.rsplit('/').next().unwrap().trim_end_matches(" (deleted)");
            assert!(
                expected != Use::Locks || table.may_hold_locks(name.as_bytes()),
                "{path}"
            );
        }
    }

    #[test]
    fn all_short_patterns_match_as_defined() {
        fn model(pattern: &[u8], text: &[u8]) -> bool {
            match (pattern, text) {
                ([b'*', rest @ ..], _) => (0..=text.len()).any(|start| model(rest, &text[start..])),
                ([wanted, rest @ ..], [byte, tail @ ..]) => {
                    [*byte, b'?'].contains(wanted) && model(rest, tail)
                }
                _ => pattern.is_empty() && text.is_empty(),
            }
        }
        let words = |letters: &'static [u8]| {
            let base = letters.len();
            let word = move |length, code: usize| {
                Vec::from_iter((0..length).map(|at| letters[code / base.pow(at) % base]))
            };
            (0..6).flat_map(move |length| (0..base.pow(length)).map(move |code| word(length, code)))
        };

        for pattern in words(b"ab*?") {
            for text in words(b"ab") {
                assert_eq!(
                    matches(&pattern, &text),
                    model(&pattern, &text),
                    "{pattern:?} {text:?}"
                );
            }
        }
    }
}
