//! Warns when the shell has entered a project whose volumes its container lacks.
//!
//! Before each prompt, the shell's own code finds the nearest `afield.toml` and reads it. It runs afield only for a file that it has not
//! settled with those contents, since loading afield onto the node takes time. A command that enters a project and leaves it again, as
//! `make -C` does, goes unnoticed.

use std::ffi::OsString;

use afield_proto::print_notice;
use afield_text::shown_path;

use crate::cli::Shell;
use crate::failure::Failure;
use crate::job::nested::MissingVolume;
use crate::project::{Approval, ProjectFile};
use crate::sys::process::set_variable;

/// The hidden subcommand that checks the project in a directory.
pub const SUBCOMMAND: &str = "check-shell-project";

/// Gives the shell's code the path of this program. That code removes it from the environment.
const PROGRAM_VARIABLE: &str = "AFIELD_SHELL_PROGRAM";

/// The status for a file that may yet be approved.
const UNSETTLED: u8 = 1;

/// Completes one shell's `code`.
pub(super) fn hook(code: &str, choice: &Shell) -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| "afield".into());
    set_variable(PROGRAM_VARIABLE, program);

    // The job's start reports whatever it leaves out of an approved file.
    let is_approved = || {
        let file = ProjectFile::find(&std::env::current_dir().ok()?).ok()??;
        Some(file.approval_without_settings().ok()? == Approval::Valid)
    };
    let is_settled = choice.no_project || is_approved() == Some(true);
    code.replace("@SUBCOMMAND@", SUBCOMMAND)
        .replace("@IS_SETTLED@", &is_settled.to_string())
}

/// Implements [`SUBCOMMAND`].
pub fn check(directory: OsString) -> Result<u8, Failure> {
    let Some(missing) = MissingVolume::find(directory.as_ref())? else {
        return Ok(0);
    };
    if !missing.is_approved()? {
        return Ok(UNSETTLED);
    }

    print_notice(format!(
        "this shell's container lacks {missing}, so commands use home's directory instead; to work in that project, exit and run \
         `afield shell` in {}",
        shown_path(missing.project())
    ));
    Ok(0)
}
