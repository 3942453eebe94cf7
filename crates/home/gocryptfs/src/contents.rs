//! Random access to the plaintext of an encrypted file.
//!
//! An empty file is stored as an empty file. Any other has a header (the format version and a random file ID)
//! and one AES-GCM block for every 4 KiB of plaintext. A block is authenticated together with its number and
//! the file ID. A full block of zero bytes is a hole.

use std::ops::Range;

use rustix::io::{Errno, Result};

use crate::{Cipher, OVERHEAD_BYTES, random};

const VERSION: [u8; 2] = 2_u16.to_be_bytes();
const HEADER_BYTES: u64 = 18;
const PLAIN_BLOCK_BYTES: u64 = 4096;
const STORED_BLOCK_BYTES: u64 = PLAIN_BLOCK_BYTES + OVERHEAD_BYTES as u64;

/// Maximum plaintext size, chosen so that ciphertext offsets fit in an `off_t`.
const SIZE_MAX: u64 = 1 << 62;

type FileId = [u8; 16];

/// The file that holds the ciphertext.
pub trait Storage {
    /// Reads until `buffer` is full or the file ends, and returns the number of bytes read.
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize>;
    /// Writes all of `data`, or fails.
    fn write(&self, data: &[u8], offset: u64) -> Result<()>;
    /// Returns the current length of the ciphertext.
    fn size(&self) -> Result<u64>;
    /// Shortens the ciphertext, or extends it with zero bytes.
    fn set_size(&self, size: u64) -> Result<()>;
}

/// Returns the length of the plaintext in an encrypted file of `stored` bytes. A truncated last block counts
/// as one byte, so that reading it reports the damage.
pub fn plain_size(stored: u64) -> u64 {
    let blocks = stored.saturating_sub(HEADER_BYTES);
    let last = match blocks % STORED_BLOCK_BYTES {
        0 => 0,
        bytes => bytes.saturating_sub(OVERHEAD_BYTES as u64).max(1),
    };
    blocks / STORED_BLOCK_BYTES * PLAIN_BLOCK_BYTES + last
}

/// Returns the bytes of the encrypted file that hold a range of the plaintext.
pub fn stored_range(plain: Range<u64>) -> Result<Range<u64>> {
    if plain.end > SIZE_MAX {
        return Err(Errno::FBIG);
    }
    Ok(block_offset(plain.start / PLAIN_BLOCK_BYTES)..block_offset(plain.end.div_ceil(PLAIN_BLOCK_BYTES)))
}

/// Returns the offset of a block in the encrypted file.
fn block_offset(number: u64) -> u64 {
    HEADER_BYTES + number * STORED_BLOCK_BYTES
}

/// Returns the associated data that ties a block to its file and position.
fn context(id: &FileId, number: u64) -> [u8; 24] {
    let mut context = [0; 24];
    context[..8].copy_from_slice(&number.to_be_bytes());
    context[8..].copy_from_slice(id);
    context
}

/// The plaintext of an encrypted file. A write reads and rewrites whole blocks, so the caller must not let
/// it overlap another change to the same inode. A read that it overlaps may fail with `EIO`.
pub struct Plaintext<'a> {
    /// The ciphers of the directory tree that contains the file.
    pub cipher: &'a Cipher,
    /// The encrypted file. It must be open for reading even for writes, because changing part of a block
    /// requires reading the block.
    pub storage: &'a dyn Storage,
}

