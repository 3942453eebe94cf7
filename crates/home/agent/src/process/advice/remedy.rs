//! Finds the settings that would have saved a job's waits.
//!
//! | waits for | setting |
//! |---|---|
//! | its own processes, `/proc` or sockets | `contain` |
//! | changes in the project | `"."` in `own` |
//! | changes in one other tree of the user's | that tree in `own` |
//! | locks on a file, such as a database | that file in `own` |
//!
//! A name may be random, so a hint has it only if the previous job in that directory has waited for the same one. The exceptions are
//! the project, and its files that are older than the job. Outside the project, nothing below a directory such as `/tmp` is named.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use afield_abi::fuse::Opcode;
use afield_file_service::files::allows_write_behind;
use afield_link::deferred::NAMES_MAX;
use afield_proto::trips::Operation;
use afield_text::{printable, shell_word, shown_path};
use afield_view::notice_history::NoticeHistory;
use afield_view::project_file::NAME;

use super::Adviser;
use super::waits::Waits;
use crate::process::job::Job;

/// A setting is named only if it saves one in this many waits.
const SHARE: u64 = 10;

/// Version control tools wait in these directories, at least for their locks, whatever the job holds.
const METADATA: [&str; 4] = [".git", ".hg", ".jj", ".svn"];

/// Many unrelated programs use these directories below `~`.
const SHARED: [&str; 4] = [".cache", ".config", ".local/share", ".local/state"];

/// SQLite's files beside a database, which belong to its entry.
const JOURNALS: [&str; 3] = ["-journal", "-wal", "-shm"];

#[derive(Debug, Default)]
pub(super) struct Remedy {
    contains: bool,
    tree: Option<PathBuf>,
    files: Vec<PathBuf>,
    /// Whether a setting would help whose path cannot be named, or not yet. The job then gets no hint.
    pub is_doubtful: bool,
    /// The number of waits that these settings avoid.
    pub saved: u64,
}

/// The waits for one file, or for several below one directory.
struct Row<'a> {
    path: &'a Path,
    /// The file, without the suffix of a journal.
    file: Option<&'a Path>,
    /// The directory in which the file or files are.
    directory: &'a Path,
    operations: &'a BTreeMap<Operation, u64>,
}

impl Row<'_> {
    fn count(&self, is_wanted: fn(Opcode) -> bool) -> u64 {
        let opcode = |operation| match operation {
            Operation::File(number) => Opcode::from_wire(number),
            _ => None,
        };
        let all = self.operations.iter();
        all.filter_map(|(operation, trips)| opcode(*operation).is_some_and(is_wanted).then_some(trips))
            .sum()
    }
}

impl Remedy {
    pub fn find(adviser: &Adviser, job: &Job, waits: &Waits) -> Self {
        let is_worthwhile = |trips: u64| trips > 0 && trips.saturating_mul(SHARE) >= waits.total();
        let mut remedy = Self::default();
        if adviser.remedies.contain && is_worthwhile(waits.internal()) {
            remedy.contains = true;
            remedy.saved = waits.internal();
        }

        let Some(holdings) = job.holdings.get().filter(|_| adviser.remedies.own) else {
            return remedy;
        };
        let is_held = |path: &Path| holdings.directories.iter().any(|held| path.starts_with(held));
        let mut rows = rows(waits);
        rows.retain(|row| !row.path.iter().any(|name| METADATA.iter().any(|it| name == *it)));

        let locks = totals(
            rows.iter()
                .filter_map(|row| Some((row.file?, row.count(is_lock)))),
        );
        let is_named = |file: &Path| holdings.directories.iter().any(|held| file == held);
        remedy.files = (locks.into_iter())
            .filter(|(file, trips)| is_worthwhile(*trips) && !is_named(file) && adviser.may_name(file))
            .filter(|(file, _)| {
                file.symlink_metadata()
                    .is_ok_and(|it| it.is_file() && is_users(&it))
            })
            .map(|(file, _)| file.to_owned())
            .collect();
        let of_files = rows.extract_if(.., |row| remedy.files.iter().any(|file| row.file == Some(file)));
        remedy.saved += of_files.map(|row| row.count(|it| !is_sync(it))).sum::<u64>();

        rows.retain(|row| !is_held(row.directory));
        let within = |tree: &Path, is_wanted| -> u64 {
            let inner = rows.iter().filter(|row| row.directory.starts_with(tree));
            inner.map(|row| row.count(is_wanted)).sum()
        };
        let is_busy = |tree: &&Path| is_worthwhile(within(tree, changes_name));
        if let Some(tree) = adviser
            .project()
            .filter(is_busy)
            .or(common_tree(&rows).filter(is_busy))
        {
            remedy.saved += within(tree, |it| !is_sync(it) && !is_lock(it));
            remedy.is_doubtful = !adviser.may_hold(tree);
            remedy.tree = Some(tree.to_owned());
        }

        remedy.is_doubtful |= !adviser.are_lasting(job, &remedy);
        remedy
    }

