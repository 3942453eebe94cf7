//! Has a starting job's volumes prepared, with regard to the jobs of other sessions.

use std::ffi::OsString;

use afield_link::resources::Project;
use afield_proto::messages::{ToDeputy, VolumeChoices};
use afield_rpc::CallError;

use super::Listener;
use crate::session::Session;
use crate::session::export::VolumeError;

impl Listener {
    /// Returns the refusal if the job cannot start, and adds its other messages to `notices`.
    pub(super) fn prepare_volumes(
        &self,
        session: &Session,
        choices: &VolumeChoices,
        notices: &mut Vec<String>,
    ) -> Option<ToDeputy> {
        let former_user = |target: &OsString, project: Project| {
            let is_former = |(path, other): &(OsString, Project)| path == target && !other.is_same(project);
            let sessions = self.sessions();
            sessions
                .iter()
                .filter(|it| {
                    it.link.name() == session.link.name() && it.export.claims().iter().any(is_former)
                })
                .flat_map(|it| it.guests.all_deputies())
                .find(|deputy| !deputy.phase().is_ending())
                .map(|deputy| deputy.pid)
        };

        let state = &self.connections.options.state;
        match session
            .export
            .prepare_volumes(choices, &former_user, state, notices)
        {
            // The start fails too, in a way that lets the job try another session.
            Ok(()) | Err(VolumeError::Call(CallError::ServerLost)) => None,
            Err(VolumeError::Undecided(volumes)) => Some(ToDeputy::Outlasted(volumes)),
            Err(error) => Some(ToDeputy::Refused(error.to_string())),
        }
    }
}
