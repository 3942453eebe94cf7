//! `afield node pod`: the launcher of nodes in Kubernetes. It creates a pod if necessary, says why that is not running
//! yet, and becomes `kubectl exec`.

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Parser;
use serde_json::{Value, json};
use thiserror::Error;

use crate::cli::nodes::Pod;
use crate::contact::test_job::{self, Interruptions};
use crate::failure::{Failure, error_text};
use crate::output::output;
use crate::sys;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of messages that are remembered, so that each is shown once.
const SHOWN_MAX: usize = 1024;

#[derive(Debug, Error)]
enum PodError {
    #[error("cannot run `kubectl`: {}; install it in PATH", error_text(.0))]
    Start(#[from] io::Error),
    #[error("{0}")]
    Kubectl(String),
    #[error("`kubectl` printed no JSON: {0}")]
    Output(#[from] serde_json::Error),
    #[error("pod {name} did not start: {why}")]
    Ended { name: String, why: String },
    #[error("the wait for the pod was interrupted")]
    Interrupted,
}

/// Returns the command that provides pods with these `options` of `afield node pod`.
pub fn launcher(options: &[String]) -> Result<Vec<String>, Failure> {
    let words = std::iter::once("afield node pod").chain(options.iter().map(String::as_str));
    let pod = Pod::try_parse_from(words).map_err(|error| {
        let text = error.to_string();
        let why = text.lines().next().unwrap_or_default();
        let why = why.trim_start_matches("error: ");
        failure!("--kubernetes: {why} (see `afield node pod --help`)")
    })?;
    if pod.patch.as_ref().is_some_and(|path| path.is_relative()) {
        bail!("--patch is read whenever a pod is created: give its absolute path");
    }

    // A name in PATH survives an upgrade.
    let program = std::env::current_exe().map_err(Failure::io)?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&path).find_map(|directory| directory.join("afield").canonicalize().ok());
    let program = match found.as_ref() == Some(&program) {
        true => "afield".into(),
        false => program.to_string_lossy(),
    };
    let own = [&program, "node", "pod"].map(String::from);
    Ok(own.into_iter().chain(options.iter().cloned()).collect())
}

/// Connects the standard streams to a shell in the pod.
pub fn shell(pod: &Pod) -> Result<(), Failure> {
    let interruptions = Interruptions::defer().map_err(Failure::io)?;
    let launch = Launch::new(pod, interruptions);
    if pod.print {
        return output(&format!("{:#}\n", launch.manifest().map_err(Failure::internal)?));
    }

    if let Err(error) = launch.await_running() {
        // Otherwise the pod would start without a job.
        let pending = format!(
            "--field-selector=metadata.name={},status.phase=Pending",
            launch.name
        );
        if let Err(error) = launch.delete(&["--wait=false", &pending]) {
            tracing::debug!("{error}");
        }
        return Err(Failure::internal(error));
    }

    let arguments = launch.arguments(&["exec", "-i", "--container=node", &launch.name, "--", "sh"]);
    launch.interruptions.allow();
    let command: Vec<OsString> = std::iter::once("kubectl".into()).chain(arguments).collect();
    Err(Failure::internal(PodError::Start(sys::process::execute(
        &command,
    ))))
}

struct Launch<'a> {
    pod: &'a Pod,
    name: String,
    /// The agent sends `SIGTERM` when no job waits any more.
    interruptions: Interruptions,
}

impl<'a> Launch<'a> {
    fn new(pod: &'a Pod, interruptions: Interruptions) -> Self {
        // The name is stable, so that the agent finds its node again after a lost connection.
        let mut hasher = DefaultHasher::new();
        let (user, host) = (rustix::process::getuid().as_raw(), rustix::system::uname());
        (
            user,
            host.nodename(),
            &pod.cpus,
            &pod.memory,
            &pod.image,
            &pod.fuse,
            &pod.patch,
        )
            .hash(&mut hasher);
        let instance = std::env::var("AFIELD_INSTANCE").unwrap_or_else(|_| "1".to_owned());

        Self {
            pod,
            name: format!("afield-{:016x}-{instance}", hasher.finish()),
            interruptions,
        }
    }

    fn manifest(&self) -> Result<Value, PodError> {
        let pod = self.pod;
        // Kubernetes uses Go's names.
        let architecture = match afield_linux::arch::NAME {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let unconfined = json!({"type": "Unconfined"});
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": self.name, "labels": {"app.kubernetes.io/name": "afield-node"}},
            "spec": {
                "hostUsers": false,
                "restartPolicy": "Never",
                "automountServiceAccountToken": false,
                // Time for processes to move away when the pod is deleted or evicted.
                "terminationGracePeriodSeconds": 120,
                "nodeSelector": {"kubernetes.io/os": "linux", "kubernetes.io/arch": architecture},
                "containers": [{
                    "name": "node",
                    "image": pod.image,
                    // Kubernetes reduces `$$` to `$`.
                    "command": ["sh", "-c", include_str!("pod.sh").replace('$', "$$")],
                    "securityContext": {
                        "procMount": "Unmasked",
                        "seccompProfile": unconfined,
                        "appArmorProfile": unconfined,
                    },
                    "resources": {"limits": {"cpu": pod.cpus, "memory": pod.memory, &pod.fuse: "1"}},
                }],
            },
        });