    /// Returns the rest of a sentence about the job's waits.
    pub fn text(&self, adviser: &Adviser) -> String {
        let (mut causes, mut conditions) = (Vec::new(), Vec::new());
        if self.contains {
            causes.push("for its own processes and sockets".to_owned());
            conditions.push("needs neither the processes nor the `localhost` of this machine");
        }
        if let Some(tree) = &self.tree {
            causes.push(format!("to change files in {}", shown_path(tree)));
            conditions.push("does not coordinate with other programs through those files");
        }
        let locked = self.files.iter().map(|file| shown_path(adviser.relative(file)));
        causes.extend(locked.map(|file| format!("to lock {file}")));

        let action = self.keys(adviser).unwrap_or_else(|| self.options(adviser));
        format!(
            "{} of them {}. {}, {action}",
            self.saved,
            causes.join(" and "),
            match conditions.is_empty() {
                true => "To avoid that".to_owned(),
                false => format!("If it {}", conditions.join(", and ")),
            }
        )
    }

    /// Returns `None` if no project's file can have these settings.
    fn keys(&self, adviser: &Adviser) -> Option<String> {
        let (project, root) = (adviser.remedies.project.as_ref()?, adviser.project()?);
        let entry = |path: &PathBuf| {
            let entry = match path.strip_prefix(root) {
                Ok(inner) if inner.as_os_str().is_empty() => ".".into(),
                Ok(inner) if inner.starts_with("~") => Path::new(".").join(inner),
                Ok(inner) => inner.to_owned(),
                Err(_) => Path::new("~").join(path.strip_prefix(home()?).ok()?),
            };
            entry.into_os_string().into_string().ok()
        };
        let new = Option::<Vec<_>>::from_iter(self.tree.iter().chain(&self.files).map(entry))?;

        let mut lines = Vec::from_iter(self.contains.then(|| "`contain = \"project\"`".to_owned()));
        if !new.is_empty() {
            let entries = Vec::from_iter(project.own.iter().chain(&new).map(|it| toml_string(it)));
            lines.push(format!(
                "`own = [{}]`",
                Option::<Vec<_>>::from_iter(entries)?.join(", ")
            ));
        }
        Some(format!(
            "set {} in {}, and approve that with `afield init`",
            lines.join(" and "),
            shown_path(adviser.relative(&root.join(NAME)))
        ))
    }

    fn options(&self, adviser: &Adviser) -> String {
        let owned = self.tree.iter().chain(&self.files);
        let owned = owned.map(|path| format!("--own {}", printable(&shell_word(adviser.relative(path)))));
        let options = Vec::from_iter(
            self.contains
                .then(|| "--contain".to_owned())
                .into_iter()
                .chain(owned),
        );
        format!("add `{}` after `afield run`", options.join(" "))
    }
}

impl Adviser {
    fn project(&self) -> Option<&Path> {
        Some(self.remedies.project.as_ref()?.root.as_ref())
    }

