//! Keeps the writes that have succeeded for a guest, but have not reached their files at home.
//!
//! A session holds each write in its [`ledger`] until home sends a receipt. If none comes, or it reports a loss, the writes go
//! to a file ([`mod@format`]) in the node's [`directory`]. Home fetches that into its [`store`], from which the user can make a
//! [`copy`] of each file that includes them. [`stale_reads`] lists the changes that an outage has held up in the other direction,
//! and [`snapshots`] finds those that no node has reported.
//!
//! This crate never writes to a path that a node has named.
//!
//! If the job has a writable node directory, home syncs the file and its directories, in the background, before it
//! sends the receipt.

pub mod copy;
pub mod directory;
pub mod format;
pub mod ledger;
pub mod snapshots;
pub mod stale_reads;
pub mod store;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::SystemTime;

/// Returns the time since the epoch.
pub fn now_ms() -> u64 {
    epoch_ms(SystemTime::now())
}

fn epoch_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

/// Fails unless a name from a peer is one that afield would choose.
fn checked(name: &str) -> io::Result<&str> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    match is_plain && (1..=64).contains(&name.len()) {
        true => Ok(name),
        false => Err(ErrorKind::InvalidFilename.into()),
    }
}

/// Turns the error for a missing file into `None`.
fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    existing(fs::remove_file(path)).map(drop)
}

/// Returns the sorted names in `directory` that end with `suffix`, without it.
fn names(directory: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in existing(fs::read_dir(directory))?.into_iter().flatten() {
        let name = entry?.file_name();
        names.extend(
            name.to_str()
                .and_then(|name| name.strip_suffix(suffix))
                .map(str::to_owned),
        );
    }
    names.sort();
    Ok(names)
}

fn used_bytes(directory: &Path) -> io::Result<u64> {
    let size = |name: String| {
        io::Result::Ok(existing(directory.join(name).metadata())?.map_or(0, |file| file.len()))
    };
    names(directory, "")?.into_iter().map(size).sum()
}

fn make_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
