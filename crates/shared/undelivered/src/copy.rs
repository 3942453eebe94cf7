//! Makes a copy of a file, and adds its undelivered writes to the copy.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use afield_link::identity::merged_inode;
use afield_link::undelivered::Target;

use crate::format::Position;
use crate::store::{Piece, Saved};

/// Why a copy may differ from the file that the job would have left.
#[derive(Debug)]
pub enum Caveat {
    NoOriginal(io::Error),
    /// The first write goes this many bytes beyond the end of the original.
    Gap(u64),
    Appended,
    Changed,
    /// The first write replaces other data.
    Overwritten,
}

impl fmt::Display for Caveat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoOriginal(error) => write!(
                formatter,
                "it has only the saved writes, because the original is unreadable: {}",
                error
                    .get_ref()
                    .map_or(error.kind().to_string(), ToString::to_string)
            ),
            Self::Gap(bytes) => write!(
                formatter,
                "the original lacks {bytes} bytes before the saved writes, which read as zeros"
            ),
            Self::Changed => write!(
                formatter,
                "the original has changed since these writes, so the copy may mix two runs"
            ),
            Self::Overwritten => write!(
                formatter,
                "the saved writes replace data of the original; if that file has been rotated or replaced, the copy mixes two files"
            ),
            Self::Appended => write!(
                formatter,
                "the original does not end as expected, so the saved writes follow it, and may repeat some of it"
            ),
        }
    }
}

/// Returns whether writing `data` at `offset` would destroy nothing. A power failure can leave zeros in place of data.
fn agrees(copy: &File, size: u64, offset: u64, data: &[u8]) -> io::Result<bool> {
    let mut present = vec![0; size.saturating_sub(offset).min(data.len() as u64) as usize];
    copy.read_exact_at(&mut present, offset)?;
    Ok(present.iter().zip(data).all(|(old, new)| old == new || *old == 0))
}

fn empties(piece: &Piece) -> bool {
    piece.position == Position::Truncate(0)
}

/// Opens home's version of a file, whether or not its rename has arrived.
fn open_original(saved: &Saved, open: impl Fn(&Path) -> io::Result<File>) -> io::Result<File> {
    let new = open(saved.path().unwrap_or(Path::new("")));
    let Some((renamed, Ok(old))) = saved.renamed().zip(saved.former_path().map(&open)) else {
        return new;
    };
    let Ok(new) = new else {
        return Ok(old);
    };

    // Only its directory has been renamed, or its first name removed.
    if renamed.inode_number == 0 {
        return Ok(old);
    }

    // The rename may have been about to replace a file, or the job may have used the old name again.
    for file in [old, new] {
        let status = file.metadata()?;
        if [status.ino(), merged_inode(status.dev(), status.ino())].contains(&renamed.inode_number) {
            return Ok(file);
        }
    }
    Err(io::Error::other("other files have both of its names"))
}

/// Fills the empty file `copy`, which must be open for reading and writing. `open` gets the original's path as the node has given it.
pub fn complete(
    saved: &Saved,
    mut copy: &File,
    open: impl Fn(&Path) -> io::Result<File>,
) -> io::Result<Option<Caveat>> {
    // A last truncation that has waited for home may never have returned, and would only hide data.
    let counts = |(sequence, piece): &(&u64, &Piece)| {
        piece.bytes > 0 || Some(**sequence) == saved.description.resized_at
    };
    let mut pieces = Vec::from_iter(&saved.pieces);
    let is_new = saved.description.naming.is_some() && pieces.first().is_some_and(|(_, it)| empties(it));
    pieces.truncate(pieces.iter().rposition(counts).map_or(0, |last| last + 1));
    let emptied = pieces.iter().rposition(|(_, piece)| empties(piece));

    let (mut caveat, mut has_changed) = (None, false);
    if !matches!(saved.description.target, Target::Stream(_)) && !is_new && emptied.is_none() {
        match open_original(saved, open) {
            Ok(original) => {
                // Files of `/proc` have the size 0, and some have no end.
                let size = original.metadata()?.len();
                io::copy(&mut io::Read::take(&original, size), &mut copy)?;

                let status = original.metadata()?;
                let changed_ms =
                    i128::from(status.ctime()) * 1000 + i128::from(status.ctime_nsec()) / 1_000_000;
                has_changed = saved
                    .description
                    .cutoff_ms
                    .is_some_and(|cutoff| changed_ms > cutoff.into());
            }
            Err(error) => caveat = Some(Caveat::NoOriginal(error)),
        }
    }

    let mut overwrites = false;
    let (mut appends, mut end, mut data) = (caveat.is_some(), None, Vec::new());
    for (_, piece) in pieces.into_iter().skip(emptied.unwrap_or(0)) {
        data.resize(piece.bytes as usize, 0);
        File::open(&piece.source)?.read_exact_at(&mut data, piece.start)?;
        let size = copy.metadata()?.len();

        let offset = match piece.position {
            Position::Truncate(size) => {
                copy.set_len(size)?;
                size
            }
            Position::Ranges(offset) => {
                let ranges = afield_link::write_ranges::decode_at(offset, &data);
                for (offset, bytes) in ranges.map_err(io::Error::other)? {
                    copy.write_all_at(bytes, offset)?;
                }
                continue;
            }
            Position::At(offset) => {
                overwrites |= end.is_none() && !agrees(copy, size, offset, &data)?;
                offset
            }
            Position::Next(_) if appends => size,
            Position::Next(expected) => {
                let offset = expected.or(end).unwrap_or(0);
                appends = !agrees(copy, size, offset, &data)?;
                if appends {
                    caveat = Some(Caveat::Appended);
                }
                if appends { size } else { offset }
            }
        };
        if offset > size && end.is_none() && !data.is_empty() {
            caveat.get_or_insert(Caveat::Gap(offset - size));
        }

        copy.write_all_at(&data, offset)?;
        end = offset.checked_add(piece.bytes);
    }
    copy.sync_all().map(|()| {
        caveat
            .or(has_changed.then_some(Caveat::Changed))
            .or(overwrites.then_some(Caveat::Overwritten))
    })
}
