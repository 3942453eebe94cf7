//! `afield shell`: a contained job that runs the user's shell, with the node's name before its prompt.
//!
//! The shell runs the user's startup files, and then afield's code for the prompt. That code arrives through a pipe, because a
//! confined job or a restricted node might not see a file.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};

use crate::cli::{Run, Shell};
use crate::failure::{Failure, error_text};

/// Returns the `afield run` that opens the shell.
pub fn job(choice: &Shell) -> Result<Run, Failure> {
    let shell = std::env::var_os("SHELL").filter(|name| !name.is_empty());
    let command = command(shell.unwrap_or_else(|| "/bin/sh".into())).map_err(|error| {
        Failure::internal(format!(
            "cannot prepare the shell's prompt: {}; check `ulimit -n`",
            error_text(&error)
        ))
    })?;

    let mut run = Run {
        on: choice.node.clone().or_else(|| choice.on.clone()),
        no_project: choice.no_project,
        own: choice.own.clone(),
        contain: choice.contain.clone(),
        view: choice.view.clone(),
        command,
        is_shell: true,
        ..Run::default()
    };
    run.contain.contain = true;
    Ok(run)
}

fn command(shell: OsString) -> io::Result<Vec<OsString>> {
    // Any other shell has no prompt, and must not read the files of an interactive one.
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(vec![shell]);
    }

    Ok(
        match Path::new(&shell).file_name().unwrap_or_default().as_bytes() {
            b"bash" => vec![shell, "--rcfile".into(), pass(include_str!("startup.bash"))?],
            b"zsh" => vec![
                shell.clone(),
                "-f".into(),
                pass(include_str!("startup.zsh"))?,
                shell,
            ],
            b"fish" => {
                // fish 3 sources only regular files by name.
                let mut source = OsString::from("source <");
                source.push(pass(include_str!("startup.fish"))?);
                vec![shell, "-C".into(), source]
            }
            _ => vec![shell],
        },
    )
}

/// Puts `script`, which is shorter than a page, into a pipe that the job inherits. Returns the path that opens it.
fn pass(script: &str) -> io::Result<OsString> {
    let (reader, mut writer) = io::pipe()?;
    let inherited = fcntl_dupfd_cloexec(reader, 3)?;
    fcntl_setfd(&inherited, FdFlags::empty())?;

    let number = inherited.into_raw_fd();
    writer.write_all(script.replace("@DESCRIPTOR@", &number.to_string()).as_bytes())?;
    Ok(format!("/dev/fd/{number}").into())
}
