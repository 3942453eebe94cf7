//! Gives the present time to the files whose old version a job has read, so that the next build has their edits.
//!
//! Such a job is like one that has run earlier, but its outputs look too new. The sources that were edited after those files follow, in their
//! original order, or a regenerated `gen.c` would hide an edit of `gen.y`. A file that the user cannot write is no edit of theirs, and stays as it is.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_file_service::files::is_compiled;
use afield_text::{counted, error_text, printable, shell_word};
use afield_undelivered::stale_reads::StaleReads;
use rustix::fs::{Access, AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use super::checkout;

/// Maximum number of files that a notice names.
const SHOWN_MAX: usize = 10;

/// The distance between two new times. NTFS cannot store less.
const STEP: Duration = Duration::from_micros(1);

/// A build may miss an edit, and afield cannot prevent that.
#[derive(Debug, thiserror::Error)]
#[error(
    "a job may have read the old contents of files that have changed during an outage, and its results may look up to date \
     ({}: {}). Run `touch` on the files that you have edited, and then `afield recover --dismiss`",
    path.display(),
    error_text(source)
)]
pub struct RenewalError {
    path: PathBuf,
    source: io::Error,
}

impl RenewalError {
    pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self {
            path: path.to_owned(),
            source,
        }
    }
}

/// Renews the files in `list` whose readers were lost with their session, and returns a notice about them. Call before a job starts.
pub fn renew_recorded(list: &StaleReads) -> Result<Option<String>, RenewalError> {
    renew_recorded_except(list, &BTreeSet::new())
}

/// Like [`renew_recorded`], but leaves out the files whose readers are `running`.
pub(crate) fn renew_recorded_except(
    list: &StaleReads,
    running: &BTreeSet<PathBuf>,
) -> Result<Option<String>, RenewalError> {
    let files = match list.files() {
        // The agent cannot have recorded any there either.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
        files => &files.map_err(RenewalError::at(list.path()))? - running,
    };
    if files.is_empty() {
        return Ok(None);
    }

    // A record ends when its file gets another time.
    renew(&files, Vec::new(), SystemTime::UNIX_EPOCH, |_| false)?;
    Ok(notice(&files))
}

/// Renews the `stale` files, and those that were modified after them among the tracked and the `edited` files, unless one `is_result` of the job.
/// Returns them all. They get times after `latest`, which a node whose clock is ahead may have given its outputs.
pub fn renew(
    stale: &BTreeSet<PathBuf>,
    edited: Vec<PathBuf>,
    latest: SystemTime,
    is_result: impl Fn(&Path) -> bool,
) -> Result<BTreeSet<PathBuf>, RenewalError> {
    let dated = |file: &Path| Some((file.metadata().ok()?.modified().ok()?, file.to_owned()));
    let mut files = BTreeSet::from_iter(stale.iter().filter_map(|file| dated(file)));
    let Some(&(first, _)) = files.first() else {
        return Ok(BTreeSet::new());
    };

    let roots = BTreeSet::from_iter(stale.iter().filter_map(|file| checkout_of(file)));
    // An output that keeps its time is at worst made again, but one that gets a new time could overtake its source.
    let edited = edited.into_iter().filter(|file| !is_compiled(file));
    let others = roots
        .iter()
        .flat_map(|root| tracked(root, |_| true))
        .chain(edited);
    let later = others
        .filter_map(|file| dated(&file))
        .filter(|(time, _)| *time >= first);
    let (results, later): (Vec<_>, Vec<_>) =
        later.partition(|(_, file)| !stale.contains(file) && is_result(file));
    files.extend(later);

    // A stale object file must stay older than a source that the job has edited, and a source that the job has generated older than the user's.
    let (mut files, sources): (Vec<_>, Vec<_>) = files.into_iter().partition(|(_, file)| is_compiled(file));
    if !files.is_empty() {
        files.extend(BTreeSet::from_iter(results));
    }
    files.extend(sources);
    files.retain(|(_, file)| is_editable(file));

    let mut next = SystemTime::now().max(latest + STEP);
    for (time, file) in &files {
        // A time in the future is new enough, and one that has changed just now must not go back.
        if *time < next && dated(file).is_some_and(|(now, _)| now == *time) {
            set_time(file, next).map_err(RenewalError::at(file))?;
        }
        next = SystemTime::now().max(next + STEP);
    }
    Ok(files.into_iter().map(|(_, file)| file).collect())
}

pub(crate) fn is_editable(file: &Path) -> bool {
    // git's objects never change, although `git gc` gives them new times.
    if file.ancestors().any(|it| it.ends_with(".git/objects")) {
        return false;
    }

    let is_own = file
        .metadata()
        .is_ok_and(|it| it.uid() == rustix::process::geteuid().as_raw());
    match rustix::fs::access(file, Access::WRITE_OK) {
        Err(Errno::ACCESS) => is_own,
        result => result.is_ok(),
    }
}

fn set_time(file: &Path, time: SystemTime) -> io::Result<()> {
    let set = |last_access, last_modification| {
        let times = Timestamps {
            last_access,
            last_modification,
        };
        rustix::fs::utimensat(CWD, file, &times, AtFlags::empty())
    };
    let special = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };

    // The kernel's own time may lag by a tick, and so equal that of the last output. But only an owner may choose another.
    let exact = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    match set(special(UTIME_OMIT), exact.try_into().map_err(io::Error::other)?) {
        Err(Errno::PERM) => Ok(set(special(UTIME_NOW), special(UTIME_NOW))?),
        Err(Errno::NOENT) => Ok(()),
        result => Ok(result?),
    }
}

/// Returns the message about the renewal of `files`, if there are any.
pub(crate) fn notice(files: &BTreeSet<PathBuf>) -> Option<String> {
    let shown = files
        .iter()
        .take(SHOWN_MAX)
        .map(|file| printable(&shell_word(file)));
    let more = if files.len() > SHOWN_MAX { " ..." } else { "" };
    (!files.is_empty()).then(|| {
        format!(
            "{} changed during an outage, and a job may have read the old contents: {}{more}. \
             afield sets their modification times to the present, so that the next build has your edits",
            counted(files.len(), "file", "files"),
            Vec::from_iter(shown).join(" ")
        )
    })
}

pub(crate) fn is_tracked(file: &Path) -> bool {
    checkout_of(file)
        .is_some_and(|root| !tracked(&root, |path| file.strip_prefix(&root) == Ok(path)).is_empty())
}

fn checkout_of(file: &Path) -> Option<PathBuf> {
    Some(checkout::containing(file.parent()?)?.root().to_owned())
}

/// Returns the files that the checkout at `root` tracks, and whose relative path `is_wanted`.
fn tracked(root: &Path, mut is_wanted: impl FnMut(&Path) -> bool) -> Vec<PathBuf> {
    let names = checkout::containing(root).map(|checkout| checkout.tracked(&mut is_wanted));
    names.into_iter().flatten().map(|name| root.join(name)).collect()
}
