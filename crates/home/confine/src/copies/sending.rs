//! Sends files from home's directory to the volume. The node gives them their names once all have arrived.

use std::fs::Metadata;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use afield_link::copies::{CopyReply, CopyRequest, Delivered, Delivery, Piece, Purpose};
use afield_view::Access;
use rustix::fs::readlinkat;

use super::{Cause, CopyError, Destination, Source, at};
use crate::no_follow;

/// The size at which a part is full. It must fit in a frame with the list of all files.
const PART_BYTES_MAX: u64 = 2 << 20;

/// An upper bound for the encoding of a piece, without its data.
const OVERHEAD_BYTES: u64 = 32;

impl Destination<'_> {
    /// Returns the status of a regular file, link or directory at home, if a job could read it but for the volume.
    pub(super) fn sendable(&self, path: &Path) -> Option<Metadata> {
        let status = path.symlink_metadata().ok();
        let is_plain = |status: &Metadata| status.is_file() || status.is_symlink() || status.is_dir();
        status.filter(|status| is_plain(status) && self.guard.access(path) >= Access::Read)
    }
}

/// Describes a file as it is to be in the volume, if that is as it is at home.
pub(super) fn describe(member: &Path, status: &Metadata) -> Delivered {
    Delivered {
        path: member.into(),
        bytes: if status.is_dir() { 0 } else { status.len() },
        mode: status.mode() & (libc::S_IFMT | 0o777),
        modified: (status.mtime(), status.mtime_nsec()),
    }
}

/// Sends `files`, each of which must keep the status that it has here. Returns the last reply.
pub(super) fn send(
    source: Source,
    volume: &Path,
    purpose: Purpose,
    files: &[(Delivered, Metadata)],
) -> Result<CopyReply, CopyError> {
    let post = |pieces, files| {
        let delivery = Delivery {
            target: volume.into(),
            purpose,
            pieces,
            files,
        };
        source(CopyRequest::Write(delivery)).map_err(at(volume))
    };

    let (mut pieces, mut room) = (Vec::new(), PART_BYTES_MAX);
    for (number, (delivered, status)) in (0..).zip(files) {
        let path = &volume.join(&delivered.path);
        if status.is_symlink() {
            let text = no_follow::parent(path).and_then(|(above, name)| Ok(readlinkat(above, name, [])?));
            pieces.push(Piece {
                file: number,
                offset: 0,
                bytes: text.map_err(at(path))?.into_bytes(),
            });
        }
        if status.is_dir() {
            // Its path may have a link that leads anywhere.
            no_follow::directory(path).map_err(at(path))?;
        }
        if !status.is_file() {
            continue;
        }

        let (file, mut offset) = (no_follow::open(path).map_err(at(path))?, 0);
        while offset < status.len() {
            if room == 0 {
                match post(std::mem::take(&mut pieces), Vec::new())? {
                    CopyReply::Written => room = PART_BYTES_MAX,
                    other => return Ok(other),
                }
            }

            let mut bytes = Vec::new();
            let mut part = (&file).take(room.min(status.len() - offset));
            let length = part.read_to_end(&mut bytes).map_err(at(path))? as u64;
            if length == 0 {
                return Err(at(path)(Cause::ChangedAtHome));
            }
            pieces.push(Piece {
                file: number,
                offset,
                bytes,
            });
            (offset, room) = (offset + length, room.saturating_sub(length + OVERHEAD_BYTES));
        }

        let version = |it: &Metadata| (it.ino(), it.len(), it.mtime(), it.mtime_nsec());
        if version(&file.metadata().map_err(at(path))?) != version(status) {
            return Err(at(path)(Cause::ChangedAtHome));
        }
    }
    post(pieces, files.iter().map(|(it, _)| it.clone()).collect())
}
