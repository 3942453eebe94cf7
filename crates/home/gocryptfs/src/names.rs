//! Encryption of file names, symbolic link targets and the names of extended attributes.
//!
//! A name is padded as in PKCS #7, encrypted with AES-EME and its directory's IV, and encoded in URL-safe
//! Base64. If the result is too long for a directory entry, the entry is named after its SHA-256 hash, and a
//! sidecar file holds the encrypted name.

use std::ffi::{CStr, CString};

use aes::cipher::InnerIvInit;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use eme_mode::DynamicEme;
use ring::digest::{SHA256, digest};
use rustix::io::{Errno, Result};

use crate::{Cipher, OVERHEAD_BYTES, random};

/// Name of the file in each encrypted directory that holds the IV for the names of its entries.
pub const IV_FILE: &CStr = c"gocryptfs.diriv";

/// The initialization vector for the names in one directory.
pub type DirectoryIv = [u8; 16];

const NAME_BYTES_MAX: usize = 255;
const AES_BLOCK_BYTES: usize = 16;
const HASHED_PREFIX: &str = "gocryptfs.longname.";
const SIDECAR_SUFFIX: &str = ".name";
const XATTR_PREFIX: &str = "user.gocryptfs.";
const XATTR_IV: &DirectoryIv = b"xattr_name_iv_xx";

/// Generates a random IV for a new directory.
pub fn new_iv() -> Result<DirectoryIv> {
    random()
}

/// How a plaintext file name is stored on disk.
#[derive(Debug, PartialEq, Eq)]
pub struct StoredName {
    /// The file's name on disk: the encrypted name, or a hash of it if it is too long.
    pub entry: CString,
    /// For a long name, the name and contents of the extra file that holds its ciphertext.
    pub sidecar: Option<(CString, String)>,
}

/// Returns the name of the sidecar file for directory entry `entry`, or `None` if the entry needs no sidecar.
///
/// If an encrypted file name is too long, gocryptfs names the entry after a hash and stores the full name in
/// a sidecar file.
pub fn sidecar_of(entry: &CStr) -> Option<CString> {
    let entry = entry.to_str().ok()?;
    let is_hashed = entry.starts_with(HASHED_PREFIX) && !entry.ends_with(SIDECAR_SUFFIX);
    is_hashed.then(|| c_string(format!("{entry}{SIDECAR_SUFFIX}")).ok())?
}

/// Returns whether the directory entry `entry` is one of the format's own files.
pub fn is_metadata(entry: &CStr) -> bool {
    let name = entry.to_string_lossy();
    entry == IV_FILE
        || name == crate::CONFIG_FILE
        || name.starts_with(HASHED_PREFIX) && name.ends_with(SIDECAR_SUFFIX)
}

/// Returns the length of a symbolic link's plaintext target, given the length of the stored one.
pub fn plain_target_size(stored: u64) -> u64 {
    (stored.saturating_mul(3) / 4).saturating_sub(OVERHEAD_BYTES as u64)
}

fn c_string(text: impl Into<Vec<u8>>) -> Result<CString> {
    CString::new(text).map_err(|_| Errno::IO)
}

impl Cipher {
    fn encode(&self, plain: &CStr, iv: &DirectoryIv) -> Result<String> {
        let mut text = plain.to_bytes().to_vec();
        if text.len() > NAME_BYTES_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        let padding = AES_BLOCK_BYTES - text.len() % AES_BLOCK_BYTES;
        text.resize(text.len() + padding, padding as u8);
        DynamicEme::inner_iv_init(self.names.clone(), iv.into()).encrypt_block_mut(&mut text);
        Ok(BASE64.encode(text))
    }

    fn decode(&self, stored: &[u8], iv: &DirectoryIv) -> Option<CString> {
        let mut text = BASE64.decode(stored).ok()?;
        // EME panics on partial blocks and on long input.
        if !text.len().is_multiple_of(AES_BLOCK_BYTES) || text.len() > NAME_BYTES_MAX + 1 {
            return None;
        }
        DynamicEme::inner_iv_init(self.names.clone(), iv.into()).decrypt_block_mut(&mut text);
        let count = *text.last()?;
        let padding = text.split_off(text.len().checked_sub(count.into())?);
        let is_padded =
            (1..=AES_BLOCK_BYTES).contains(&padding.len()) && padding.iter().all(|&byte| byte == count);
        CString::new(text).ok().filter(|_| is_padded)
    }

    /// Encrypts the name of an entry in the directory whose IV is `iv`.
    pub fn encrypt_name(&self, plain: &CStr, iv: &DirectoryIv) -> Result<StoredName> {
        let encoded = self.encode(plain, iv)?;
        if encoded.len() <= NAME_BYTES_MAX {
            let entry = c_string(encoded)?;
            return Ok(StoredName { entry, sidecar: None });
        }
        let hash = BASE64.encode(digest(&SHA256, encoded.as_bytes()));
        let entry = c_string(format!("{HASHED_PREFIX}{hash}"))?;
        let sidecar = sidecar_of(&entry).map(|name| (name, encoded));
        Ok(StoredName { entry, sidecar })
    }

    /// Decrypts a file name. Returns `None` for gocryptfs's own files and for anything else that is not the
    /// ciphertext of a valid name.
    pub fn decrypt_name(&self, stored: &[u8], iv: &DirectoryIv) -> Option<CString> {
        let is_valid = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
        self.decode(stored, iv).filter(|name| is_valid(name.to_bytes()))
    }

    /// Encrypts and encodes the target of a symbolic link.
    pub fn encrypt_target(&self, plain: &CStr) -> Result<CString> {
        c_string(BASE64.encode(self.encrypt_value(plain.to_bytes())?))
    }

    /// Decodes, authenticates and decrypts the target of a symbolic link.
    pub fn decrypt_target(&self, stored: &[u8]) -> Result<CString> {
        c_string(self.decrypt_value(BASE64.decode(stored).map_err(|_| Errno::IO)?)?)
    }

    /// Encrypts an extended attribute's name for storage. The result always starts with `user.`.
    pub fn encrypt_xattr_name(&self, plain: &CStr) -> Result<CString> {
        c_string(format!("{XATTR_PREFIX}{}", self.encode(plain, XATTR_IV)?))
    }

    /// Decrypts the name of an extended attribute. Returns `None` if it is not an encrypted name.
    pub fn decrypt_xattr_name(&self, stored: &[u8]) -> Option<CString> {
        self.decode(stored.strip_prefix(XATTR_PREFIX.as_bytes())?, XATTR_IV)
    }
}
