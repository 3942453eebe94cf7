//! Remembers which of a home's chunks have had to go for lack of space, so that a job can say why they are sent again.
//!
//! The record is a sparse table of at most 1 MiB. A chunk's hash gives it a slot and a mark, which a later chunk may overwrite. It only
//! decides about a message, so it needs no lock, and a failure to write it is harmless.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tracing::debug;

const SLOTS: u64 = 1 << 18;

pub fn path_in(home: &Path) -> PathBuf {
    home.join("afield-evicted")
}

/// Returns the home of the chunk at `piece`, and the offset and contents of its slot.
fn locate(piece: &Path) -> Option<(&Path, u64, [u8; 4])> {
    let digits = u64::from_str_radix(piece.file_name()?.to_str()?.get(..16)?, 16).ok()?;
    let mark = (digits >> 32) as u32 | 1;
    Some((piece.parent()?.parent()?, digits % SLOTS * 4, mark.to_le_bytes()))
}

fn open(home: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    options.mode(0o600).custom_flags(flags).open(path_in(home))
}

/// Records the chunks with these paths, which may be of several homes.
pub fn record(mut pieces: Vec<&Path>) {
    pieces.sort_unstable();
    let slots = Vec::from_iter(pieces.into_iter().filter_map(locate));
    for of_home in slots.chunk_by(|one, next| one.0 == next.0) {
        let written = open(of_home[0].0, OpenOptions::new().write(true).create(true)).and_then(|table| {
            of_home
                .iter()
                .try_for_each(|(_, offset, mark)| table.write_all_at(mark, *offset))
        });
        if let Err(error) = written {
            debug!("{}: {error}", path_in(of_home[0].0).display());
        }
    }
}

/// Counts the recorded chunks among those of `home` with these paths.
pub fn count(home: &Path, pieces: impl Iterator<Item = PathBuf>) -> usize {
    let Ok(table) = open(home, OpenOptions::new().read(true)) else {
        return 0;
    };
    let is_recorded = |piece: &PathBuf| {
        let mut found = [0; 4];
        locate(piece)
            .is_some_and(|(_, offset, mark)| table.read_exact_at(&mut found, offset).is_ok() && found == mark)
    };
    pieces.filter(is_recorded).count()
}
