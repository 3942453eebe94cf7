//! Lets a job wait until its new volumes have [the results that home has](afield_confine::copies::seed).
//!
//! The answer to a claim says which volumes are new, so no other job waits for the node. A build directory stays empty, since a
//! few of a build's outputs could only mislead the next one.

use std::ffi::OsString;
use std::path::Path;

use afield_confine::copies::{CopyError, has_seeds, seed};
use afield_link::resources::Volume;
use afield_proto::messages::RunRequest;
use afield_sync::Mutex;
use afield_text::{printable, shell_word};

use super::Export;
use crate::process::copies::selections_of;

/// A failed transfer, and the command that does without the results.
#[derive(Debug, thiserror::Error)]
#[error("a new volume must start with the results that home has: {0}; to start with an empty one, run `{1}`")]
pub(crate) struct SeedError(CopyError, String);

/// The paths of the volumes that were new at a session's last claim, and that no job has since started with.
#[derive(Debug, Default)]
pub(super) struct UnseededVolumes(Mutex<Vec<OsString>>);

impl UnseededVolumes {
    pub(super) fn note(&self, volumes: &[Volume]) {
        let new = volumes.iter().filter(|volume| volume.is_new);
        *self.0.lock() = new.map(|volume| volume.target.clone()).collect();
    }
}

impl Export {
    /// Calls `say` with the messages for the user.
    pub(crate) fn seed_volumes(
        &self,
        request: &RunRequest,
        state: &Path,
        say: &dyn Fn(String),
    ) -> Result<(), SeedError> {
        let unseeded = &self.confinement.loan().unseeded.0;
        for selection in selections_of(request) {
            let is_new = unseeded.lock().contains(&selection.target);
            if is_new && !request.volumes.builds.contains(&selection.target) && has_seeds(selection, state) {
                let home = self.destination(state, request.spawn.umask);
                seed(home, &|request| self.ask_for_copy(request), selection, say).map_err(|error| {
                    let [node, path] = [home.node.as_ref(), selection.target.as_ref()].map(shell_word);
                    SeedError(
                        error,
                        printable(&format!("afield node volumes {node} --remove {path}")),
                    )
                })?;
            }
            unseeded.lock().retain(|target| *target != selection.target);
        }
        Ok(())
    }
}
