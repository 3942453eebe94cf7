//! Lists the paths that Jujutsu tracks in a workspace, without running it. `jj` would take a snapshot, and so change the repository.
//!
//! Each workspace has its own list, `.jj/working_copy/tree_state`, whatever stores the history. git's index is no substitute: a
//! workspace need not have one, and it can lack the files of the working-copy commit. The list is a protocol buffer, of which these
//! fields matter:
//!
//! | message | field |
//! |---|---|
//! | the file | 2: an entry for each file that is checked out; 3: the sparse patterns; 5: the tree's ids |
//! | an entry | 1: the path; 2: its state |
//! | a state | 3: the file's type |

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::repository::open;
use super::{GitError, at, malformed};

pub const NAME: &str = "Jujutsu";
pub const MARKER: &str = ".jj";

const SUBMODULE: u64 = 4;

/// Returns whether `directory` is the top of a workspace, or might be.
pub fn is_top(directory: &Path) -> bool {
    let marker = directory.join(MARKER);
    let may_have = |name| marker.join(name).try_exists().unwrap_or(true);
    marker.is_dir() && (may_have("working_copy") || may_have("repo"))
}

pub fn list_path(top: &Path) -> PathBuf {
    top.join(MARKER).join("working_copy/tree_state")
}

/// Calls `visit` with each path, relative to `top`, and with whether it is a submodule.
pub fn list(top: &Path, mut visit: impl FnMut(&[u8], bool)) -> Result<(), GitError> {
    let state = list_path(top);
    let kind = state.with_file_name("type");
    let failed = |path, error| GitError {
        tool: NAME,
        ..at(path)(error)
    };

    // Old workspaces name no type.
    let name = read(&kind).map_err(|error| failed(&kind, error))?;
    if name.is_some_and(|name| name.trim_ascii() != b"local") {
        return Err(failed(
            &kind,
            malformed("afield does not know this type of working copy"),
        ));
    }

    let bytes = read(&state).and_then(|bytes| bytes.ok_or(io::Error::from_raw_os_error(libc::ENOENT)));
    bytes
        .and_then(|bytes| scan(&bytes, &mut visit).ok_or_else(|| malformed("it is damaged")))
        .map_err(|error| failed(&state, error))
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    open(path)?
        .map(|mut file| file.read_to_end(&mut bytes).map(|_| bytes))
        .transpose()
}

fn scan(mut bytes: &[u8], visit: &mut dyn FnMut(&[u8], bool)) -> Option<()> {
    // There is no checksum, but these fields follow the entries, so a truncated file lacks them.
    let mut is_whole = false;
    while !bytes.is_empty() {
        match take_field(&mut bytes)? {
            (2, Value::Bytes(entry)) => {
                let (path, is_submodule) = read_entry(entry)?;
                visit(path, is_submodule);
            }
            (2, _) => return None,
            (3 | 5, _) => is_whole = true,
            _ => {}
        }
    }
    is_whole.then_some(())
}

fn read_entry(mut bytes: &[u8]) -> Option<(&[u8], bool)> {
    let (mut path, mut is_submodule) = (None, false);
    while !bytes.is_empty() {
        match take_field(&mut bytes)? {
            (1, Value::Bytes(name)) => path = Some(name),
            (2, Value::Bytes(mut state)) => {
                while !state.is_empty() {
                    is_submodule |= matches!(take_field(&mut state)?, (3, Value::Number(SUBMODULE)));
                }
            }
            _ => {}
        }
    }
    Some((path?, is_submodule))
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// Returns the next field's number and value.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let key = take_number(bytes).filter(|key| key >> 3 != 0)?;
    let value = match key & 7 {
        0 => Value::Number(take_number(bytes)?),
        1 => bytes.split_off(..8).map(|_| Value::Fixed)?,
        2 => {
            let length = usize::try_from(take_number(bytes)?).ok()?;
            Value::Bytes(bytes.split_off(..length)?)
        }
        5 => bytes.split_off(..4).map(|_| Value::Fixed)?,
        _ => return None,
    };
    Some((key >> 3, value))
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by jj 0.40.0.
    const SAMPLE: &[u8] = include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/samples/jj-0.40.tree_state"));

    fn decode(bytes: &[u8]) -> Option<Vec<(String, bool)>> {
        let mut entries = Vec::new();
        scan(bytes, &mut |path, is_submodule| {
            entries.push((String::from_utf8_lossy(path).into_owned(), is_submodule));
        })?;
        Some(entries)
    }

    #[test]
    fn the_list_of_jj_itself_is_read() {
        let long = format!("long/{}", "é".repeat(80));
        let paths = [
            "build/x/link.ld",
            "keep/.gitkeep",
            "link",
            &long,
            "src/main.c",
            "vendor/library",
        ];
        let expected = paths.map(|path| (path.to_owned(), path == "vendor/library"));
        assert_eq!(decode(SAMPLE).unwrap(), expected);
    }

    #[test]
    fn a_truncated_or_zeroed_file_omits_no_entry() {
        for length in 0..SAMPLE.len() {
            let mut bytes = SAMPLE[..length].to_vec();
            assert!(
                decode(&bytes).is_none_or(|entries| entries.len() == 6),
                "{length}"
            );
            bytes.resize(SAMPLE.len(), 0);
            assert!(
                decode(&bytes).is_none_or(|entries| entries.len() == 6),
                "{length}"
            );
        }
    }

    #[test]
    fn fields_of_later_versions_change_nothing() {
        let later = b"\x48\x80\x01\x51abcdefgh\x5a\x02ab\x65abcd";
        afield_fuzz::run(&[SAMPLE.to_vec()], |_, bytes| {
            assert_eq!(decode(&[later, bytes].concat()), decode(bytes));
        });
    }
}
