//! Makes a restore's changes to files, and reverts them unless the restore succeeds.
//!
//! The files must be in place before the processes can be built, which can still fail. A separate process,
//! the guard, therefore makes the changes and waits on a socket. One byte commits them. If the socket closes
//! first, even because the restore was killed, the guard reverts them.
//!
//! Files are recreated before any is removed, and get their names only when they are complete, except on NFS.
//! If the guard is killed too, every file therefore still exists in one form. The next restore continues from
//! there, or refuses if a file has been renamed or rewritten already.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use afield_home_sys::{process, signals};
use afield_link::wire;
use afield_proto::channel::{self, Incoming};
use afield_rerun::files::{BackupStore, LogDirectory, Status, Transaction};
use rustix::fs::{CWD, Mode, SeekFrom};
use serde::{Deserialize, Serialize};

use super::changes::Changes;
use super::{Options, fork_orphan, notify};
use crate::State;
use crate::channels::Channel;
use crate::error::{Context, Error};
use crate::state::as_path;

/// The number of steps that a restore names. `--dry-run` names all.
const SHOWN_STEPS_MAX: usize = 3;

#[derive(Serialize, Deserialize)]
enum Report {
    /// Holds the directory of the saved bytes, if there are any.
    Applied(Option<String>),
    Failed(String),
}

/// Changes to files that are reverted when this value is dropped without a commit.
pub(super) struct Rewind {
    guard: Option<UnixStream>,
    /// A resuming job's output files, with the offsets that a calling script shares.
    outputs: Vec<(OwnedFd, u64)>,
    /// To be printed once standard error is at its restored offset.
    pub notices: Vec<String>,
}

impl Rewind {
    pub fn begin(changes: &Changes, state: &State, options: &mut Options) -> Result<Self, Error> {
        let mut rewind = Self {
            guard: None,
            outputs: Vec::new(),
            notices: changes.notices.clone(),
        };
        for file in options
            .resumption
            .iter()
            .flat_map(|resumption| &resumption.inherited)
        {
            let found = rustix::fs::fstat(file).context("fstat")?;
            let mut descriptions = state.descriptions.iter().enumerate();
            if let Ok(offset) = rustix::fs::tell(file)
                && descriptions.any(|(index, open)| {
                    open.identity == (found.st_dev, found.st_ino) && state.standard_stream(index, 1) > Some(0)
                })
            {
                rewind.outputs.push((file.try_clone().context("dup")?, offset));
            }
        }

        if changes.steps.is_empty() && changes.logs.is_empty() && missing_fifos(state).is_empty() {
            return Ok(rewind);
        }

        let (own, other) = UnixStream::pair().context("socketpair")?;
        if fork_orphan()? {
            // The job's former descriptors hold its locks and addresses.
            drop((own, options.resumption.take()));
            if let Err(error) = guard(changes, state, options, &other) {
                notify(&error.to_string());
            }
            process::exit(0);
        }
        drop(other);

        let frame = Incoming::default().wait_frame(rewind.guard.insert(own).as_fd());
        let frame = frame
            .map_err(io::Error::other)
            .context("putting its files back")?;
        match wire::decode(&frame.payload).map_err(|_| Error::Inconsistent)? {
            Report::Applied(store) => rewind.notices.extend(summary(changes, store)),
            Report::Failed(why) => return Err(Error::Refused(why)),
        }

        Ok(rewind)
    }

    /// Makes the changes final.
    pub fn commit(&mut self) {
        self.outputs.clear();
        if let Err(error) = self.finish(&[1]) {
            notify(&format!("its undo log may not have been removed: {error}"));
        }
    }

    /// Sends the guard its last message, and waits for it to exit.
    fn finish(&mut self, message: &[u8]) -> io::Result<()> {
        for (file, offset) in self.outputs.drain(..) {
            rustix::fs::seek(file, SeekFrom::Start(offset))?;
        }
        if let Some(mut guard) = self.guard.take() {
            guard.write_all(message)?;
            guard.shutdown(Shutdown::Write)?;
            guard.read_to_end(&mut Vec::new())?;
        }
        Ok(())
    }
}

impl Drop for Rewind {
    fn drop(&mut self) {
        if let Err(error) = self.finish(&[]) {
            notify(&format!(
                "the changes to files may not have been reverted: {error}"
            ));
        }
    }
}

fn summary(changes: &Changes, store: Option<String>) -> Option<String> {
    let mut parts: Vec<_> = changes
        .steps
        .iter()
        .take(SHOWN_STEPS_MAX)
        .map(ToString::to_string)
        .collect();
    if let more @ 1.. = changes.steps.len() - parts.len() {
        parts.push(format!("and {more} more"));
    }

    let saved = store.map(|directory| format!("; the removed bytes are saved in {directory}"));
    (!parts.is_empty()).then(|| {
        format!(
            "returning files to the checkpoint: {}{}",
            parts.join(", "),
            saved.unwrap_or_default()
        )
    })
}

/// Returns the paths of the job's FIFOs that have been removed since the checkpoint.
fn missing_fifos(state: &State) -> Vec<&Path> {
    let paths = state.channels.iter().filter_map(|channel| match channel {
        Channel::Fifo(fifo) => fifo.path.as_deref().map(as_path),
        _ => None,
    });
    paths.filter(|path| !path.exists()).collect()
}

fn guard(changes: &Changes, state: &State, options: &Options, mut socket: &UnixStream) -> Result<(), Error> {
    // A signal to the restore's process group must not end the guard.
    signals::set_blocked(signals::ALL);
    rustix::process::setsid().context("setsid")?;
    let messages = Status::of(rustix::stdio::stderr())
        .context("standard error")?
        .identity;

    let mut transaction = Transaction::new(Some(BackupStore::new(options.store.clone())));
    let mut fifos = Vec::new();
    let applied = transaction
        .apply(&changes.steps)
        .map_err(|error| Error::Refused(error.to_string()))
        .and_then(|()| {
            for path in missing_fifos(state) {
                rustix::fs::mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).context(path.display())?;
                fifos.push(path);
            }
            Ok(())
        });

    let saved = transaction
        .store
        .as_ref()
        .and_then(BackupStore::directory)
        .map(|path| path.display().to_string());
    let report = applied.map_or_else(
        |error| Report::Failed(error.to_string()),
        |()| Report::Applied(saved.clone()),
    );

    if channel::send_control(socket.as_fd(), 0, &report, None).is_ok() && socket.read_exact(&mut [0]).is_ok()
    {
        let directory = LogDirectory::beside(&options.file);
        directory
            .remove(&changes.logs)
            .context(directory.path().display())?;
        return transaction
            .store
            .map_or(Ok(()), BackupStore::trim)
            .context(options.store.display());
    }

    for path in fifos {
        if let Err(error) = std::fs::remove_file(path) {
            notify(&format!("cannot remove {}: {error}", path.display()));
        }
    }

    let errors = transaction.revert(Some(messages));
    if errors.is_empty() && !changes.steps.is_empty() {
        notify("the restore did not succeed, so its changes to files have been reverted");
    }

    let hint = saved
        .map(|directory| format!("; see {directory}"))
        .unwrap_or_default();
    errors.iter().for_each(|error| notify(&format!("{error}{hint}")));
    transaction
        .store
        .filter(|_| errors.is_empty())
        .map_or(Ok(()), BackupStore::discard)
        .context(options.store.display())
}
