//! Opens the file of states, and implements `afield pause-point`.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use thiserror::Error;

use crate::slot::SlotError;
use crate::{AWAIT_TIME_MAX, NAMES, SLOTS, SUBCOMMAND, VARIABLE, sys};

/// The status of afield's own failures.
pub(crate) const FAILURE: u8 = 125;

#[derive(Debug, Error)]
pub(crate) enum CommandError {
    #[error("usage: afield {SUBCOMMAND} hold|await|release NAME, or afield {SUBCOMMAND} list")]
    Usage,
    #[error("no pause point is named {0:?}; see `afield {SUBCOMMAND} list`")]
    Name(String),
    #[error("{VARIABLE} is not set; let it name a file before the agent and the nodes start")]
    Disabled,
    #[error("{VARIABLE}: cannot map {0:?}: {1}")]
    File(PathBuf, io::Error),
    #[error("pause point {0}: {1}")]
    Slot(String, SlotError),
    #[error("standard output: {0}")]
    Output(io::Error),
}

pub(crate) fn map_slots() -> Result<(), CommandError> {
    let Some(path) = std::env::var_os(VARIABLE) else {
        return Ok(());
    };

    let slots = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .and_then(|file| sys::map(&file, NAMES.len()))
        .map_err(|error| CommandError::File(path.into(), error))?;
    SLOTS.get_or_init(|| slots);
    Ok(())
}

pub(crate) fn run() -> Result<(), CommandError> {
    let words = std::env::args_os().skip(2);
    let words = Vec::from_iter(words.map(|word| word.to_string_lossy().into_owned()));
    let (action, name) = match &words[..] {
        [action] if action == "list" => {
            return writeln!(io::stdout(), "{}", NAMES.join("\n")).map_err(CommandError::Output);
        }
        [action, name] => (action, name),
        _ => return Err(CommandError::Usage),
    };

    let index = NAMES.iter().position(|other| other == name);
    let index = index.ok_or_else(|| CommandError::Name(name.clone()))?;
    let slot = &SLOTS.get().ok_or(CommandError::Disabled)?[index];

    let result = match action.as_str() {
        "hold" => slot.hold(),
        "await" => slot.await_arrival(AWAIT_TIME_MAX),
        "release" => slot.release(),
        _ => return Err(CommandError::Usage),
    };
    result.map_err(|error| CommandError::Slot(name.clone(), error))
}
