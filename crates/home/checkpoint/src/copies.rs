//! Stores the contents of files in a checkpoint, without their holes.

use std::fs::File;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::error::{Context, Error};
use crate::state::{SavedFile, shown};
use crate::{Reader, Writer};

/// The first stream whose records end with their offset in the file. Format 1 used lower streams, whose
/// records follow each other without gaps.
const SPARSE_STREAMS: u64 = 1 << 48;

const RECORD_BYTES: u64 = 256 << 10;
const BLOCK_BYTES: usize = 4096;

/// Appends the first `size` bytes of `file` to the checkpoint, and returns their stream.
pub(crate) fn store(writer: &mut Writer, file: &File, size: u64, name: &str) -> Result<u64, Error> {
    let stream = SPARSE_STREAMS + writer.position();
    let (mut offset, mut record) = (0, Vec::new());

    // Even an empty file gets a record, so that the next file has another stream.
    loop {
        offset = match seek(file, SeekFrom::Data(offset)) {
            Ok(data) => data.min(size),
            Err(Errno::NXIO) => size,
            // The file system does not report holes.
            Err(_) => offset,
        };
        let length = RECORD_BYTES.min(size - offset);
        record.resize(length as usize, 0);
        let count = file.read_at(&mut record, offset).context(name)?;
        record.truncate(count);
        record.extend(offset.to_le_bytes());
        writer.append(stream, &record)?;

        offset += count as u64;
        if count == 0 || offset == size {
            return Ok(stream);
        }
    }
}

/// Replaces the contents of `file` with the stored copy of `saved`.
pub(crate) fn extract(reader: &Reader, saved: &SavedFile, file: &File) -> Result<(), Error> {
    let (stream, name) = (saved.copy.ok_or(Error::Inconsistent)?, shown(&saved.path));
    file.set_len(0)
        .and_then(|()| file.set_len(saved.size))
        .context(&name)?;

    let mut offset = 0;
    reader.read(stream, .., |record| {
        let mut data = &record[..];
        if stream >= SPARSE_STREAMS {
            let (rest, start) = data.split_last_chunk().ok_or(Error::Inconsistent)?;
            (data, offset) = (rest, u64::from_le_bytes(*start));
        }
        if offset.saturating_add(data.len() as u64) > saved.size {
            return Err(Error::Inconsistent);
        }

        for block in data.chunks(BLOCK_BYTES) {
            if block != [0; BLOCK_BYTES] {
                file.write_all_at(block, offset).context(&name)?;
            }
            offset += block.len() as u64;
        }
        Ok(())
    })
}
