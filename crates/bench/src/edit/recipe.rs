//! How a real project is downloaded, edited and run. The steps themselves are in `projects.sh`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use afield_proto::print_notice;
use afield_text::shell_word;

use crate::spread::{FETCH_SOURCE, cache};
use crate::testbed::run;

/// A project, by its name in `projects.sh`.
#[derive(Debug, Clone)]
pub struct Recipe(pub String);

impl Recipe {
    pub fn step(&self, step: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", include_str!("projects.sh"), "sh", step, &self.0]);
        command
    }

    /// Returns whether the project's tools are installed, and says so if they are not.
    pub fn probe(&self) -> bool {
        let is_installed = run(self.step("probe").current_dir("/"), None).is_ok();
        if !is_installed {
            print_notice(format!("{} is left out: it is not installed", self.0));
        }
        is_installed
    }

    /// Fails with the name of a tool that the project needs and that is missing.
    pub fn require(&self) -> io::Result<()> {
        let probe = self.step("probe").current_dir("/").output()?;
        match probe.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&probe.stderr).trim())),
        }
    }

    /// Returns the project's sources, which are downloaded once.
    pub fn source(&self) -> io::Result<PathBuf> {
        let source = cache()?.join(format!("edit-{}", self.0));
        if !source.exists() {
            print_notice(format!("downloading {}", source.display()));
            let draft = tempfile::tempdir_in(cache()?)?;
            run(
                self.step("fetch")
                    .env("FETCH_SOURCE", FETCH_SOURCE)
                    .env("TOOLS", cache()?.join(format!("tools-{}", self.0)))
                    .current_dir(&draft),
                None,
            )?;
            fs::rename(draft.path().join("project"), &source)?;
        }
        Ok(source)
    }
}

/// Returns the whole environment of a project's commands, with `home` as `HOME`.
pub fn variables(home: &Path, path: OsString) -> Vec<(&'static str, OsString)> {
    let usual = [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")].map(|(variable, name)| {
        let default = env::home_dir().unwrap_or_default().join(name);
        (variable, env::var_os(variable).unwrap_or(default.into()))
    });
    let own = [
        ("HOME", home.into()),
        ("XDG_CACHE_HOME", home.join(".cache").into()),
        ("PATH", path),
        ("SHELL", "/bin/sh".into()),
        ("TERM", "xterm".into()),
        ("LANG", "C.UTF-8".into()),
    ];
    // This is how a shortcut's worth is measured.
    let shortcuts = "AFIELD_FILES_SHORTCUTS_OFF";
    let shortcuts = env::var_os(shortcuts).map(|names| (shortcuts, names));
    usual.into_iter().chain(own).chain(shortcuts).collect()
}

/// Returns a shell command that runs `words` in `directory`, with only these variables.
pub fn remote_command(directory: &Path, variables: &[(&str, OsString)], words: &str) -> String {
    let assign = |(name, value): &(&str, OsString)| format!("{name}={} ", shell_word(value.as_ref()));
    let variables: String = variables.iter().map(assign).collect();
    format!("cd {} && exec env -i {variables}{words}", shell_word(directory))
}
