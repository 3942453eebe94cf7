//! Recognizes afield's own files before it removes or replaces them.
//!
//! The user chooses afield's directories, so any of them may be, or contain, another one or a directory of the user's. Being
//! in such a directory is therefore no evidence. Only a name that afield generates, a file's type or its first bytes are.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

/// The length of the name of a home's directory on a node, which is the fingerprint of its key.
pub const HOME_DIGITS: usize = 64;

fn name_after<'a>(path: &'a Path, prefix: &str) -> Option<&'a [u8]> {
    let name = path.file_name()?.as_encoded_bytes();
    name.strip_prefix(prefix.as_bytes())
}

/// Returns whether a file's name is `prefix` and exactly so many lower-case hexadecimal digits.
pub fn has_hex_name(path: &Path, prefix: &str, digits: usize) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name_after(path, prefix).is_some_and(|rest| rest.len() == digits && rest.iter().all(is_digit))
}

/// Returns whether a file's name is `prefix` and a decimal number.
pub fn has_numbered_name(path: &Path, prefix: &str) -> bool {
    name_after(path, prefix).is_some_and(|rest| !rest.is_empty() && rest.iter().all(u8::is_ascii_digit))
}

/// Removes a socket. Any other kind of file stays.
pub fn remove_socket(path: &Path) -> io::Result<()> {
    let removed = fs::symlink_metadata(path).and_then(|found| match found.file_type().is_socket() {
        true => fs::remove_file(path),
        false => Ok(()),
    });
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Removes a directory if it is empty. Returns whether it is gone.
pub fn remove_if_empty(path: &Path) -> io::Result<bool> {
    use ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ResourceBusy};
    match fs::remove_dir(path) {
        // The user may have made it a symbolic link or a mount point.
        Err(error) if matches!(error.kind(), DirectoryNotEmpty | NotADirectory | ResourceBusy) => Ok(false),
        Err(error) if error.kind() != NotFound => Err(error),
        _ => Ok(true),
    }
}

/// Fails unless the file is missing, or begins with `signature`. It may also be empty or zeroed, as after a crash.
pub fn check_replaceable(path: &Path, signature: &[u8]) -> io::Result<()> {
    let file = match File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
    {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file?,
    };

    if file.metadata()?.is_file() {
        let mut start = Vec::new();
        file.take(signature.len() as u64).read_to_end(&mut start)?;
        if start == signature || start.iter().all(|byte| *byte == 0) {
            return Ok(());
        }
    }
    let why = format!(
        "{} is not afield's file: move it, or give afield a directory of its own",
        path.display()
    );
    Err(io::Error::new(ErrorKind::AlreadyExists, why))
}
