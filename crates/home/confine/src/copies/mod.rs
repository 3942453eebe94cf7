//! Copies files from a volume to the same paths at home: on request with `--copy`, and automatically when a job ends.
//!
//! | step | module |
//! |---|---|
//! | The node lists the selected files. Home accepts only paths that the patterns select. | `listing` |
//! | Home decides which it wants, and checks that they may go there. | `requested`, `automatic` with `changes`, `kinds`, `obstacles` |
//! | It reads them into a private directory, under numbers. The node leaves out those that a job is writing. | `stage` |
//! | It notes them as its own, to tell them from the user's files later. | `record`, `survey` |
//! | It moves aside the results of other volumes that they would replace. | `kept` |
//! | It renames them into place, and follows no link on the way. No file is ever half written. | `stage` |
//!
//! Files also go the other way (`sending`): a new volume starts with home's results (`seeds`), and git must find the files that it
//! tracks on both sides (`tracked`).
//!
//! `cleaning` notices when the user cleans home's directory, and `programs` renames the programs there that a job has rebuilt.
//!
//! A restricted node can change the working tree meanwhile, so its files are staged in afield's state directory, which no grant
//! covers. Each must be one that a job could create itself.

mod automatic;
mod changes;
mod cleaning;
mod kept;
mod kinds;
mod listing;
mod obstacles;
mod programs;
mod record;
mod requested;
mod seeds;
mod sending;
mod stage;
mod survey;
mod tracked;

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::copies::{AUTOMATIC_BYTES_MAX, AUTOMATIC_FILES_MAX, CopyReply, CopyRequest, EntryKind};
use afield_link::wire::plain_error;
use afield_linux::Errno;
use afield_text::{printable, shell_word};
use afield_view::{Access, Guard};

use self::listing::Entries;
pub use automatic::copy_changes;
pub use cleaning::{Purpose, claim_of, is_marked, mark_directory, note_directory, note_own_change};
pub use programs::{BuildDirectory, Judge};
pub use requested::{Copied, Outcome, copy_requested};
pub use seeds::{has_seeds, seed, withhold_results};
pub use survey::{has_other_files, is_copy};
pub use tracked::{Members, exchange_tracked, has_changed, send_tracked};

/// Sends a request to the node, and waits for its reply.
pub type Source<'a> = &'a dyn Fn(CopyRequest) -> Result<CopyReply, Cause>;

/// The settings with which home stores copies.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    /// The name of the node that has the volume.
    pub node: &'a str,
    /// The limits of the node.
    pub guard: &'a Guard,
    /// afield's state directory.
    pub state: &'a Path,
    pub umask: u32,
}

/// Why a file, or a whole volume, was not copied.
#[derive(Debug, thiserror::Error)]
#[error("{}", printable(&format!("cannot copy {}: {cause}", path.components().as_path().display())))]
pub struct CopyError {
    pub path: PathBuf,
    pub cause: Cause,
}

