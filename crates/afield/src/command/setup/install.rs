//! `afield setup`: installs a systemd unit, and shell completions and manual pages generated from the
//! command-line definition.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use afield_linux::xdg::Base;
use clap_complete::Shell;

use super::{completion, manual};
use crate::failure::{Failure, at, error_text};
use crate::output::output;

/// Installation directories.
struct InstallDirs {
    /// Base directory for completions and manual pages.
    share: PathBuf,
    /// Directory for systemd user units.
    units: PathBuf,
}

impl InstallDirs {
    fn below(prefix: &Path) -> Self {
        Self {
            share: prefix.join("share"),
            units: prefix.join("lib/systemd/user"),
        }
    }

    /// Returns the current user's default directories: `/usr/local` for root, otherwise the XDG directories.
    fn of_user() -> Result<Self, Failure> {
        if rustix::process::geteuid().is_root() {
            return Ok(Self::below(Path::new("/usr/local")));
        }
        Ok(Self {
            share: user_directory(Base::Data)?,
            units: user_directory(Base::Config)?.join("systemd/user"),
        })
    }
}

pub fn user_directory(base: Base) -> Result<PathBuf, Failure> {
    base.find()
        .ok_or_else(|| failure!("HOME is not set: specify a directory with --prefix DIR"))
}

/// Writes a file, and creates its directory.
pub fn write(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    path.parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::write(path, contents))
        .map_err(at(path))
}

/// Installs the shell completions, manual pages and systemd unit.
pub fn setup(prefix: Option<PathBuf>) -> Result<(), Failure> {
    let places = match prefix {
        Some(prefix) => InstallDirs::below(&crate::config::absolute(prefix)),
        None => InstallDirs::of_user()?,
    };
    let (manuals, mut text) = (places.share.join("man"), String::new());
    for (path, contents) in files(&places)? {
        write(&path, &contents)?;
        if !path.starts_with(&manuals) {
            text.push_str(&format!("{}\n", path.display()));
        }
    }

    text.push_str(&format!("{}/man[15]/afield*\n", manuals.display()));
    text.push_str(
        "\nThe service is off, and you need it only to lend this machine to others. To do that, run\n\
         `systemctl --user enable --now afield-node`.\n\n",
    );
    text.push_str(&completion_advice(&places.share));
    text.push_str(&manual_advice(&manuals));
    output(&text)
}

/// Returns whether the user's login shell is `name`.
fn is_shell(name: &str) -> bool {
    std::env::var_os("SHELL").is_some_and(|shell| Path::new(&shell).ends_with(name))
}

/// Unlike bash and fish, zsh searches no directory of the user's for completions.
fn completion_advice(share: &Path) -> String {
    if !is_shell("zsh") {
        return "In new shells, Tab completes afield's commands.\n".to_owned();
    }

    let directory = afield_text::shell_word(&share.join("zsh/site-functions"));
    format!(
        "To make Tab complete afield's commands, add this line to ~/.zshrc, before `compinit`:\n\n    \
         fpath=({directory} $fpath)\n\n"
    )
}

/// Asks man whether it finds the pages in `manuals`, and says what to do if not. man derives its directories from
/// `PATH`, so it misses `~/.local/share/man` unless `~/.local/bin` is in there.
fn manual_advice(manuals: &Path) -> String {
    let found = match Command::new("man")
        .args(["-w", "afield"])
        .stdin(Stdio::null())
        .output()
    {
        Ok(output) => PathBuf::from(String::from_utf8_lossy(&output.stdout).trim_end()),
        Err(error) => {
            return format!(
                "To read the manual pages, install man and run `afield setup` again (man: {}).\n",
                error_text(&error)
            );
        }
    };
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if resolved(&found).starts_with(resolved(manuals)) {
        return "`man afield` shows the manual.\n".to_owned();
    }

    // If MANPATH is unset, these leave an empty entry, which stands for the system's directories.
    let directory = afield_text::shell_word(manuals);
    let line = match is_shell("fish") {
        true => format!("set -gx MANPATH {directory} \"$MANPATH\""),
        false => format!("export MANPATH={directory}:\"${{MANPATH-}}\""),
    };
    format!(
        "man does not find these pages yet. To make `man afield` work, run this line, and add it to your shell's\n\
         startup file:\n\n    {line}\n"
    )
}

fn files(places: &InstallDirs) -> Result<Vec<(PathBuf, Vec<u8>)>, Failure> {
    let mut files = Vec::new();
    for (shell, path) in [
        (Shell::Bash, "bash-completion/completions/afield"),
        (Shell::Zsh, "zsh/site-functions/_afield"),
        (Shell::Fish, "fish/vendor_completions.d/afield.fish"),
    ] {
        files.push((places.share.join(path), completion::script(shell)));
    }
    for (path, page) in manual::pages().map_err(Failure::internal)? {
        files.push((places.share.join("man").join(path), page.into_bytes()));
    }
    let program = std::env::current_exe().map_err(Failure::io)?;
    let service = places.units.join("afield-node.service");
    files.push((service, unit(&program).into_bytes()));
    Ok(files)
}

/// Returns a systemd user unit that runs the node daemon while the user is logged in.
fn unit(program: &Path) -> String {
    let program = program.display();
    format!(
        "[Unit]\n\
         Description=afield node: lends this machine's CPUs to the homes that it admits\n\n\
         [Service]\n\
         ExecStart=\"{program}\" node --listen 0.0.0.0:7070\n\
         # The daemon tells homes that it ends, and ends its sessions.\n\
         KillMode=mixed\n\
         TimeoutStopSec=30\n\
         Restart=on-failure\n\n\
         [Install]\n\
         WantedBy=default.target\n"
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_has_a_page_and_is_completed() {
        let files = files(&InstallDirs::below(Path::new("/p"))).unwrap();
        let text = |path: &str| {
            let found = files.iter().find(|(name, _)| name == Path::new(path));
            String::from_utf8(found.unwrap_or_else(|| panic!("no {path}")).1.clone()).unwrap()
        };
        for command in Cli::command()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let name = command.get_name();
            assert!(text(&format!("/p/share/man/man1/afield-{name}.1")).contains(".SH SYNOPSIS"));
            assert!(text("/p/share/bash-completion/completions/afield").contains(name));
        }
        assert!(text("/p/share/man/man1/afield-run.1").contains("afield run [OPTIONS]"));
        assert!(text("/p/share/man/man1/afield-trust-add.1").contains("FINGERPRINT"));
        assert!(
            !files
                .iter()
                .any(|(path, _)| path.to_string_lossy().contains("bench-work"))
        );
        assert!(text("/p/lib/systemd/user/afield-node.service").contains("node --listen"));
    }
}
