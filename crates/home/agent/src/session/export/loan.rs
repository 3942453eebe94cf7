//! Home's record of the node's directories that a session has, which its next job renews or replaces.

use std::collections::HashMap;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use afield_link::resources::{Claims, NodeResources, Volume};
use afield_rpc::CallError;
use afield_sync::{Mutex, rank};
use afield_view::View;

use super::Export;
use super::node_directories::Stamp;
use super::seeds::UnseededVolumes;
use super::unused_volumes::UnusedVolumes;
use super::volume_projects::claims_of;

#[derive(Debug, Default)]
pub(crate) struct Loan {
    /// Held during a renewal, so that jobs which start together replace the volumes once.
    renewing: Mutex<(), rank::SessionTask>,
    state: Mutex<State>,
    drivers: Stamp,
    pub(super) unused: UnusedVolumes,
    pub(super) unseeded: UnseededVolumes,
    /// For each build directory, the time of home's last program that the node knows of.
    pub(super) home_builds_ns: Mutex<HashMap<PathBuf, i128>>,
}

#[derive(Debug, Default)]
struct State {
    resources: Arc<NodeResources>,
    /// `None` if home does not know what the sandbox has mounted.
    stamp: Option<Stamp>,
    /// The claims that the volumes are known to satisfy.
    settled: Claims,
    /// The claims that went with the volumes' replacement, until a job reports their result.
    claimed: Option<Claimed>,
}

/// Claims of volumes, and the node's answer.
pub(super) type Claimed = (Claims, Result<Vec<Volume>, String>);

impl State {
    fn new(view: &View) -> Self {
        Self {
            resources: Arc::new(view.resources.clone()),
            stamp: Some(Stamp::of(view)),
            settled: Claims::new(),
            claimed: None,
        }
    }
}

impl Loan {
    /// `view` is that of the session's first job.
    pub(super) fn new(view: &View) -> Self {
        Self {
            renewing: Mutex::default(),
            state: Mutex::new(State::new(view)),
            drivers: Stamp::of_drivers(view),
            unused: UnusedVolumes::default(),
            unseeded: UnseededVolumes::default(),
            home_builds_ns: Mutex::default(),
        }
    }

    /// Returns what the session's present jobs use of the node. Unlike the session's view, it has their volumes.
    pub(crate) fn resources(&self) -> Arc<NodeResources> {
        Arc::clone(&self.state.lock().resources)
    }

    pub(super) fn settled(&self) -> Claims {
        self.state.lock().settled.clone()
    }

    pub(super) fn take_claimed(&self) -> Option<Claimed> {
        self.state.lock().claimed.take()
    }

    pub(super) fn settle(&self, claims: Claims) {
        self.state.lock().settled = claims;
    }
}

impl Export {
    /// Reserves the devices and directories of a job's `view` in this session. Returns false if the job needs a new one.
    ///
    /// If the session has other volumes, or home has replaced a directory above one, they are replaced, provided that
    /// the session `is_vacant`. `send_paths` is called just before that.
    ///
    /// A session with running jobs has not returned its loan. If its node is silent, as after a change of network, a contained job
    /// therefore stays, and waits for the link as they do. A new session would give it a second container beside theirs.
    pub(crate) fn renew_loan(
        &self,
        view: &View,
        state_directory: &Path,
        is_vacant: impl Fn() -> bool,
        is_connected: bool,
        send_paths: impl FnOnce(),
    ) -> Result<bool, CallError> {
        let (loan, node) = (self.confinement.loan(), self.link.node());
        let _renewing = loan.renewing.lock();

        // A project's running container is worth more than the libraries that home has installed since.
        let has_container = || view.resources.is_contained && !is_vacant();
        if loan.drivers != Stamp::of_drivers(view) && !has_container() {
            return Ok(false);
        }

        let wanted = State::new(view);
        let is_same = |state: &State| state.resources == wanted.resources && state.stamp == wanted.stamp;
        let is_current = is_same(&loan.state.lock());
        let renew = || match node.renew_loan() {
            Err(CallError::TimedOut { .. }) if has_container() => Ok(true),
            answer => answer,
        };
        if is_current && (!is_connected && has_container() || renew()?) {
            return Ok(true);
        }
        if !view.has_replaceable_volumes() || !is_vacant() {
            return Ok(false);
        }

        loan.state.lock().stamp = None;
        // After a failure, the job tries again, and tells the user.
        let claims = claims_of(&view.resources, state_directory).ok();
        send_paths();
        let volumes = view.resources.directories.clone();
        let Some(answer) = node.replace_volumes(volumes, claims.clone().unwrap_or_default())? else {
            return Ok(false);
        };

        *loan.state.lock() = State {
            claimed: claims.map(|claims| (claims, answer)),
            ..wanted
        };
        Ok(true)
    }
}