        let Some(patch) = &self.pod.patch else {
            return Ok(manifest);
        };
        let patch = format!("--patch-file={}", patch.display());
        self.query(&["patch", "--local", "-f", "-", &patch], &manifest.to_string())
    }

    fn await_running(&self) -> Result<(), PodError> {
        let (mut is_created, mut shown) = (false, HashSet::new());
        loop {
            let found = self.query(&["get", "pod", &self.name, "--ignore-not-found"], "")?;
            let is_deleted = !found["metadata"]["deletionTimestamp"].is_null();
            let reasons = match found["status"]["phase"].as_str() {
                Some("Running") if !is_deleted => return Ok(()),
                Some("Running") => vec!["waiting until its predecessor has ended".to_owned()],
                Some("Pending") => self.reasons(&found),
                phase if is_created => {
                    let why = self.reasons(&found).pop().or(phase.map(String::from));
                    let (name, why) = (
                        self.name.clone(),
                        why.unwrap_or_else(|| "it was deleted".to_owned()),
                    );
                    return Err(PodError::Ended { name, why });
                }
                phase => {
                    if phase.is_some() {
                        self.delete(&[&self.name, "--wait=true", "--ignore-not-found"])?;
                    }
                    self.kubectl(&["create", "-f", "-"], &self.manifest()?.to_string())?;
                    is_created = true;
                    continue;
                }
            };

            if shown.len() >= SHOWN_MAX {
                shown.clear();
            }
            for reason in reasons.into_iter().filter(|reason| shown.insert(reason.clone())) {
                // The agent reads these lines, and shows each as a notice.
                writeln!(io::stderr(), "pod {}: {reason}", self.name)?;
            }
            if self.interruptions.arrive_within(POLL_INTERVAL) {
                return Err(PodError::Interrupted);
            }
        }
    }

    /// Returns the events of a pod, oldest first, or what its status says if the user may not list events.
    fn reasons(&self, pod: &Value) -> Vec<String> {
        let Some(uid) = pod["metadata"]["uid"].as_str() else {
            return Vec::new();
        };
        let selector = format!("--field-selector=involvedObject.uid={uid}");
        let events = self.query(&["get", "events", &selector], "");

        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let entries = match events.inspect_err(|error| tracing::debug!("{error}")) {
            Ok(events) => list(&events["items"]),
            Err(_) => {
                let status = &pod["status"];
                let waiting = status["containerStatuses"][0]["state"]["waiting"].clone();
                [list(&status["conditions"]), vec![waiting, status.clone()]].concat()
            }
        };
        let describe = |entry: &Value| {
            Some(format!(
                "{}: {}",
                entry["reason"].as_str()?,
                entry["message"].as_str()?
            ))
        };
        entries.iter().filter_map(describe).collect()
    }

    /// Deletes pods. A kuberc may make `kubectl` ask first, and it then succeeds without deleting anything.
    fn delete(&self, arguments: &[&str]) -> Result<(), PodError> {
        self.kubectl(
            &[&["delete", "pods", "--interactive=false"], arguments].concat(),
            "",
        )
        .map(drop)
    }

    /// Returns the object that `kubectl` prints, or `null` if there is none.
    fn query(&self, arguments: &[&str], input: &str) -> Result<Value, PodError> {
        let printed = self.kubectl(&[arguments, &["--output=json"]].concat(), input)?;
        Ok(match printed.is_empty() {
            true => Value::Null,
            false => serde_json::from_slice(&printed)?,
        })
    }

    /// Runs `kubectl` without the standard streams, which belong to the shell in the pod.
    fn kubectl(&self, arguments: &[&str], input: &str) -> Result<Vec<u8>, PodError> {
        let mut child = Command::new("kubectl")
            .args(self.arguments(arguments))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;

        // It reads all of a manifest before it prints anything. If it does not, its own message says why.
        let written = child.stdin.take().map(|mut it| it.write_all(input.as_bytes()));
        let result = child.wait_with_output()?;
        if !result.status.success() {
            let why = test_job::reason(&result.stderr, result.status);
            return Err(PodError::Kubectl(why));
        }
        Ok(written.transpose().map(|_| result.stdout)?)
    }

    fn arguments(&self, arguments: &[&str]) -> Vec<OsString> {
        let options = [("namespace", &self.pod.namespace), ("context", &self.pod.context)].into_iter();
        let options =
            options.filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?).into()));
        options.chain(arguments.iter().map(OsString::from)).collect()
    }
}
