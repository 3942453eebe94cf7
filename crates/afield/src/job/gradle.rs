//! Warns a contained job that starts Gradle if another Gradle is likely to make it time out.
//!
//! Gradle keeps the locks in its user directory until another instance asks for them on loopback, which a container does not share with
//! home or with other containers. A user directory for each project would avoid that, but builds read credentials and settings from
//! it, so that choice is the user's. Only the job's command line is examined, not the scripts that it runs.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_linux::proc::FileLock;
use afield_text::printable;
use afield_view::notice_history::NoticeHistory;

/// Every build locks this file in the user directory.
const JOURNAL_LOCK: &str = "caches/journal-1/journal-1.lock";

/// Returns the warning for a job with this `command` in the container of `project`.
pub fn warning(command: &[OsString], project: &Path, history: &NoticeHistory) -> Option<String> {
    let directory = user_directory(command)?;
    let (subject, own) = (
        format!("gradle {}", directory.display()),
        [printable(&project.to_string_lossy())],
    );

    // The agent holds a job's record locks under no pid.
    let (place, remedy) = match lock_on(&directory.join(JOURNAL_LOCK)) {
        Some(FileLock { pid: Some(_), .. }) => ("at home".to_owned(), "`gradle --stop`"),
        Some(_) => {
            let other = history.recall(&subject).pop().filter(|other| *other != own[0])?;
            (format!("of {other}"), "`afield stop` in that directory")
        }
        None => {
            let is_first = history
                .replace(&subject, &own)
                .is_ok_and(|former| former.is_empty());
            return is_first.then(|| first_use(&directory));
        }
    };
    Some(format!(
        "Gradle may time out, because it cannot ask a daemon outside its container for a lock. A daemon {place} holds the locks in {}: \
         stop it with {remedy}, or give this project its own GRADLE_USER_HOME",
        directory.display()
    ))
}

fn first_use(directory: &Path) -> String {
    format!(
        "this project's Gradle daemon will keep locks in {}. Gradle at home or in another worktree cannot \
         ask it to release them, and would time out; run `afield stop` here before you use Gradle there, or \
         give each its own GRADLE_USER_HOME",
        directory.display()
    )
}

/// Returns Gradle's user directory if `command` starts Gradle with the usual one.
fn user_directory(command: &[OsString]) -> Option<PathBuf> {
    let line = command.join(" ".as_ref());
    let line = line.to_string_lossy();
    let words = || line.split(|letter: char| letter.is_whitespace() || ";&|()".contains(letter));
    let is_gradle = |word: &str| matches!(word.rsplit('/').next(), Some("gradle" | "gradlew"));
    let chooses_directory = |word: &str| {
        word == "-g" || word.starts_with("--gradle-user-home") || word.starts_with("GRADLE_USER_HOME=")
    };
    if !words().any(is_gradle) || words().any(chooses_directory) {
        return None;
    }

    match std::env::var_os("GRADLE_USER_HOME") {
        Some(directory) => std::path::absolute(directory).ok(),
        None => Some(std::env::home_dir()?.join(".gradle")),
    }
}

/// Returns a lock on a file. One that cannot be examined gives no reason for a warning.
fn lock_on(path: &Path) -> Option<FileLock> {
    let inode = path.metadata().ok()?.ino();
    FileLock::all().ok()?.into_iter().find(|lock| lock.inode == inode)
}
