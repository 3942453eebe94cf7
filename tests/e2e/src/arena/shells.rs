//! Gives the scripts at home the functions of `helpers.sh`, and collects the failures that those report.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{Arena, Job};

/// The longest that `await` waits.
const AWAIT_MAX: Duration = Duration::from_mins(2);

/// Makes a script read the helpers if it calls `await`.
pub(crate) fn with_await(script: &OsStr) -> OsString {
    let is_needed = script.to_string_lossy().contains("await ");
    let prefix = if is_needed { r#". "$HELPERS"; "# } else { "" };
    OsString::from_iter([prefix.as_ref(), script])
}

impl Arena {
    fn helpers(&self) -> PathBuf {
        self.base.join("helpers.sh")
    }

    pub(super) fn install_helpers(&self) {
        super::put_for_all(&self.helpers(), include_str!("../helpers.sh"), 0o644);
        super::put_for_all(&self.base.join("failures"), "", 0o666);
    }

    /// Adds the arguments of `job` to `command`, with what a shell among them needs to read the helpers.
    pub(super) fn add_arguments(&self, command: &mut Command, job: &Job) {
        // `await` gives up before the job's timeout, so that it can say what it has waited for.
        let patience = afield_runner::time_limit((job.timeout * 2 / 3).min(AWAIT_MAX));
        command
            .env("HELPERS", self.helpers())
            .env("AWAIT_SECONDS", patience.as_secs().to_string())
            .env("AFIELD_E2E_FAILURES", self.base.join("failures"));

        // Commands such as `env` and `unshare` may precede the shell. One that follows `afield` is a guest.
        let mut arguments = job.arguments.clone();
        let is = |word: &OsString, name| Path::new(word).file_name().is_some_and(|file| file == name);
        let first = |word: &OsString| ["bash", "sh", "afield"].into_iter().any(|name| is(word, name));
        let start = arguments.iter().position(first).unwrap_or(0);
        match &mut arguments[start..] {
            [shell, ..] if is(shell, "bash") => drop(command.env("BASH_ENV", self.helpers())),
            [shell, _, script, ..] if is(shell, "sh") => *script = with_await(script),
            _ => {}
        }
        command.args(&arguments[1..]);
    }

    /// Returns what the helpers have reported, one failure after another.
    pub(super) fn script_failures(&self) -> String {
        // The file is missing only if the arena could not be set up, which has already failed the test.
        let failures = fs::read(self.base.join("failures")).unwrap_or_default();
        String::from_utf8_lossy(&failures).into_owned()
    }
}
