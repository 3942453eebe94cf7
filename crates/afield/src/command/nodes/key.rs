//! The `afield key` command.

use afield_link::secure::Identity;

use crate::config::Settings;
use crate::failure::Failure;
use crate::output::output;

/// Prints the fingerprint of this machine's key, generating the key if needed.
pub fn key(settings: &Settings, fingerprint_only: bool) -> Result<u8, Failure> {
    let path = settings.key();
    let fingerprint = Identity::load_or_make(&path)?.fingerprint();
    output(&if fingerprint_only {
        format!("{fingerprint}\n")
    } else {
        format!("{fingerprint}\n{}\n", path.display())
    })?;
    Ok(0)
}
