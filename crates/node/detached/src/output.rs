//! A job's output on the node's disk. Each write is the number of its descriptor, its length in four bytes, and its data.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use afield_snapshot::calls::Output;

use crate::log::reserve;

/// Maximum size of one write.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// The space that is kept for the output, so that a job can say that the disk is full.
const RESERVE_BYTES: u64 = 1 << 20;

/// Maximum size of one reply.
const READ_BYTES_MAX: u64 = 1 << 20;

pub struct Writer {
    file: File,
    /// The bytes that the disk has not taken yet.
    backlog: Vec<u8>,
    since_reserve: u64,
}

impl Writer {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        reserve(&file, RESERVE_BYTES);
        Ok(Self {
            file,
            backlog: Vec::new(),
            since_reserve: 0,
        })
    }

    pub fn add(&mut self, is_error: bool, data: &[u8]) {
        self.backlog.push(1 + u8::from(is_error));
        self.backlog.extend((data.len() as u32).to_le_bytes());
        self.backlog.extend(data);
    }

    /// Writes the backlog. After an error, a later call continues.
    pub fn flush(&mut self) -> io::Result<()> {
        while !self.backlog.is_empty() {
            let count = self.file.write(&self.backlog)?;
            self.backlog.drain(..count);
            self.since_reserve += count as u64;
        }

        if self.since_reserve > RESERVE_BYTES / 2 {
            self.since_reserve = 0;
            reserve(&self.file, RESERVE_BYTES);
        }
        Ok(())
    }

    /// Frees the reserve.
    pub fn finish(self) -> io::Result<()> {
        self.file.set_len(self.file.metadata()?.len())
    }
}

/// Returns the complete writes after `offset`, as far as they fit in a reply.
pub fn read(path: &Path, offset: u64) -> io::Result<Output> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        file => {
            let mut file = file?;
            file.seek(SeekFrom::Start(offset))?;
            file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
        }
    }

    let (mut writes, mut rest) = (Vec::new(), &bytes[..]);
    while let [descriptor @ (1 | 2), a, b, c, d, after @ ..] = rest
        && let Some((data, after)) = after.split_at_checked(u32::from_le_bytes([*a, *b, *c, *d]) as usize)
    {
        writes.push((*descriptor == 2, data.to_vec().into()));
        rest = after;
    }
    Ok(Output {
        writes,
        offset: offset + (bytes.len() - rest.len()) as u64,
        is_last: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_file_gives_its_complete_writes() {
        let (directory, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
        let path = directory.path().join("output");
        let mut writer = Writer::open(&path).unwrap();
        let writes =
            Vec::from_iter((0..50).map(|_| (random.bool(), vec![random.u8(..3); random.usize(1..9)])));
        writes
            .iter()
            .for_each(|(is_error, data)| writer.add(*is_error, data));
        writer.flush().unwrap();

        let mut count = writes.len();
        for length in (0..=writer.file.metadata().unwrap().len()).rev() {
            writer.file.set_len(length).unwrap();
            let output = read(&path, 0).unwrap();
            let found = Vec::from_iter(
                output
                    .writes
                    .into_iter()
                    .map(|(is_error, data)| (is_error, data.into_vec())),
            );
            assert_eq!(found, writes[..found.len()]);
            assert!(count - found.len() <= 1 && output.offset <= length);
            count = found.len();
        }
        assert_eq!(count, 0);
    }
}
