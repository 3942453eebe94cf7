//! Starts one of a job's programs on the node chosen for it. The process at home executes afield instead of
//! the program. A [`Dispatch`] argument tells afield which node to use.

use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use afield_deputy::rerun::Policy;
use afield_deputy::run::{self, Job, Stopped};
use afield_home_sys::process;
use afield_link::wire;
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

use crate::{Spread, sys};

/// The internal subcommand that starts one of a job's programs on a node. A process at home is made to
/// execute this subcommand instead of the program. The arguments are the encoded `Dispatch`, the program's
/// path, and the program's own arguments including `argv[0]`.
pub const SUBCOMMAND: &str = "spread-program";

/// The parameters for starting a program on a node: which node to use, and how to fall back to home.
///
/// A process at home executes afield in place of the program, with this value as a command-line argument.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dispatch {
    /// The node on which to start the program.
    pub place: Place,
    /// The target node's user-visible name.
    pub place_name: String,
    /// The pid of the afield process that assigned this program to a node.
    pub supervisor: Pid,
    /// True if the user asked for extra diagnostic messages with `afield run --verbose`.
    pub verbose: bool,
    /// Maximum number of times to restart the program after losing its node (`run --retry`). These restarts
    /// may repeat side effects.
    pub retries: u32,
    /// Whether the program waits for another node after a loss, instead of running at home.
    pub avoids_home: bool,
    /// The store for the files that a lost run has not finished, if the program can reach it.
    pub store: Option<OsString>,
    /// The runtime directory through which to reach the agent.
    pub runtime: Vec<u8>,
    /// A marker for the `execve` that runs a program at home after the program has failed to start on a node.
    /// The marker is passed as the unused fourth argument. The job's scheduler intercepts the call, and so
    /// learns of the failure.
    pub fallback_token: u64,
}

impl Dispatch {
    /// Creates the parameters for starting one of a job's programs on the node `place`.
    ///
    /// Only the job's scheduler process may call this function, because the result names the caller as the
    /// scheduler.
    pub(crate) fn new(spread: &Spread, NamedNode { place, name }: &NamedNode, fallback_token: u64) -> Self {
        Self {
            place: place.clone(),
            place_name: name.clone(),
            verbose: spread.verbose,
            retries: spread.retries,
            avoids_home: spread.avoids_home,
            // Files outside the granted paths of a jail do not outlast it.
            store: spread.jail.is_none().then(|| spread.store.clone().into()),
            runtime: spread
                .jail
                .as_ref()
                .map_or(spread.runtime.path(), |jail| &jail.directory)
                .as_os_str()
                .as_bytes()
                .to_vec(),
            supervisor: Pid::current(),
            fallback_token,
        }
    }

    /// Encodes the parameters for starting the program on its node as one command-line argument.
    pub fn encode(&self) -> Result<CString, wire::WireError> {
        Ok(CString::new(BASE64_STANDARD.encode(wire::encode(self)?)).unwrap_or_default())
    }

    pub(crate) fn decode(text: &[u8]) -> Option<Self> {
        wire::decode(&BASE64_STANDARD.decode(text).ok()?).ok()
    }
}

/// Runs a program on its assigned node, or at home if that fails. This is the entry point when afield is
/// executed in place of the program. Returns only if both attempts fail or the arguments are invalid.
pub fn main(words: Vec<OsString>) -> Result<Infallible, String> {
    let mut words = words.into_iter();
    let order = words.next().and_then(|text| Dispatch::decode(&text.into_vec()));
    let (Some(order), Some(program)) = (order, words.next()) else {
        return Err(format!(
            "`{SUBCOMMAND}` is for programs that `run --spread` sends to nodes"
        ));
    };

    let back = order.fallback_token;
    let job = Job {
        containment: None,
        program: Some(program.clone()),
        command: words.collect(),
        place: order.place,
        is_named: true,
        place_name: order.place_name,
        supervisor: Some(order.supervisor),
        instances: 1,
        view: Default::default(),
        verbose: order.verbose,
        stay: false,
        allows_lost_workers: false,
        holdings: None,
        download: [].into(),
        copies: Vec::new(),
        project_volumes: None,
        needs_clock: false,
        volumes: Default::default(),
        wants_advice: false,
        remedies: None,
        rerun: Some(Policy {
            automatic: true,
            retries: order.retries,
            store: order.store.map(Into::into),
        }),
        runtime: RuntimeDir::at(OsString::from_vec(order.runtime)),
        // An agent started here would inherit the supervisor's filter, as would all its jobs.
        agent_arguments: None,
    };

    let stopped = run::attempt(&job);

    let text = |word: OsString| CString::new(word.into_vec()).unwrap_or_default();
    let arguments: Vec<CString> = job.command.iter().cloned().map(text).collect();
    let program = text(program);
    let why = match stopped {
        Stopped::NotStarted(why) | Stopped::DeviceBusy(why) => why,
        Stopped::Lost(why) => {
            crate::rerun::run_again(job, &program, &arguments, back, order.avoids_home, why)
        }
    };

    let why = CString::new(why).unwrap_or_default();
    let errno = sys::execute_with_token(&program, &arguments, &process::environment(), back, &why);
    Err(format!(
        "{}: {}",
        program.to_string_lossy(),
        std::io::Error::from_raw_os_error(errno)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_read_back() {
        let order = Dispatch {
            place: Place::Ssh("ssh://host".to_owned(), String::new()),
            place_name: "far".to_owned(),
            supervisor: Pid::new(7),
            verbose: true,
            retries: 2,
            avoids_home: true,
            store: Some("/state".into()),
            runtime: b"/run/\xff".to_vec(),
            fallback_token: 0x0123_4567_89ab_cdef,
        };
        let text = order.encode().unwrap();
        let again = Dispatch::decode(text.as_bytes()).unwrap();
        assert_eq!(format!("{order:?}"), format!("{again:?}"));
        for wrong in [&b""[..], b"0", b"zz", b"00"] {
            assert!(Dispatch::decode(wrong).is_none(), "{wrong:?}");
        }
    }
}
