//! Logins through ssh, using the user's configuration, keys and jump hosts.

use std::io;

use std::path::Path;
use std::process::{Command, Stdio};

use afield_proto::ssh::{Destination, PLAIN};

use super::askpass::UNANSWERED;
use super::program::Executable;
use super::routes::Route;
use super::{Login, Refusal, Task, last_lines, user_command};

pub(super) const UNKNOWN_HOST: &str = "Host key verification failed";

/// Selects the ssh connection that a login uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection<'a> {
    /// Open a new ssh connection to the node, without connection sharing.
    Own,
    /// Like `Own`, by a route that the configuration no longer has.
    Former(&'a Route),
    /// An ssh master connection that afield has opened, with its control socket at this path. afield keeps
    /// one if ssh had to prompt the user, so that later logins need no prompt.
    Persistent(&'a Path),
    /// Like `Persistent`, but fails instead of logging in if that connection is gone.
    PersistentOnly(&'a Path),
    /// Reuse the master connection that the user's ssh configuration names in `ControlPath`, if there is one.
    Shared,
}

impl Login {
    /// Prepares a non-interactive `ssh` login.
    pub fn by_ssh(
        destination: &str,
        options: &str,
        environment: &[Vec<u8>],
        connection: Connection<'_>,
        task: Task,
    ) -> io::Result<Self> {
        let program = Executable::own()?;
        let mut command = user_command("ssh", environment);
        command.args(PLAIN);
        // With `ControlPersist`, ssh discards the messages of a `ProxyCommand`.
        command.args(["-o", "BatchMode=yes", "-o", "ControlPersist=no"]);
        // This also limits a `ProxyCommand`, which in a first login may be waiting for the user.
        if let Task::Bridge(_, Some(_)) = task {
            command.args(["-o", "ConnectTimeout=20"]);
        }
        command.args(["-o", "ServerAliveInterval=15", "-o", "ControlMaster=no"]);
        match connection {
            // A shared connection may be dead without ssh having noticed yet.
            Connection::Own => command.args(["-o", "ControlPath=none"]),
            Connection::Former(route) => command.args(["-o", "ControlPath=none"]).args(route.options()),
            Connection::Persistent(path) => command.arg("-S").arg(path),
            Connection::PersistentOnly(path) => command.args(["-o", "ProxyCommand=false", "-S"]).arg(path),
            Connection::Shared => &mut command,
        };
        let apart = match options {
            "" => "--own-account".to_owned(),
            _ => super::apart((), options)? + " --own-account",
        };
        let destination = Destination::of(destination);
        command
            .args(destination.arguments())
            .arg(program.script(task, &apart));
        let shown = destination.to_string();
        let failed = move |words: &str| ssh_failed(&shown, words);
        Self::new(command, program, String::new(), task, Box::new(failed))
    }
}

/// Returns whether a command's output shows that an ssh server has not accepted its login.
pub(super) fn is_denial(words: &str) -> bool {
    [
        UNANSWERED,
        "Permission denied (",
        "Too many authentication failures",
    ]
    .iter()
    .any(|phrase| words.contains(phrase))
}

/// Turns the output of a failed ssh command into an error. For common failures, the error suggests a remedy.
fn ssh_failed(destination: &str, words: &str) -> Refusal {
    let prompt = words.lines().find(|line| line.contains(UNANSWERED));
    // After a jump host's denial, the outer ssh adds lines about its closed connection.
    let cause = prompt.or_else(|| words.lines().find(|line| line.contains("Permission denied (")));
    let shown = cause.map_or_else(|| last_lines(words), str::to_owned);
    let is_denied = is_denial(words) || words.contains("Permission denied");
    let asks = is_denied || words.contains(UNKNOWN_HOST);

    let why = if words.contains(UNKNOWN_HOST) {
        format!(
            "ssh does not know that machine's key, or it has changed ({shown}): `ssh {destination} true` shows details and prompts you"
        )
    } else if is_denied {
        format!(
            "ssh could not log in without prompting ({shown}): run a job with `--on` on a terminal, use a key \
             that `ssh-add` has loaded, or open a shared connection first (ControlMaster of ssh_config(5)), \
             so that `ssh {destination} true` does not prompt"
        )
    } else if words.starts_with("usage: ssh") {
        "ssh does not accept this address: write ssh://[USER@]HOST[:PORT], with an IPv6 address in brackets"
            .to_owned()
    } else if shown.is_empty() {
        "ssh exited without a message".to_owned()
    } else {
        format!("ssh: {}", shown.strip_prefix("ssh: ").unwrap_or(&shown))
    };
    Refusal {
        why,
        needs_prompt: asks,
        is_rejected: shown.contains("Permission denied"),
    }
}

/// Returns whether the user's ssh configuration has a live shared connection to `destination`.
pub fn is_shared(destination: &str, environment: &[Vec<u8>]) -> bool {
    let mut command = user_command("ssh", environment);
    command
        .args(["-O", "check"])
        .args(Destination::of(destination).arguments());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Closes a persistent ssh master connection.
pub fn close_master(connection: &Path) {
    control_master(connection, "exit");
}

/// Makes a master connection take no further logins, and end with its current ones.
pub fn retire_master(connection: &Path) {
    control_master(connection, "stop");
}

fn control_master(connection: &Path, order: &str) {
    let mut command = Command::new("ssh");
    command
        .arg("-S")
        .arg(connection)
        .args(["-O", order, "--", "node"]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // The connection may already be gone.
    let _ = command.status();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_include_remedies() {
        let failure = |words: &str| ssh_failed("h", words);
        assert!(
            failure("x\nme@h: Permission denied (publickey).\n")
                .why
                .contains("ssh-add")
        );
        assert!(
            failure("Host key verification failed.\n")
                .why
                .contains("`ssh h true`")
        );
        assert!(failure("Host key verification failed.\n").needs_prompt && !failure("lost").needs_prompt);
        assert_eq!(failure("a\n\nb\nc\n").why, "ssh: b; c");
        assert_eq!(failure("ssh: connect to host h\n").why, "ssh: connect to host h");
    }
}
