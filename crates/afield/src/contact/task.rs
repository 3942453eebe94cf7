//! Runs afield on a node outside a session.

use std::cell::Cell;

use afield_dial::login::messages::Messages;
use afield_dial::login::ssh::Connection;
use afield_dial::login::{Login, Refusal, Task};
use afield_proto::place::Place;
use afield_proto::progress;
use afield_proto::runtime::RuntimeDir;

use crate::failure::error_text;

/// Runs `task` through a separate login, and returns its report. Returns `None` if the node gives home no shell.
pub fn run_task(
    place: &Place,
    name: &str,
    runtime: &RuntimeDir,
    task: Task,
) -> Result<Option<Vec<u8>>, Refusal> {
    let environment = afield_home_sys::process::environment();
    let environment: Vec<_> = environment.into_iter().map(|entry| entry.into_bytes()).collect();
    let login = match place {
        Place::Ssh(url, _) => {
            let socket = runtime.ssh_connection(url);
            let connection = match socket.exists() {
                true => Connection::Persistent(&socket),
                false => Connection::Shared,
            };
            Login::by_ssh(url, "", &environment, connection, task)
        }
        Place::Shell(shell) => Login::by_shell(shell, &environment, task),
        Place::Tcp { .. } | Place::Embedded => return Ok(None),
    };

    let seen = Cell::new(0);
    let show = |messages: &Messages| {
        let (lines, count) = messages.since(seen.get());
        seen.set(count);
        for line in lines {
            afield_proto::print_notice(format!("node {name}: {line}"));
        }
        Ok(())
    };

    // The command ends with its input, or at the latest with this process.
    let (_command, mut shell) = login.and_then(Login::start).map_err(|error| error_text(&error))?;
    let log_in = || match place {
        // A launcher may wait in a batch queue.
        Place::Shell(_) => shell.await_shell(None, &show),
        _ => shell.await_attended_shell(&show),
    };
    progress::during(|| format!("node {name}: logging in"), log_in)?;
    progress::during(
        || format!("node {name}: running afield there"),
        || shell.report(task),
    )
    .map(Some)
}
