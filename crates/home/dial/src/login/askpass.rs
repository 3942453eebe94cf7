//! Keeps ssh from sending empty passwords, which count as failed logins and can lock an account.
//!
//! `BatchMode` does not reach the ssh processes that `ProxyJump`, `ProxyCommand` or a launch command start.
//! Without a terminal they send an empty password, even if their `SSH_ASKPASS` program fails. So afield acts as
//! that program, and kills the ssh that asks.

use std::env;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use afield_home_sys::process::session;
use afield_linux::Pid;
use rustix::process::{Signal, getppid, kill_process};

/// Precedes an unanswered prompt in the login's standard error.
pub(super) const UNANSWERED: &str = "no terminal for ssh's prompt";

/// Starts the executable's path in `SSH_ASKPASS`. That variable takes no arguments, and another variable would
/// also reach the afield commands that the login runs.
const PREFIX: &str = "/./././";

/// The variable that holds the user's own `SSH_ASKPASS` program, if ssh would have used it.
const USERS_PROGRAM: &str = "AFIELD_SSH_ASKPASS";

/// Makes every ssh below `command` that has no terminal send its prompts to [`answer`].
pub(super) fn install(command: &mut Command) {
    let value = |name: &str| {
        let (_, value) = command.get_envs().find(|(other, _)| *other == name)?;
        value.filter(|value| !value.is_empty()).map(OsString::from)
    };
    let (display, policy) = (value("DISPLAY"), value("SSH_ASKPASS_REQUIRE").unwrap_or_default());
    let has_screen = display.is_some() || value("WAYLAND_DISPLAY").is_some();
    let users = value("SSH_ASKPASS").filter(|_| policy == "force" || has_screen && policy != "never");

    let mut own = OsString::from(PREFIX);
    match env::current_exe() {
        Ok(path) if path.exists() => own.push(path),
        // An upgrade has replaced the file.
        _ => own.push(format!("proc/{}/exe", std::process::id())),
    }

    // Unlike `SSH_ASKPASS_REQUIRE=force`, a display works before OpenSSH 8.4, and lets sshpass(1) answer.
    command
        .env("SSH_ASKPASS", own)
        .env("DISPLAY", display.unwrap_or_else(|| "none".into()))
        .env_remove("SSH_ASKPASS_REQUIRE")
        .envs(users.map(|program| (USERS_PROGRAM, program)));
}

/// Returns whether ssh has executed this process as its `SSH_ASKPASS` program.
pub fn is_invoked() -> bool {
    env::args_os()
        .next()
        .is_some_and(|path| path.as_encoded_bytes().starts_with(PREFIX.as_bytes()))
}

/// Passes on the answer of the user's own program. Without one, kills ssh if it would send an empty answer to a
/// server. Returns whether there was an answer.
pub fn answer(prompt: &str) -> io::Result<bool> {
    let is_about_host = prompt.starts_with("The authenticity of host");
    // Notices, confirmations and passphrases stay on this machine, and ssh may succeed without an answer.
    let is_local = env::var_os("SSH_ASKPASS_PROMPT").is_some()
        || prompt.starts_with("Enter passphrase for key")
        || is_about_host;

    if let Some(program) = env::var_os(USERS_PROGRAM) {
        let mut command = Command::new(&program);
        // ssh closes a notice by terminating this process.
        afield_home_sys::daemon::end_with_starter(&mut command, Signal::TERM.as_raw());
        match command.arg(prompt).stderr(Stdio::inherit()).output() {
            Ok(output) if output.status.success() && (is_local || !output.stdout.trim_ascii().is_empty()) => {
                io::stdout().write_all(&output.stdout)?;
                return io::stdout().flush().map(|()| true);
            }
            Ok(_) => {}
            Err(error) => afield_proto::print_notice(format!("{}: {error}", Path::new(&program).display())),
        }
    }

    // The ssh for a jump host keeps the user's `LogLevel`, and so may fail silently.
    if is_about_host {
        writeln!(io::stderr(), "{}.", super::ssh::UNKNOWN_HOST)?;
    }

    // If ssh has exited, the parent is a reaper outside the login's session.
    if !is_local
        && let Some(ssh) = getppid()
        && session(ssh.into()) == session(Pid::NONE)
    {
        // The agent reads the messages as soon as ssh has ended. If the write kills this process, ssh stays stopped.
        kill_process(ssh, Signal::STOP)?;
        let written = writeln!(
            io::stderr(),
            "{UNANSWERED} `{}`",
            prompt.trim().replace('\n', " ")
        );
        kill_process(ssh, Signal::KILL)?;
        written?;
    }
    Ok(false)
}
