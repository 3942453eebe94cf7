//! Lets a reconnection use the ssh-agent of the user's latest job, since a session outlasts the login from which it was opened.
//!
//! Only the variables that authenticate are replaced. Others, such as `PATH` and `KUBECONFIG`, may choose the machine.

use std::collections::HashMap;

use afield_proto::place::Place;
use afield_sync::Mutex;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use super::variable;

const SOCKET: &str = "SSH_AUTH_SOCK";

/// The variables for keys, Kerberos tickets and graphical prompts.
const VARIABLES: [&str; 8] = [
    SOCKET,
    "KRB5CCNAME",
    "SSH_ASKPASS",
    "SSH_ASKPASS_REQUIRE",
    "DISPLAY",
    "WAYLAND_DISPLAY",
    "XAUTHORITY",
    "DBUS_SESSION_BUS_ADDRESS",
];

const RECENT_MAX: usize = 8;

/// The entries of an environment by which ssh authenticates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials(Vec<Vec<u8>>);

impl Credentials {
    pub fn of(environment: &[Vec<u8>]) -> Self {
        let mut entries = Vec::from_iter(environment.iter().filter(|it| authenticates(it)).cloned());
        entries.sort();
        Self(entries)
    }

    /// Returns `environment` with these credentials in place of its own.
    pub fn apply(&self, environment: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let others = environment.iter().filter(|entry| !authenticates(entry));
        others.chain(&self.0).cloned().collect()
    }

    /// Returns whether they name an ssh-agent that has ended.
    pub fn have_expired(&self) -> bool {
        variable(&self.0, SOCKET).is_some_and(|path| !path.is_empty()) && !self.have_agent()
    }

    /// Returns whether they name an ssh-agent that is running.
    pub fn have_agent(&self) -> bool {
        let connect = |path: &[u8]| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
            net::connect(socket, &SocketAddrUnix::new(path)?)
        };
        variable(&self.0, SOCKET).is_some_and(|path| matches!(connect(path), Ok(()) | Err(Errno::AGAIN)))
    }
}

fn authenticates(entry: &[u8]) -> bool {
    let name = entry.split(|byte| *byte == b'=').next();
    VARIABLES.iter().any(|known| Some(known.as_bytes()) == name)
}

/// The credentials of each node's recent jobs, newest first.
#[derive(Default)]
pub struct RecentCredentials(Mutex<HashMap<Place, Vec<Credentials>>>);

impl RecentCredentials {
    /// Records those of a new job.
    pub fn note(&self, place: &Place, environment: &[Vec<u8>]) {
        let (credentials, mut all) = (Credentials::of(environment), self.0.lock());
        let recent = all.entry(place.clone()).or_default();

        recent.retain(|other| *other != credentials);
        recent.insert(0, credentials);
        recent.truncate(RECENT_MAX);
    }

    /// Chooses those for a reconnection. A job from cron, or from a login that has ended, does not displace a running ssh-agent.
    pub fn choose(&self, place: &Place) -> Option<Credentials> {
        let recent = self.0.lock().get(place)?.clone();
        let best = recent.iter().find(|it| it.have_agent());
        best.or_else(|| recent.iter().find(|it| !it.have_expired()))
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn the_latest_running_agent_is_chosen() {
        let directory = tempfile::tempdir().unwrap();
        let (recent, place) = (RecentCredentials::default(), Place::Embedded);
        let log_in = |name: &str| {
            let path = directory.path().join(name);
            let environment = [format!("{SOCKET}={}", path.display()).into_bytes()];
            UnixListener::bind(&path)
                .map(|agent| (agent, path, environment))
                .unwrap()
        };
        let (morning, noon) = (log_in("morning"), log_in("noon"));

        recent.note(&place, &morning.2);
        recent.note(&place, &noon.2);
        recent.note(&place, &[b"PATH=/bin".to_vec()]);
        assert_eq!(recent.choose(&place), Some(Credentials::of(&noon.2)));

        std::fs::remove_file(&noon.1).unwrap();
        assert_eq!(recent.choose(&place), Some(Credentials::of(&morning.2)));
    }

    #[test]
    fn only_the_variables_that_authenticate_are_replaced() {
        let split = |text: &str| Vec::from_iter(text.split(' ').map(|it| it.as_bytes().to_vec()));
        let new = Credentials::of(&split("PATH=/new KRB5CCNAME=new DISPLAYS=new"));
        assert_eq!(
            new.apply(&split("DISPLAY=old PATH=/old KRB5CCNAME=old")),
            split("PATH=/old KRB5CCNAME=new")
        );
    }
}
