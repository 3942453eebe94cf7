//! Decides whether a program's changes to files allow it to run again unasked. Nothing is undone, because home
//! cannot know who has seen a change and acted on it.
//!
//! | program | may have | before it runs again |
//! |---|---|---|
//! | a [build step](afield_programs::is_build_step) | created and replaced files, and removed former outputs | Its temporary files are moved to the [`Store`](crate::files::BackupStore). What it has written in place gets a modification time of 0, so that it is out of date until it is written again. |
//! | any other | created files that it still has open | These are moved to the store. |
//!
//! The agent lists the program's files in its [`EffectJournal`] ([`Tracker`]), and rules out a rerun at any other change.
//! After a loss, the deputy compares the list with the file system ([`set_aside`]).
//!
//! A step counts as any other program once it has done what compilers do not do:
//!
//! * It has appended to a file, modified an older file in place or changed its attributes, or renamed one.
//! * It has removed an older file that it has not created again, and that is not an object, a library, an
//!   executable or a similar product.
//! * Another process has changed or replaced one of its outputs.
//!
//! Outputs that it has renamed into place stay as they are, because cargo may already be using rustc's
//! `.rmeta` files.

mod cleanup;
mod layer;
#[cfg(test)]
mod tests;
mod tracker;

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::EffectJournal;
use crate::files::Status;
use crate::journal::{OUTPUTS_START, Word};
pub use cleanup::set_aside;
pub use layer::TrackingLayer;
pub use tracker::Tracker;

/// The most files that are listed for one program at a time.
const SLOTS_MAX: u64 = 16_384;

/// The space for one encoded [`Output`], which includes a path.
const SLOT_BYTES: usize = 8192;

/// The kind of a program's change to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    /// Created or truncated under its final name, so it may be incomplete.
    InPlace,
    /// Created for the program's own use.
    Temporary,
    /// Renamed to its final name, so it is complete. Others may depend on its time, as on a Fortran module's.
    Published,
    /// Removed, although it is neither the program's own nor recognizably a former output. The entry is dropped
    /// if the program creates the name again.
    Removed,
}

/// A file, as the program has left it.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Output {
    path: OsString,
    kind: Kind,
    status: Status,
    /// The number of handles through which the program can write to it.
    writers: u32,
}

impl Output {
    fn path(&self) -> &Path {
        self.path.as_ref()
    }
}

fn position(slot: u64) -> u64 {
    OUTPUTS_START as u64 + slot * SLOT_BYTES as u64
}

impl EffectJournal {
    /// Sets or clears one entry of the list.
    fn put_output(&self, slot: u64, output: Option<&Output>) -> io::Result<()> {
        if slot >= SLOTS_MAX {
            return Err(io::Error::other("there are too many"));
        }

        let mut buffer = [0; SLOT_BYTES];
        let bytes = postcard::to_slice(&output, &mut buffer).map_err(io::Error::other)?;
        self.file.write_all_at(bytes, position(slot))?;
        self.set(Word::Outputs, self.get(Word::Outputs).max(slot + 1));
        Ok(())
    }

    fn outputs(&self) -> io::Result<Vec<Output>> {
        let (mut outputs, mut buffer) = (Vec::new(), [0; SLOT_BYTES]);
        for slot in 0..self.get(Word::Outputs).min(SLOTS_MAX) {
            let count = self.file.read_at(&mut buffer, position(slot))?;
            let output: Option<Output> = postcard::from_bytes(&buffer[..count]).map_err(io::Error::other)?;
            outputs.extend(output);
        }
        Ok(outputs)
    }
}
