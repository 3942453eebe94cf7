//! `gocryptfs.conf`, which holds the encrypted master key and names the format's features.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::{Cipher, MasterKey, random};

/// Name of the file that holds the encrypted master key, at the top of an encrypted directory tree.
pub const CONFIG_FILE: &str = "gocryptfs.conf";

const VERSION: u16 = 2;

/// The feature flags that `gocryptfs -init` sets by default. No other combination is supported.
const FEATURES: [&str; 6] = ["HKDF", "GCMIV128", "DirIV", "EMENames", "LongNames", "Raw64"];

/// Upper bound on scrypt's N * r * p, which limits its memory to 4 GiB.
const COST_MAX: u128 = 1 << 25;

/// Why the master key of an encrypted directory is unavailable.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    #[error("gocryptfs.conf is damaged ({0}); restore it from a backup")]
    Damaged(String),
    #[error(
        "gocryptfs.conf {0}, which afield does not support; copy the files to a directory that was \
         initialized with gocryptfs's default options"
    )]
    Unsupported(String),
    #[error("wrong password")]
    WrongPassword,
    #[error("the kernel provided no random numbers for a key")]
    Random,
}

/// The contents of `gocryptfs.conf`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    #[serde(default)]
    creator: String,
    encrypted_key: String,
    scrypt_object: Scrypt,
    version: u16,
    feature_flags: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Scrypt {
    salt: String,
    n: u64,
    r: u32,
    p: u32,
    key_len: usize,
}

fn damaged(why: impl ToString) -> ConfigError {
    ConfigError::Damaged(why.to_string())
}

impl Scrypt {
    /// Derives a cipher from `password` with scrypt. The cipher protects the master key of an encrypted
    /// directory.
    fn cipher(&self, password: &[u8]) -> Result<Cipher, ConfigError> {
        let mut key = MasterKey::default();
        if !self.n.is_power_of_two() || self.key_len != key.len() {
            return Err(damaged("invalid scrypt parameters"));
        }
        if u128::from(self.n) * u128::from(self.r) * u128::from(self.p) > COST_MAX {
            return Err(ConfigError::Unsupported("needs over 4 GiB for scrypt".to_owned()));
        }
        let parameters = scrypt::Params::new(self.n.ilog2() as u8, self.r, self.p).map_err(damaged)?;
        let salt = STANDARD.decode(&self.salt).map_err(damaged)?;
        scrypt::scrypt(password, &salt, &parameters, &mut key).map_err(damaged)?;
        Ok(Cipher::new(&key))
    }
}

impl Config {
    /// Generates a master key and protects it with `password`, at gocryptfs's default scrypt cost.
    pub fn generate(password: &[u8]) -> Result<(Self, MasterKey), ConfigError> {
        let key: MasterKey = random().map_err(|_| ConfigError::Random)?;
        let scrypt_object = Scrypt {
            salt: STANDARD.encode(random::<32>().map_err(|_| ConfigError::Random)?),
            n: 1 << 16,
            r: 8,
            p: 1,
            key_len: key.len(),
        };
        let encrypted = scrypt_object.cipher(password)?.encrypt_value(&key);
        let config = Self {
            creator: concat!("afield ", env!("CARGO_PKG_VERSION")).to_owned(),
            encrypted_key: STANDARD.encode(encrypted.map_err(|_| ConfigError::Random)?),
            scrypt_object,
            version: VERSION,
            feature_flags: FEATURES.map(str::to_owned).into(),
        };
        Ok((config, key))
    }

    /// Parses `gocryptfs.conf`, and checks that its version and features are supported.
    pub fn parse(json: &[u8]) -> Result<Self, ConfigError> {
        let config: Self = serde_json::from_slice(json).map_err(damaged)?;
        let flags: Vec<&str> = config.feature_flags.iter().map(String::as_str).collect();
        let unsupported = if config.version != VERSION {
            format!("has version {}", config.version)
        } else if let Some(flag) = flags.iter().find(|flag| !FEATURES.contains(flag)) {
            format!("enables the feature {flag:?}")
        } else if let Some(flag) = FEATURES.iter().find(|flag| !flags.contains(flag)) {
            format!("disables the feature {flag:?}")
        } else {
            return Ok(config);
        };
        Err(ConfigError::Unsupported(unsupported))
    }

    /// Returns the text to store in `gocryptfs.conf`.
    pub fn to_json(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }

    /// Decrypts the master key with `password`.
    pub fn unlock(&self, password: &[u8]) -> Result<MasterKey, ConfigError> {
        let encrypted = STANDARD.decode(&self.encrypted_key).map_err(damaged)?;
        let key = self.scrypt_object.cipher(password)?.decrypt_value(encrypted);
        MasterKey::try_from(key.map_err(|_| ConfigError::WrongPassword)?)
            .map_err(|_| damaged("the key has the wrong length"))
    }
}