    /// Returns a path as the user would type it in the working directory.
    fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        let relative = path.strip_prefix(&self.directory).ok();
        relative
            .filter(|path| !matches!(path.as_os_str().as_encoded_bytes(), [] | [b'-' | b'~', ..]))
            .unwrap_or(path)
    }

    fn may_name(&self, path: &Path) -> bool {
        let is_for_all = |above: &Path| above.metadata().is_ok_and(|it| it.mode() & libc::S_ISVTX != 0);
        let own = self.project().unwrap_or(&self.directory);
        let mut above = path.ancestors().take_while(|above| *above != own);
        !above.any(is_for_all)
    }

    fn may_hold(&self, tree: &Path) -> bool {
        let is_shared = home().is_some_and(|home| SHARED.iter().any(|it| home.join(it).starts_with(tree)));
        // The dot fails for anything but a directory, such as a FIFO that has taken its place.
        let is_possible = File::open(tree.join(".")).is_ok_and(|directory| {
            directory.metadata().is_ok_and(|status| is_users(&status))
                && allows_write_behind(&directory)
                && tree
                    .read_dir()
                    .is_ok_and(|mut names| names.nth(NAMES_MAX).is_none())
        });
        self.may_name(tree) && !is_shared && is_possible
    }

    /// Returns whether the next job is likely to use the same paths.
    fn are_lasting(&self, job: &Job, remedy: &Remedy) -> bool {
        let own = self.project().unwrap_or(&self.directory);
        let trees = remedy.tree.iter().filter(|tree| *tree != own);
        let files = remedy
            .files
            .iter()
            .filter(|file| !(file.starts_with(own) && is_older(job, file)));

        let new = Vec::from_iter(trees.chain(files).map(|path| shown_path(path)));
        let subject = format!("waits in {}", self.directory.display());
        new.is_empty() || NoticeHistory::new(&self.state).news(&subject, new).is_empty()
    }
}

fn rows(waits: &Waits) -> Vec<Row<'_>> {
    let rows = waits.files.operations().map(|(text, is_tree, operations)| {
        let path = Path::new(text);
        let file = JOURNALS.iter().find_map(|suffix| text.strip_suffix(suffix));
        Row {
            path,
            file: (!is_tree).then(|| file.unwrap_or(text).as_ref()),
            directory: path.parent().filter(|_| !is_tree).unwrap_or(path),
            operations,
        }
    });
    rows.collect()
}

fn totals<'a>(counts: impl Iterator<Item = (&'a Path, u64)>) -> BTreeMap<&'a Path, u64> {
    let mut totals = BTreeMap::new();
    for (path, trips) in counts {
        *totals.entry(path).or_default() += trips;
    }
    totals
}

/// Returns the deepest directory that contains three quarters of the changes to names.
fn common_tree<'a>(rows: &[Row<'a>]) -> Option<&'a Path> {
    let trees = totals(rows.iter().flat_map(|row| {
        let trips = row.count(changes_name);
        row.directory.ancestors().map(move |tree| (tree, trips))
    }));
    let total = *trees.get(Path::new("/"))?;
    let (tree, _) = trees.into_iter().rfind(|(_, trips)| 4 * trips >= 3 * total)?;
    Some(tree)
}

/// Returns `None` for a name that could not be shown as it is.
fn toml_string(text: &str) -> Option<String> {
    (printable(text) == text).then(|| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))
}

fn home() -> Option<PathBuf> {
    std::env::home_dir()?.canonicalize().ok()
}

/// Returns whether a file belongs to the user, and is no directory for all users.
fn is_users(status: &std::fs::Metadata) -> bool {
    status.uid() == rustix::process::geteuid().as_raw() && status.mode() & libc::S_ISVTX == 0
}

/// Returns whether `path` is known to have existed when `job` started.
fn is_older(job: &Job, path: &Path) -> bool {
    let start = UNIX_EPOCH + Duration::from_millis(job.started_ms);
    path.metadata()
        .and_then(|status| status.created())
        .is_ok_and(|created| created < start)
}

fn is_lock(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait)
}

fn is_sync(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Sync | Opcode::SyncDirectory | Opcode::SyncFileSystem
    )
}

fn changes_name(opcode: Opcode) -> bool {
    use Opcode::{Create, Link, MakeDirectory, RemoveDirectory, Rename, Rename2, SymbolicLink, Unlink};
    matches!(
        opcode,
        Create | Link | MakeDirectory | RemoveDirectory | Rename | Rename2 | SymbolicLink | Unlink
    )
}
