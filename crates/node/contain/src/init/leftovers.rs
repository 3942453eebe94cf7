//! Keeps the files that a job has left in `/dev/shm` or `TMPDIR`, which may be its results.
//!
//! Empty files in `TMPDIR` do not count, nor do the work areas of pytest, Node.js, Jest, tsx and the JVM.
//!
//! In a shared container, each job names the files that have appeared while it ran, and the last job keeps all. A `TMPDIR` that outlasts
//! the container needs neither.
//!
//! If files in `/dev/shm` cannot be kept, the job fails with 125. Jobs that are not confined find the copies of
//! confined ones in `/.afield/kept/confined-*`.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_content_cache::space::Amount;
use afield_guests::contained::FromInit;
use afield_link::wire::plain_error;
use afield_sync::Mutex;

use super::Init;
use super::mounts::{KEPT, SHARED_MEMORY, temporary_directory};
use crate::Settings;
use crate::container::Welcome;
use crate::storage::job::JobDirectory;
use crate::storage::{existing, random};

/// How long the session may take to shrink its cache.
const SHRINK_TIME_MAX: Duration = Duration::from_mins(1);

/// Maximum number of names in the message.
const NAMES_MAX: usize = 3;

/// The prefixes of the caches and work areas that tools leave in `TMPDIR` on every run.
const DISPOSABLE: [&str; 6] = [
    "pytest-of-",
    "node-compile-cache",
    "v8-compile-cache",
    "jest_",
    "tsx-",
    "hsperfdata_",
];

const REMEDY: &str = "write results to home's files or a volume";

/// Where a job's files are, and where they will be kept.
pub(super) struct Leftovers {
    /// The job's directory in the storage, or why it cannot keep files.
    directory: io::Result<JobDirectory>,
    /// Not set if the user has asked for a `/tmp` that is discarded, or if it stays anyway.
    temporary: Option<Place>,
    /// Not set if home has no `/dev/shm`.
    shared_memory: Option<Place>,
    is_confined: bool,
    is_shared: bool,
}

struct Place {
    path: PathBuf,
    /// Its name in messages.
    label: &'static str,
    /// The name of its copy, which may be announced in advance.
    copy: String,
    /// The entries that were there before the job, or that it has named already.
    known: Mutex<Vec<OsString>>,
}

impl Leftovers {
    pub fn new(
        settings: &Settings,
        directory: io::Result<JobDirectory>,
        has_shared_memory: bool,
        container: Option<&Welcome>,
    ) -> Self {
        let (containment, number) = (
            settings.containment,
            container.map_or_else(random, |it| it.number),
        );
        let place = |path: &str, label, number: u64| Place {
            path: path.into(),
            label,
            copy: format!("{:08x}", number as u32),
            known: Mutex::new(
                container
                    .and_then(|_| list(path.as_ref()).ok())
                    .unwrap_or_default(),
            ),
        };

        let is_kept = containment.private_tmp.is_none() && !container.is_some_and(|it| it.is_lasting);
        Self {
            directory,
            temporary: is_kept
                .then(|| place(&temporary_directory(containment, settings.pid), "TMPDIR", number)),
            shared_memory: has_shared_memory.then(|| place(SHARED_MEMORY, SHARED_MEMORY, number >> 32)),
            is_confined: containment.confinement.is_some(),
            is_shared: container.is_some(),
        }
    }

    fn describe(&self, names: &[OsString], place: &Place) -> String {
        let shown = Vec::from_iter(names.iter().take(NAMES_MAX).map(|name| format!("{name:?}")));
        let more = match names.len() - shown.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let owner = if self.is_shared {
            "the project's container has"
        } else {
            "the job has left"
        };
        format!("{owner} {}{more} in its own {}", shown.join(", "), place.label)
    }

    fn promise(&self, place: &Place) -> String {
        let condition = if self.is_confined {
            " with the same rights"
        } else {
            ""
        };
        format!(
            "contained jobs{condition} on this node find a copy in {KEPT}/{}",
            place.copy
        )
    }
}

/// Names the files that are there when the first process has ended. They stay, because other members may be using them.
pub(super) fn report(init: &Init) {
    let leftovers = &init.mounts.leftovers;
    for place in leftovers.temporary.iter().chain(&leftovers.shared_memory) {
        // An error recurs when the files are kept.
        let mut names = results_in(&place.path).unwrap_or_default();
        // Python's resource tracker outlasts the program in order to remove its semaphores.
        names.retain(|name| !name.as_encoded_bytes().starts_with(b"sem."));
        {
            let mut known = place.known.lock();
            names.retain(|name| !known.contains(name));
            known.extend_from_slice(&names);
        }
        if names.is_empty() {
            continue;
        }

        let left = leftovers.describe(&names, place);
        init.tell_user(match &leftovers.directory {
            Ok(_) => format!(
                "{left}; once its remaining processes have ended (see `afield ps`), {}",
                leftovers.promise(place)
            ),
            Err(why) => loss(&left, why).to_string(),
        });
    }
}

/// Puts the files into the node's storage, and tells the user. The container must have no member left.
pub(super) fn keep(init: &Init) -> io::Result<()> {
    let leftovers = &init.mounts.leftovers;

    // Many correct programs leave temporary files, so their loss does not fail the job.
    if let Some(place) = &leftovers.temporary
        && let Err(error) = results_in(&place.path).and_then(|names| keep_entries(init, place, &names))
    {
        init.tell_user(error.to_string());
    }

    leftovers
        .shared_memory
        .iter()
        .try_for_each(|place| keep_entries(init, place, &list(&place.path)?))
}

fn keep_entries(init: &Init, place: &Place, names: &[OsString]) -> io::Result<()> {
    if names.is_empty() {
        return Ok(());
    }

    let leftovers = &init.mounts.leftovers;
    let left = leftovers.describe(names, place);
    let job = leftovers.directory.as_ref().map_err(|why| loss(&left, why))?;
    job.keep(&place.path, names, &place.copy, &|more| shrink_cache(init, more))
        .map_err(|why| loss(&left, &why))?;

    init.tell_user(format!("{left}; for up to a day, {}", leftovers.promise(place)));
    Ok(())
}

fn loss(left: &str, why: &io::Error) -> io::Error {
    let why = why
        .raw_os_error()
        .map_or_else(|| why.to_string(), |_| plain_error(why.into()));
    io::Error::other(format!("{left}, which cannot be kept: {why}; {REMEDY}"))
}

/// The cache is outside the sandbox.
fn shrink_cache(init: &Init, Amount { bytes, inodes }: Amount) -> io::Result<()> {
    let (done, theirs) = UnixStream::pair()?;
    init.session
        .send_with(&FromInit::MakeRoom { bytes, inodes }, theirs)?;
    crate::is_readable(done, SHRINK_TIME_MAX).map(drop)
}

/// Lists the entries that may be results.
fn results_in(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = list(directory)?;
    names.retain(|name| {
        !DISPOSABLE
            .iter()
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
            && has_data(directory.join(name)).unwrap_or(true)
    });
    Ok(names)
}

/// Returns whether a tree has a file that is not empty.
fn has_data(top: PathBuf) -> io::Result<bool> {
    let mut paths = vec![top];
    while let Some(path) = paths.pop() {
        let Some(status) = existing(fs::symlink_metadata(&path))? else {
            continue;
        };
        if status.is_dir() {
            paths.extend(
                existing(list(&path))?
                    .iter()
                    .flatten()
                    .map(|name| path.join(name)),
            );
        } else if status.is_file() && status.len() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = fs::read_dir(directory)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}
