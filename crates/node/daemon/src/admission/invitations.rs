//! Manages invitations: one-time secrets with which a new home gets authorized on this node.
//!
//! Unused secrets are recorded in a file beside `authorized_homes`, so that a running node daemon accepts
//! them too. Each line is `HASH EXPIRY OPTIONS`, with the expiry in seconds since the Unix epoch. A lock on
//! the file keeps two homes from using the same secret concurrently.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_link::byte_stream::ByteStream;
use afield_link::invitation::{self, Secret};
use afield_link::secure::Fingerprint;
use afield_link::secure::files::{self, FileError};
use tracing::{info, warn};

/// Registers a one-time `secret` with which a home can get authorized on this node. That home gets the
/// resource limits in `options`. The secret expires after `lifetime`.
pub fn issue(
    authorized_homes: &Path,
    secret: Secret,
    options: &str,
    lifetime: Duration,
) -> Result<(), FileError> {
    let expiry = (now() + lifetime).as_secs_f64();
    let line = format!(
        "{} {expiry:.3} {}\n",
        secret.digest(),
        super::options_in(options).join(",")
    );
    files::change(&path_beside(authorized_homes), |text| {
        Ok((unexpired(text).collect::<String>() + &line, ()))
    })
}

/// Authorizes a new home that presents a one-time secret from `afield node --invite`. The home has
/// authenticated with `key`, and sends the secret on `stream`. If the secret is valid, unused and unexpired,
/// `key` is added to `authorized_homes`.
pub(crate) fn serve(authorized_homes: &Path, key: Fingerprint, stream: &dyn ByteStream) -> io::Result<()> {
    let request = invitation::receive(stream)?;
    let (secret, remark) = request.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"@.-_".contains(byte);
    let remark: String = remark.iter().copied().filter(is_plain).map(char::from).collect();
    let reply = match redeem(authorized_homes, Secret(*secret), key, &remark) {
        Ok(true) => {
            info!("admitted {key} ({remark}) by invitation");
            ""
        }
        Ok(false) => {
            "the invitation has expired, was already used, or is mistyped; run `afield node --invite` there for a new one"
        }
        Err(error) => {
            warn!("{error}");
            "it cannot update its list of admitted homes; see its log"
        }
    };
    invitation::send(stream, reply.as_bytes())
}

/// Adds a home's `key` to `authorized_homes` in exchange for a one-time `secret`. The secret comes from
/// `afield node --invite`, and is deleted by this call. Returns false if it is unknown, already used or
/// expired.
fn redeem(
    authorized_homes: &Path,
    secret: Secret,
    key: Fingerprint,
    remark: &str,
) -> Result<bool, FileError> {
    let path = path_beside(authorized_homes);
    if !path.exists() {
        return Ok(false);
    }
    let options = files::change(&path, |text| {
        let (used, open): (Vec<&str>, Vec<&str>) =
            unexpired(text).partition(|line| secret.matches(field(line, 0)));
        Ok((open.concat(), used.first().map(|line| field(line, 2).to_owned())))
    })?;
    let Some(options) = options else { return Ok(false) };
    if !super::add(authorized_homes, &options, key, remark)? && !options.is_empty() {
        super::change_limits(authorized_homes, &key.to_string(), &options)?;
    }
    Ok(true)
}

fn path_beside(authorized_homes: &Path) -> PathBuf {
    authorized_homes.with_file_name("invitations")
}

fn unexpired(text: &str) -> impl Iterator<Item = &str> {
    let is_open = |line: &&str| {
        field(line, 1)
            .parse()
            .is_ok_and(|expiry: f64| expiry > now().as_secs_f64())
    };
    text.split_inclusive('\n').filter(is_open)
}

fn field(line: &str, index: usize) -> &str {
    line.splitn(3, ' ').nth(index).unwrap_or_default().trim()
}

/// Returns the wall-clock time, which unlike the monotonic clock advances across suspends and reboots.
fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