impl Plaintext<'_> {
    /// Returns the current length of the plaintext.
    pub fn size(&self) -> Result<u64> {
        self.storage.size().map(plain_size)
    }

    /// Reads until `buffer` is full or the file ends, and returns the number of bytes read.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        if buffer.is_empty() || offset >= SIZE_MAX {
            return Ok(0);
        }
        let Some(id) = self.id()? else { return Ok(0) };
        let first = offset / PLAIN_BLOCK_BYTES;
        let count = (offset + buffer.len() as u64).div_ceil(PLAIN_BLOCK_BYTES) - first;
        let plain = self.read_blocks(&id, first, count)?;
        let plain = plain
            .get((offset % PLAIN_BLOCK_BYTES) as usize..)
            .unwrap_or_default();
        let length = plain.len().min(buffer.len());
        buffer[..length].copy_from_slice(&plain[..length]);
        Ok(length)
    }

    /// Writes all of `data` at `offset`. Whole blocks between the end of the file and `offset` become a hole.
    pub fn write(&self, mut data: &[u8], offset: u64) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        if offset.saturating_add(data.len() as u64) > SIZE_MAX {
            return Err(Errno::FBIG);
        }
        let (id, size) = (self.id_for_writing()?, self.size()?);
        let first = offset / PLAIN_BLOCK_BYTES;
        if size / PLAIN_BLOCK_BYTES < first {
            self.fill_last_block(size)?;
        }
        let mut stored = Vec::with_capacity(data.len() + data.len() / 64);
        let (mut number, mut start) = (first, (offset % PLAIN_BLOCK_BYTES) as usize);
        while !data.is_empty() {
            let (part, rest) = data.split_at(data.len().min(PLAIN_BLOCK_BYTES as usize - start));
            let is_merged = part.len() < PLAIN_BLOCK_BYTES as usize && number * PLAIN_BLOCK_BYTES < size;
            let mut block = self.read_blocks(&id, number, is_merged.into())?;
            block.resize(block.len().max(start + part.len()), 0);
            block[start..][..part.len()].copy_from_slice(part);
            self.cipher.seal(&block, &context(&id, number), &mut stored)?;
            (number, start, data) = (number + 1, 0, rest);
        }
        self.store(&stored, block_offset(first))
    }

    /// Sets the plaintext size to `new`, like `ftruncate`. Growing the file creates a hole.
    pub fn set_size(&self, new: u64) -> Result<()> {
        if new == 0 {
            return self.storage.set_size(0);
        }
        if new > SIZE_MAX {
            return Err(Errno::FBIG);
        }
        let (id, old) = (self.id_for_writing()?, self.size()?);
        let (last, kept) = (new / PLAIN_BLOCK_BYTES, (new % PLAIN_BLOCK_BYTES) as usize);
        if old / PLAIN_BLOCK_BYTES < last {
            self.fill_last_block(old)?;
        }
        let mut stored = Vec::new();
        if kept > 0 {
            let mut block = self.read_blocks(&id, last, 1)?;
            block.resize(kept, 0);
            self.cipher.seal(&block, &context(&id, last), &mut stored)?;
            self.store(&stored, block_offset(last))?;
        }
        self.storage.set_size(block_offset(last) + stored.len() as u64)
    }

    /// Writes whole encrypted blocks at `offset`.
    ///
    /// A partly written block is unreadable, so a failed write is undone. Preallocation would not suffice:
    /// some file systems lack it, and others need new space for every write.
    fn store(&self, blocks: &[u8], offset: u64) -> Result<()> {
        let end = self.storage.size()?;
        let mut old = vec![0; end.saturating_sub(offset).min(blocks.len() as u64) as usize];
        self.storage.read(&mut old, offset)?;

        self.storage.write(blocks, offset).or_else(|errno| {
            let truncated = self.storage.set_size(end);
            // If this fails too, it does so where the first write stopped.
            self.storage.write(&old, offset).and(truncated).and(Err(errno))
        })
    }

    /// Pads a file of `size` bytes to a whole number of blocks, because only the last block may be short.
    fn fill_last_block(&self, size: u64) -> Result<()> {
        let missing = size.next_multiple_of(PLAIN_BLOCK_BYTES) - size;
        self.write(&vec![0; missing as usize], size)
    }

    /// Returns the plaintext of up to `count` blocks, starting with block number `first`.
    fn read_blocks(&self, id: &FileId, first: u64, count: u64) -> Result<Vec<u8>> {
        let mut stored = vec![0; (count * STORED_BLOCK_BYTES) as usize];
        let length = self.storage.read(&mut stored, block_offset(first))?;
        let mut plain = Vec::with_capacity(length);
        for (block, number) in stored[..length]
            .chunks_mut(STORED_BLOCK_BYTES as usize)
            .zip(first..)
        {
            if *block == [0; STORED_BLOCK_BYTES as usize] {
                plain.extend_from_slice(&block[OVERHEAD_BYTES..]);
            } else {
                plain.extend_from_slice(self.cipher.unseal(block, &context(id, number))?);
            }
        }
        Ok(plain)
    }

    /// Reads the file ID from the header, unless the file is empty. It is not cached, since it changes
    /// whenever any process truncates the file to zero.
    fn id(&self) -> Result<Option<FileId>> {
        let mut header = [0; HEADER_BYTES as usize];
        let length = self.storage.read(&mut header, 0)?;
        if length == 0 {
            return Ok(None);
        }
        let id = header[..length].strip_prefix(&VERSION).ok_or(Errno::IO)?;
        id.try_into().map(Some).map_err(|_| Errno::IO)
    }

    /// Returns the file ID, after writing a header if the file is empty.
    fn id_for_writing(&self) -> Result<FileId> {
        if let Some(id) = self.id()? {
            return Ok(id);
        }
        let id: FileId = random()?;
        self.store(&[&VERSION[..], &id].concat(), 0)?;
        Ok(id)
    }
}
