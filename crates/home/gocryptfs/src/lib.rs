//! The on-disk format of [gocryptfs](https://nuetzlich.net/gocryptfs/forward_mode_crypto/), version 2, with
//! the features that `gocryptfs -init` selects by default.
//!
//! * [`Config`] is `gocryptfs.conf`: the master key, encrypted with a key that scrypt derives from a password.
//! * [`names`] encrypts file names with AES-EME and a per-directory IV.
//! * [`contents`] encrypts file data with AES-GCM, in blocks of 4 KiB.
//!
//! This crate opens no files. Stored data is untrusted: what is malformed or fails authentication is
//! reported as `EIO`.

mod config;
pub mod contents;
pub mod names;
#[cfg(test)]
mod tests;

use std::fmt;

use aes::cipher::KeyInit as _;
use aes_gcm::aead::consts::U16;
use aes_gcm::{AeadInOut, AesGcm, KeyInit as _};
use ring::hkdf;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::io::{Errno, Result};

pub use config::{CONFIG_FILE, Config, ConfigError};

/// The key from which all keys of an encrypted directory are derived.
pub type MasterKey = [u8; 32];

const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;

/// Number of bytes that encryption adds to a block: the nonce before it and the GCM tag after it.
const OVERHEAD_BYTES: usize = NONCE_BYTES + TAG_BYTES;

/// The ciphers for the names and the contents of one encrypted directory tree.
pub struct Cipher {
    names: aes::Aes256,
    contents: AesGcm<aes_gcm::aes::Aes256, U16>,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Cipher").finish_non_exhaustive()
    }
}

impl Cipher {
    /// Derives the name key and the content key from `key` with HKDF-SHA256.
    pub fn new(key: &MasterKey) -> Self {
        let derive = |purpose: &[u8]| {
            let mut derived = [0; 32];
            hkdf::Salt::new(hkdf::HKDF_SHA256, &[])
                .extract(key)
                .expand(&[purpose], hkdf::HKDF_SHA256)
                .and_then(|material| material.fill(&mut derived))
                .expect("HKDF-SHA256 yields 32 bytes for any input");
            derived
        };
        Self {
            names: aes::Aes256::new(&derive(b"EME filename encryption").into()),
            contents: AesGcm::new(&derive(b"AES-GCM file content encryption").into()),
        }
    }

    /// Appends the encrypted form of `plain` to `output`. `context` is authenticated but not stored.
    fn seal(&self, plain: &[u8], context: &[u8], output: &mut Vec<u8>) -> Result<()> {
        let nonce: [u8; NONCE_BYTES] = random()?;
        output.extend_from_slice(&nonce);
        let start = output.len();
        output.extend_from_slice(plain);
        let tag = self
            .contents
            .encrypt_inout_detached(&nonce.into(), context, (&mut output[start..]).into())
            .map_err(|_| Errno::IO)?;
        output.extend_from_slice(&tag);
        Ok(())
    }

    /// Authenticates and decrypts a block in place, and returns the part that holds the plaintext.
    fn unseal<'a>(&self, block: &'a mut [u8], context: &[u8]) -> Result<&'a [u8]> {
        let (nonce, rest) = block.split_first_chunk_mut::<NONCE_BYTES>().ok_or(Errno::IO)?;
        let (text, tag) = rest.split_last_chunk_mut::<TAG_BYTES>().ok_or(Errno::IO)?;
        self.contents
            .decrypt_inout_detached(&(*nonce).into(), context, text.into(), &(*tag).into())
            .map_err(|_| Errno::IO)?;
        Ok(text)
    }

    /// Encrypts data that is not part of a file, such as an extended attribute. Empty data stays empty.
    pub fn encrypt_value(&self, plain: &[u8]) -> Result<Vec<u8>> {
        let mut stored = Vec::new();
        if !plain.is_empty() {
            self.seal(plain, &0_u64.to_be_bytes(), &mut stored)?;
        }
        Ok(stored)
    }

    /// Authenticates and decrypts the output of [`encrypt_value`](Self::encrypt_value).
    pub fn decrypt_value(&self, mut stored: Vec<u8>) -> Result<Vec<u8>> {
        if stored.is_empty() {
            return Ok(stored);
        }
        self.unseal(&mut stored, &0_u64.to_be_bytes()).map(<[u8]>::to_vec)
    }
}

/// Returns bytes from the kernel's random number generator.
fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Errno::IO)?;
    Ok(bytes)
}
