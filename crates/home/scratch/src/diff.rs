//! Formats the file changes of `--scratch` jobs as unified diffs, for `afield changes`.

use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::FileType;
use rustix::io;
use similar::TextDiff;

use crate::files::{self, Item};
use crate::{At, Change, Error, ScratchStore};

/// Maximum size of a file for which `afield changes` shows a text diff. Larger files are treated as binary,
/// because a diff needs the old and new contents in memory.
const TEXT_BYTES_MAX: u64 = 16 << 20;

/// Time limit for computing a file's minimal diff. After this time, a longer diff is accepted.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Formats a path for display. A path with control characters or invalid UTF-8 is quoted and escaped, so that
/// a job cannot forge output lines through a file name.
pub fn printable(path: &Path) -> String {
    match path.to_str() {
        Some(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => format!("\"{}\"", path.as_os_str().as_bytes().escape_ascii()),
    }
}

/// Returns a file's text for a diff, or `None` if the file is binary. A file with terminal escape sequences
/// counts as binary, since they could conceal parts of the diff.
fn text(file: &Item) -> io::Result<Option<String>> {
    let mut bytes = Vec::new();
    match file.file_type() {
        FileType::RegularFile if file.stat.stx_size > TEXT_BYTES_MAX => return Ok(None),
        FileType::RegularFile => {
            let mut reader = files::reader(&file.fd)?.take(TEXT_BYTES_MAX);
            reader.read_to_end(&mut bytes).map_err(files::errno)?;
        }
        FileType::Symlink => bytes = [b"symbolic link to ", &file.target()?[..], b"\n"].concat(),
        _ => {}
    }
    Ok(String::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(['\0', '\x1b'])))
}

impl ScratchStore {
    /// Describes how a change would alter home's current file: its metadata, followed by a unified diff.
    pub fn diff(&self, change: &Change) -> Result<String, Error> {
        let path = &change.path;
        let home = self.home.find(path).at(path)?;
        let source = change.source.as_ref();
        let upper = source
            .map(|source| self.layer.get(&source.stored))
            .transpose()
            .at(path)?;
        let mut output = String::new();
        match (
            home.as_ref().map(Item::metadata).transpose().at(path)?,
            source.map(|source| &source.metadata),
        ) {
            (Some(old), Some(new)) => {
                if old.mode != new.mode {
                    output += &format!("mode {:06o} -> {:06o}\n", old.mode, new.mode);
                }
                if (old.uid, old.gid) != (new.uid, new.gid) {
                    output += &format!("owner {}:{} -> {}:{}\n", old.uid, old.gid, new.uid, new.gid);
                }
                if old.xattrs != new.xattrs {
                    output += "extended attributes differ\n";
                }
            }
            (None, Some(new)) => output += &format!("mode {:06o}\n", new.mode),
            (_, None) => {}
        }

        if upper
            .as_ref()
            .zip(home.as_ref())
            .is_some_and(|(upper, home)| upper.has_same_data(home))
        {
            return Ok(output + "contents are equal\n");
        }

        let label = |file: &Option<Item>| file.as_ref().map_or("/dev/null".to_owned(), |_| printable(path));
        let absent = || Ok(Some(String::new()));
        let old = home.as_ref().map_or_else(absent, text);
        let new = upper
            .as_ref()
            .map_or_else(absent, |upper| files::as_owner(&upper.fd, || text(upper)));
        output += &match (old, new.at(path)?) {
            (Ok(Some(old)), Some(new)) => {
                let diff = TextDiff::configure()
                    .timeout(DIFF_TIMEOUT)
                    .diff_lines(old.as_str(), new.as_str());
                diff.unified_diff()
                    .header(&label(&home), &label(&upper))
                    .to_string()
            }
            (Ok(_), _) => format!("Binary files {} and {} differ\n", label(&home), label(&upper)),
            (Err(errno), _) => format!("home's file cannot be read: {errno}\n"),
        };
        Ok(output)
    }
}
