//! The syntax `NODE_PATH[:PATH][:ro]`, of `--node-dir` and of a saved node's `dirs`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::resources::NodeDirectory;

use super::{PathBase, Settings};

/// Returns whether `text` is the value that stands for no directory.
pub fn is_none(text: impl AsRef<OsStr>) -> bool {
    text.as_ref().eq_ignore_ascii_case("none")
}

#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error(
        "expected NODE_PATH[:PATH][:ro] with an absolute NODE_PATH, such as /data or /data/images:images:ro"
    )]
    Malformed,
    #[error("a saved PATH must start with `/` or `~/`")]
    Relative,
}

/// Parses a directory, without resolving its path in the job.
pub fn parse(text: &OsStr, base: &PathBase) -> Result<NodeDirectory, SyntaxError> {
    let mut parts: Vec<&[u8]> = text.as_bytes().split(|&byte| byte == b':').collect();
    let access = parts.pop_if(|last| matches!(&*last.to_ascii_lowercase(), b"ro" | b"rw"));
    let (source, target) = match parts[..] {
        [source @ [b'/', ..]] => (source, source),
        [source @ [b'/', ..], target @ [_, ..]] => (source, target),
        _ => return Err(SyntaxError::Malformed),
    };

    Ok(NodeDirectory {
        target: base.expand(OsStr::from_bytes(target).as_ref()).into(),
        source: Some(OsStr::from_bytes(source).into()),
        is_writable: !access.is_some_and(|word| word.eq_ignore_ascii_case(b"ro")),
    })
}

/// Like [`PathBase::target_of`], in this process's directories.
pub fn target_of(given: &Path) -> PathBuf {
    PathBase::of_process().target_of(given)
}

pub fn check_saved(text: &str) -> Result<(), SyntaxError> {
    match parse(text.as_ref(), &PathBase::of_process())?
        .target()
        .is_absolute()
    {
        true => Ok(()),
        false => Err(SyntaxError::Relative),
    }
}

impl Settings {
    /// Returns the saved directories of the node `name`, which may be one of a launcher's, such as `batch.2`.
    pub fn saved_directories(&self, name: &str) -> &[String] {
        let launcher = name
            .rsplit_once('.')
            .filter(|_| !self.nodes.contains_key(name) && self.by_login(name).is_some());
        let name = launcher.map_or(name, |(name, _)| name);
        self.node_directories.get(name).map_or(&[], Vec::as_slice)
    }
}
