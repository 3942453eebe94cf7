//! Remembers which credentials each node has rejected. Servers ban an address after a few such logins, so only a user's command
//! may repeat one.
//!
//! Logins to one node overlap, and end in any order. A rejection therefore says nothing about other credentials.

use std::collections::HashMap;
use std::os::unix::net::UnixStream;
use std::path::Path;

use afield_dial::login::Refusal;
use afield_dial::login::credentials::Credentials;
use afield_dial::nodes::NodeError;
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_sync::Mutex;

const REJECTED_MAX: usize = 64;

pub(crate) struct Rejections {
    runtime: RuntimeDir,
    /// The credentials that each node has rejected since its last successful login, newest first.
    places: Mutex<HashMap<Place, Vec<Credentials>>>,
}

impl Rejections {
    pub(super) fn new(runtime: RuntimeDir) -> Self {
        Self {
            runtime,
            places: Mutex::default(),
        }
    }

    /// Records the outcome of a login.
    pub(super) fn note<T>(&self, place: &Place, credentials: &Credentials, outcome: &Result<T, Refusal>) {
        match outcome {
            Ok(_) => self.forget(place),
            Err(refusal) if refusal.needs_prompt || refusal.is_rejected => {
                let mut places = self.places.lock();
                let rejected = places.entry(place.clone()).or_default();
                rejected.retain(|other| other != credentials);
                rejected.insert(0, credentials.clone());
                rejected.truncate(REJECTED_MAX);
            }
            Err(_) => {}
        }
    }

    pub(super) fn forget(&self, place: &Place) {
        self.places.lock().remove(place);
    }

    pub(super) fn contains(&self, place: &Place, credentials: &Credentials) -> bool {
        (self.places.lock().get(place)).is_some_and(|rejected| rejected.contains(credentials))
    }

    /// Fails if a login has been rejected, and neither another has succeeded nor the user has logged in since.
    pub(crate) fn check(&self, place: &Place, name: &str) -> Result<(), NodeError> {
        let has_logged_in =
            || matches!(place, Place::Ssh(url, _) if has_master(&self.runtime.ssh_connection(url)));
        let is_rejected = self.places.lock().contains_key(place);
        match is_rejected && !has_logged_in() {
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
