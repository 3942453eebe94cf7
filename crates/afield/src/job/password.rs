//! Reads the password for `--encrypt` from a file, a command or the terminal.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::failure::error_text;

/// The longest password that gocryptfs accepts.
const BYTES_MAX: usize = 2048;

/// Why no password could be obtained.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    #[error("password file {}: {}", .0.display(), error_text(.1))]
    File(PathBuf, io::Error),
    #[error("cannot run the password command: {}", error_text(.0))]
    Spawn(io::Error),
    #[error("the password command failed ({0})")]
    Failed(ExitStatus),
    #[error("no terminal to ask for the password; use --password-file FILE or --password-command CMD")]
    NoTerminal,
    #[error("the password must have between 1 and {BYTES_MAX} bytes")]
    Length,
    #[error("the passwords differ")]
    Mismatch,
    #[error("interrupted")]
    Interrupted,
}

/// The password for all of a job's encrypted directories, or `None` if the user types one for each.
pub struct Password(Option<Vec<u8>>);

/// Reads up to and including the first byte in `ends`. It reads no further, since the job may inherit the
/// rest of a pipe.
fn read_until(mut input: impl Read, ends: &[u8]) -> io::Result<Vec<u8>> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() <= BYTES_MAX
        && line.last().is_none_or(|last| !ends.contains(last))
        && input.read(&mut byte)? == 1
    {
        line.extend(byte);
    }
    Ok(line)
}

fn first_line(text: &[u8]) -> Result<Vec<u8>, PasswordError> {
    let line = text.split(|&byte| byte == b'\n').next();
    let line = line.filter(|line| (1..=BYTES_MAX).contains(&line.len()));
    line.map(<[u8]>::to_vec).ok_or(PasswordError::Length)
}

/// Reads a line from the controlling terminal without echo.
fn ask(prompt: &str) -> Result<Vec<u8>, PasswordError> {
    let read = || -> io::Result<Option<Vec<u8>>> {
        let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
        let saved = tcgetattr(&terminal)?;
        let (mut silent, interrupt) = (saved.clone(), saved.special_codes[SpecialCodeIndex::VINTR]);
        // Ctrl-C ends the line instead of the process, so that echo is restored.
        silent.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
        silent.special_codes[SpecialCodeIndex::VEOL] = interrupt;
        tcsetattr(&terminal, OptionalActions::Now, &silent)?;
        let line = terminal
            .write_all(prompt.as_bytes())
            .and_then(|()| read_until(&terminal, &[b'\n', interrupt]));
        tcsetattr(&terminal, OptionalActions::Now, &saved)?;
        writeln!(terminal)?;
        Ok(Some(line?).filter(|line| line.last() != Some(&interrupt)))
    };
    first_line(
        &read()
            .map_err(|_| PasswordError::NoTerminal)?
            .ok_or(PasswordError::Interrupted)?,
    )
}

impl Password {
    /// Reads the `--encrypt` password from the first line of `file`, or else from the first line that the
    /// shell command `command` prints. If neither is given, the user is prompted later.
    pub fn new(file: Option<&Path>, command: Option<&OsStr>) -> Result<Self, PasswordError> {
        let text = match (file, command) {
            (Some(path), _) => File::open(path)
                .and_then(|file| read_until(file, b"\n"))
                .map_err(|error| PasswordError::File(path.to_owned(), error))?,
            (None, Some(command)) => {
                let output = Command::new("/bin/sh")
                    .arg("-c")
                    .arg(command)
                    .stderr(Stdio::inherit())
                    .output();
                let output = output.map_err(PasswordError::Spawn)?;
                if !output.status.success() {
                    return Err(PasswordError::Failed(output.status));
                }
                output.stdout
            }
            (None, None) => return Ok(Self(None)),
        };
        first_line(&text).map(|line| Self(Some(line)))
    }

    /// Returns the password for the encrypted `directory`, prompting for it if none was supplied. If `is_new`
    /// is set, the user must type it twice.
    pub fn get(&self, directory: &Path, is_new: bool) -> Result<Vec<u8>, PasswordError> {
        match &self.0 {
            Some(password) => Ok(password.clone()),
            None if !is_new => ask(&format!("Password for {}: ", directory.display())),
            None => {
                let password = ask(&format!("New password for {}: ", directory.display()))?;
                (ask("Repeat the password: ")? == password)
                    .then_some(password)
                    .ok_or(PasswordError::Mismatch)
            }
        }
    }
}
