//! `/proc/PID/stat`.

use std::fmt::Display;
use std::io;
use std::str::FromStr;

/// The contents of `/proc/PID/stat`.
#[derive(Debug, Clone)]
pub struct Stat {
    /// The command name, which may contain any byte but NUL.
    pub name: Vec<u8>,
    /// The fields after the name.
    fields: String,
}

impl Stat {
    /// Reads the file of a pid, a thread id or `self`. Blocks while the process is in `execve`.
    pub fn of(process: impl Display) -> io::Result<Self> {
        Self::parse(&super::bytes(&format!("{process}/stat"))?)
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let start = bytes.iter().position(|&byte| byte == b'(')?;
        let end = bytes.iter().rposition(|&byte| byte == b')')?;
        Some(Self {
            name: bytes.get(start + 1..end)?.to_vec(),
            fields: str::from_utf8(&bytes[end + 1..]).ok()?.to_owned(),
        })
    }

    /// Returns a field after the name, numbered as in proc(5).
    pub fn field<T: FromStr>(&self, number: usize) -> Option<T> {
        self.fields
            .split_ascii_whitespace()
            .nth(number.checked_sub(3)?)?
            .parse()
            .ok()
    }

    /// Returns whether the state, as `ps` shows it, is one of the letters in `states`.
    pub fn is_in(&self, states: &str) -> bool {
        self.field::<char>(3).is_some_and(|state| states.contains(state))
    }
}