#[derive(Debug, thiserror::Error)]
pub enum Cause {
    #[error("{}", describe(.0))]
    Io(#[from] io::Error),
    /// Holds the node's words, or the reason why it cannot be asked.
    #[error("{0}")]
    Node(String),
    #[error("the node has sent an invalid reply: check that it runs this version of afield")]
    Protocol,
    #[error("the copy was interrupted")]
    Interrupted,
    #[error("the volume has no such file")]
    NoMatch,
    #[error("there are too many files: copy them in parts")]
    TooMany,
    #[error(
        "`copy` in afield.toml matches more than {AUTOMATIC_FILES_MAX} files or {} MiB there: narrow its patterns",
        AUTOMATIC_BYTES_MAX >> 20
    )]
    Excessive,
    #[error("it is a device: name other paths")]
    Device,
    #[error("it is a directory on only one side: move home's away")]
    OtherKind,
    #[error("home's file is newer: replace it with --force")]
    Newer,
    #[error("a job is writing it: copy it again once the job has closed it, or add --force if it is a log")]
    Busy,
    #[error("it has changed at home during the transfer: try again")]
    ChangedAtHome,
    #[error(
        "a program at home has it open for writing, and would lose what it writes: end that program, and copy the file again"
    )]
    OpenAtHome,
    #[error("it belongs with {}, which was skipped", .0.display())]
    Companion(PathBuf),
    #[error(
        "home has the journal of another version of this database, which would damage the copy: close the \
         programs that use it, or remove {}",
        shell_word(.0)
    )]
    ForeignJournal(PathBuf),
    #[error("it would damage home's version of {}: copy them together", .0.display())]
    ForeignDatabase(PathBuf),
    #[error(
        "it may configure a repository, and the node is restricted: name other paths, or set `hooks = true` for the node"
    )]
    ConfiguresRepository,
    #[error(
        "restricted node {} may not write there: name other paths, run this in the project's directory, or see `afield node allow`",
        shell_word(.0.as_ref())
    )]
    NotGranted(String),
    #[error(
        "home has built there, as {} shows; they are copied again once you remove home's build",
        shell_word(.0)
    )]
    Built(PathBuf),
    #[error("afield cannot tell whether home has built there: {}", describe(.0))]
    MayHaveBuilt(#[source] io::Error),
    #[error("{} is not a directory at home: move it away", shell_word(.0))]
    NoDirectory(PathBuf),
    /// This and the next hold the command that replaces home's file.
    #[error(
        "home has its own file there, or has changed the copy, so it may be outdated: move it away, or replace it with `{0}`"
    )]
    NoCopy(String),
    #[error("home keeps a newer version, which another volume may have delivered; to replace it, run `{0}`")]
    Older(String),
    #[error("another job is writing it, so home's copy is outdated until that job ends")]
    Outdated,
    #[error(
        "home's file may be outdated, since the version on node {0} could not replace it: run a job there to see why, \
         or `touch` the file to keep it"
    )]
    OutdatedElsewhere(String),
    #[error("{}: {}", .0.display(), describe(.1))]
    State(PathBuf, #[source] io::Error),
    #[error("{} is damaged, or from a newer afield: upgrade afield, or remove that file and the copies", .0.display())]
    Format(PathBuf),
    #[error(transparent)]
    Cleans(#[from] afield_link::secure::files::FileError),
    #[error("another copy to that directory has not finished: try again afterwards")]
    Locked,
}

fn describe(error: &io::Error) -> String {
    Errno::of(error).map_or_else(|| error.to_string(), plain_error)
}

fn at<E: Into<Cause>>(path: &Path) -> impl Fn(E) -> CopyError {
    |cause| CopyError {
        path: path.to_owned(),
        cause: cause.into(),
    }
}

/// Turns the error for a missing file into `None`.
fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Destination<'_> {
    /// Fails unless the node may create all of `entries`, so that no refusal comes when some have been copied.
    fn check_grants(&self, volume: &Path, entries: &Entries) -> Result<(), CopyError> {
        for (member, entry) in entries {
            let path = &place(volume, member);
            self.check_grant(path, entry.kind == EntryKind::Directory)?;

            let find = |name: &CStr| -> Result<(), Errno> {
                let other = member.with_file_name(OsStr::from_bytes(name.to_bytes()));
                match other != *member && entries.contains_key(&other) {
                    true => Ok(()),
                    false => Ok(volume.join(other).symlink_metadata().map(drop)?),
                }
            };
            if self.guard.admit_name(path, find).err() == Some(Errno::EROFS) {
                return Err(at(path)(Cause::ConfiguresRepository));
            }
        }
        Ok(())
    }

    /// Fails unless the node may put a file at `path`.
    fn check_grant(&self, path: &Path, is_directory: bool) -> Result<(), CopyError> {
        let guard = self.guard;
        let Some(restriction) = guard.view().restrictions.first() else {
            return Ok(());
        };

        if guard.is_metadata(path) || guard.view().repositories().any(|roles| roles.protects(path)) {
            return Err(at(path)(Cause::ConfiguresRepository));
        }
        match guard.access(path) == Access::Write && (is_directory || guard.check_rename(path).is_ok()) {
            true => Ok(()),
            false => Err(at(path)(Cause::NotGranted(restriction.node.clone()))),
        }
    }
}

/// Returns the path at home of a path in a volume, without a trailing slash.
fn place(volume: &Path, member: impl AsRef<Path>) -> PathBuf {
    volume.iter().chain(member.as_ref()).collect()
}
