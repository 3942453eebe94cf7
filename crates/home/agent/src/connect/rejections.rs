//! Remembers which nodes have rejected a login. Servers ban an address after a few such logins, so only a user's command
//! may repeat one.

use std::collections::HashSet;
use std::os::unix::net::UnixStream;
use std::path::Path;

use afield_dial::login::Refusal;
use afield_dial::nodes::NodeError;
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_sync::Mutex;

pub(crate) struct Rejections {
    runtime: RuntimeDir,
    places: Mutex<HashSet<Place>>,
}

impl Rejections {
    pub(super) fn new(runtime: RuntimeDir) -> Self {
        Self {
            runtime,
            places: Mutex::default(),
        }
    }

    /// Records the outcome of a login.
    pub(super) fn note<T>(&self, place: &Place, outcome: &Result<T, Refusal>) {
        match outcome {
            Ok(_) => self.forget(place),
            Err(refusal) if refusal.needs_prompt || refusal.is_rejected => {
                _ = self.places.lock().insert(place.clone())
            }
            Err(_) => {}
        }
    }

    pub(super) fn forget(&self, place: &Place) {
        self.places.lock().remove(place);
    }

    pub(super) fn contains(&self, place: &Place) -> bool {
        self.places.lock().contains(place)
    }

    /// Fails if the last login was rejected, and the user has not logged in since.
    pub(crate) fn check(&self, place: &Place, name: &str) -> Result<(), NodeError> {
        let has_logged_in =
            || matches!(place, Place::Ssh(url, _) if has_master(&self.runtime.ssh_connection(url)));
        match self.contains(place) && !has_logged_in() {
            true => Err(NodeError::Login {
                node: name.to_owned(),
                refusal: needs_login(name),
            }),
            false => Ok(()),
        }
    }
}

/// Returns whether an ssh master connection listens on `socket`.
pub(super) fn has_master(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok()
}

pub(super) fn needs_login(name: &str) -> Refusal {
    let name = match name.contains('\\') {
        true => format!("'{name}'"),
        false => name.to_owned(),
    };
    Refusal {
        why: format!("ssh cannot log in by itself: run `afield node login {name}` on a terminal"),
        needs_prompt: true,
        is_rejected: true,
    }
}
