//! Ed25519 identity keys, one per user and machine, identified by the SHA-256 of the public key.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::files::{self, FileError, OthersAccess};

/// The DER prefix that precedes the 32 bytes of an Ed25519 public key (RFC 8410).
const ED25519_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

/// The SHA-256 of a DER-encoded public key (`SubjectPublicKeyInfo`). Displayed as `SHA256:` and 43 base64
/// characters, like an ssh fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a DER-encoded public key.
    pub fn of(public: &SubjectPublicKeyInfoDer<'_>) -> Self {
        Self::of_bytes(public)
    }

    /// Computes the fingerprint of the key that a peer presented. Returns `None` unless it is an Ed25519 key.
    pub(super) fn of_peer(shown: &CertificateDer<'_>) -> Option<Self> {
        let is_ed25519 = shown.len() == ED25519_PREFIX.len() + 32 && shown.starts_with(&ED25519_PREFIX);
        is_ed25519.then(|| Self::of_bytes(shown))
    }

    /// Returns the raw digest.
    pub fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the form that names a home's directories on a node.
    pub fn to_hex(&self) -> String {
        afield_text::hexadecimal(&self.0)
    }

    /// Creates a fingerprint from a raw digest.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    fn of_bytes(der: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, der).as_ref());
        Self(bytes)
    }
}

const PREFIX: &str = "SHA256:";

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", STANDARD_NO_PAD.encode(self.0))
    }
}

/// Error from parsing a fingerprint.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("`{text}` is not a fingerprint: {why}; copy it as `afield key` shows it")]
pub struct FingerprintError {
    text: String,
    why: String,
}

/// Explains why `text` is not a valid fingerprint.
fn mistake(text: &str) -> String {
    let Some(digits) = text.strip_prefix(PREFIX) else {
        return format!("it does not begin with `{PREFIX}`");
    };
    let is_strange = |letter: &char| !base64::alphabet::STANDARD.as_str().contains(*letter);
    if let Some(strange) = digits.chars().find(is_strange) {
        return format!("invalid character `{}`", strange.escape_default());
    }
    match digits.len() {
        43 => format!("invalid final character `{}`", &digits[42..]),
        count => format!("expected 43 characters after `{PREFIX}`, not {count}"),
    }
}

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    fn from_str(text: &str) -> Result<Self, FingerprintError> {
        let wrong = || FingerprintError {
            text: text.chars().take(80).collect(),
            why: mistake(text),
        };
        let digits = text.strip_prefix(PREFIX).ok_or_else(wrong)?;
        let bytes = STANDARD_NO_PAD.decode(digits).map_err(|_| wrong())?;
        bytes.try_into().map(Self).map_err(|_| wrong())
    }
}

/// The key pair that identifies this machine.
#[derive(Clone)]
pub struct Identity {
    pub(super) key: Arc<CertifiedKey>,
    fingerprint: Fingerprint,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Identity").field(&self.fingerprint).finish()
    }
}

impl Identity {
    /// Loads a private Ed25519 key from `path`. If the file does not exist, first creates it with a new key.
    pub fn load_or_make(path: &Path) -> Result<Self, FileError> {
        match Self::load(path) {
            Err(error) if error.is_missing() => {}
            other => return other,
        }
        let secret =
            Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(|_| FileError::Content {
                path: path.to_owned(),
                why: "cannot get random bytes for a new key".to_owned(),
            })?;
        files::create(path, &pem(secret.as_ref()))?;
        // Another process may have created the file first.
        Self::load(path)
    }

    /// Reads an Ed25519 private key from the PEM file at `path`.
    ///
    /// # Errors
    /// Fails if the file is missing, is accessible to other users, or does not hold such a key.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let text = files::read(path, OthersAccess::Nothing)?;
        Self::from_pem(&text).ok_or_else(|| FileError::Content {
            path: path.to_owned(),
            why: "not an Ed25519 key in PEM form: remove it, and `afield key` makes a new one".to_owned(),
        })
    }

    fn from_pem(text: &str) -> Option<Self> {
        let secret = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).ok()?;
        let signer = any_eddsa_type(&secret).ok()?;
        let public = signer.public_key()?;
        let fingerprint = Fingerprint::of(&public);
        let shown = CertificateDer::from(public.to_vec());
        Some(Self {
            key: Arc::new(CertifiedKey::new(vec![shown], signer)),
            fingerprint,
        })
    }

    /// Generates a key that exists only in memory, for benchmarks and tests.
    pub fn ephemeral() -> Option<Self> {
        let secret = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).ok()?;
        Self::from_pem(&pem(secret.as_ref()))
    }

    /// Returns the fingerprint of the public key.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

fn pem(der: &[u8]) -> String {
    let digits = STANDARD.encode(der);
    let mut text = String::from("-----BEGIN PRIVATE KEY-----\n");
    let mut rest = digits.as_str();
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(64));
        text.push_str(line);
        text.push('\n');
        rest = more;
    }
    text.push_str("-----END PRIVATE KEY-----\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_are_read_and_written() {
        for byte in [0, 1, 0x7f, 0xff] {
            let fingerprint = Fingerprint([byte; 32]);
            let text = fingerprint.to_string();
            assert_eq!(text.len(), 50);
            assert_eq!(text.parse(), Ok(fingerprint));
            // Non-canonical and truncated fingerprints are rejected.
            let last = if text.ends_with('B') { 'C' } else { 'B' };
            assert!(format!("{}{last}", &text[..49]).parse::<Fingerprint>().is_err());
            assert!(text[..49].parse::<Fingerprint>().is_err());
            assert!(text[1..].parse::<Fingerprint>().is_err());
        }
        assert_eq!(
            Fingerprint([0xff; 32]).to_string(),
            format!("SHA256:{}8", "/".repeat(42))
        );
    }

    #[test]
    fn a_key_is_made_once_and_read_again() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().join("identity");
        let path = folder.join("key");
        let first = Identity::load_or_make(&path).unwrap();
        let second = Identity::load_or_make(&path).unwrap();
        assert_eq!(first.fingerprint(), second.fingerprint());
        std::fs::write(&path, "nonsense").unwrap();
        assert!(
            Identity::load_or_make(&path)
                .unwrap_err()
                .to_string()
                .contains("PEM")
        );
    }
}
