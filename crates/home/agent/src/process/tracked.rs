//! Knows which files git or Jujutsu tracks in a job's volumes, and notices when that changes.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::time::SystemTime;

use afield_confine::copies::Members;
use afield_git::GitError;
use afield_git::repository::GitVariables;
use afield_git::tracked::{Kind, Tracked, Trees};
use afield_link::contain::DirectoryIdentity;
use afield_proto::messages::RunRequest;
use afield_sync::{Mutex, rank};
use afield_text::{printable, shown_path};
use afield_view::volumes::hidden_directory;

use super::copies::has_volume;
use super::job::Job;

/// Maximum number of one volume's tracked files that are copied.
pub(crate) const MEMBERS_MAX: usize = 4096;

/// The moments at which the tracked files are examined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The job has locked a list of them, and is about to compare it with the files.
    Lock,
    /// The job has replaced such a list, after changing the files.
    Update,
    Exit,
}

#[derive(Debug)]
pub(crate) struct TrackedFiles {
    pub root: PathBuf,
    pub volumes: Vec<PathBuf>,
    /// The directories from the project's down to its volumes, with their inode numbers and birth times at the job's start.
    parents: BTreeMap<PathBuf, Option<DirectoryIdentity>>,
    working: PathBuf,
    variables: GitVariables,
    /// afield's state directory.
    pub state: PathBuf,
    pub umask: u32,
    /// The number of the job's requests whose replies wait for an examination.
    pub waiting: AtomicUsize,
    pub agreed: Mutex<Agreement, rank::SessionTask>,
}

/// The last state on which home and the volumes have agreed.
#[derive(Debug)]
pub(crate) struct Agreement {
    pub survey: Survey,
    pub time: SystemTime,
    /// Whether the job has brought about the present tracked files, other than placeholders, so that they were copied home.
    pub has_received: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Survey {
    /// The inode number, size and ctime of each list that exists.
    stamps: Vec<Option<[i64; 4]>>,
    /// One for each volume.
    pub volumes: Vec<Covered>,
}

/// The tracked files in one volume.
#[derive(Debug, Clone, Default)]
pub(crate) struct Covered {
    /// It has one more than [`MEMBERS_MAX`] if there are too many.
    pub members: Members,
    /// The first that is no placeholder.
    pub example: Option<Tracked>,
}

impl TrackedFiles {
    /// Returns `None` unless the job has volumes of a project. Nothing counts as tracked yet.
    pub fn new(request: &RunRequest, state: &Path) -> Option<Self> {
        let project = request.project_volumes.as_ref()?;
        let targets = project.targets.iter().filter(|it| has_volume(request, it));
        let volumes = Vec::from_iter(targets.map(PathBuf::from));
        let variable = |name: &str| -> Option<OsString> {
            let mut entries = request.spawn.environment.iter();
            let value = entries.find_map(|it| it.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
            Some(OsStr::from_bytes(value).into())
        };

        let survey = Survey {
            stamps: Vec::new(),
            volumes: vec![Covered::default(); volumes.len()],
        };
        let parents = volumes.iter().flat_map(|volume| volume.ancestors().skip(1));
        let parents = parents.filter(|path| path.starts_with(&project.root));
        let parents = parents.map(|path| (path.to_owned(), identify(path))).collect();
        (!volumes.is_empty()).then(|| Self {
            parents,
            root: project.root.clone().into(),
            volumes,
            working: OsStr::from_bytes(&request.spawn.directory).into(),
            variables: GitVariables::of(variable),
            state: state.into(),
            umask: request.spawn.umask,
            waiting: AtomicUsize::new(0),
            agreed: Mutex::new(Agreement {
                survey,
                time: SystemTime::now(),
                has_received: false,
            }),
        })
    }

    /// Returns a directory above a volume whose files the job cannot see, because it keeps the one that home had there before.
    fn hidden_directory(&self) -> Option<&Path> {
        let is_replaced = |path: &Path| {
            self.parents
                .get(path)
                .is_some_and(|former| *former != identify(path))
        };
        let is_other = |path: &PathBuf| !self.volumes.iter().any(|volume| volume.starts_with(path));
        let has_files = |path: &Path| {
            path.read_dir()
                .into_iter()
                .flatten()
                .flatten()
                .any(|it| is_other(&it.path()))
        };

        // A job of a project that has been replaced stays in the former one, as it would natively.
        let mut parents = self.parents.keys().filter(|_| !is_replaced(&self.root));
        parents
            .find(|path| is_replaced(path) && has_files(path))
            .map(PathBuf::as_path)
    }

    /// Returns what is tracked now, or `None` if no list has changed since the `former` survey.
    pub fn survey(&self, former: &Survey) -> Result<Option<Survey>, GitError> {
        let trees = Trees::find(&self.root, &self.volumes, &self.working, &self.variables)?;
        let stamp = |list: PathBuf| {
            let it = list.metadata().ok()?;
            Some([it.ino() as i64, it.len() as i64, it.ctime(), it.ctime_nsec()])
        };
        let stamps = Vec::from_iter(trees.lists().map(stamp));
        if stamps == former.stamps {
            return Ok(None);
        }

        let mut volumes = vec![Covered::default(); self.volumes.len()];
        trees.visit(|position, tracked| {
            let covered = &mut volumes[position];
            if let Ok(member) = tracked.path.strip_prefix(&self.volumes[position])
                && covered.members.len() <= MEMBERS_MAX
            {
                covered.members.insert(member.into());
            }
            if tracked.kind != Kind::Placeholder {
                covered.example.get_or_insert(tracked);
            }
        })?;
        Ok(Some(Survey { stamps, volumes }))
    }
}

fn identify(directory: &Path) -> Option<DirectoryIdentity> {
    let found = hidden_directory(directory).ok()??;
    Some((found.inode, found.birth_ns))
}

impl Job {
    /// Gives the job the status 125 if it sees an outdated directory, whose files git would take for deleted. Returns the reason.
    pub(crate) fn fail_if_outdated(&self) -> Option<String> {
        let text = printable(&format!(
            "{} has been replaced at home, but this job keeps the former directory, since it has a volume. Its files are \
             missing here, so git cannot change the index: start the job or shell again",
            shown_path(self.tracked.get()?.hidden_directory()?)
        ));
        self.cut_short.get_or_init(|| text.clone());
        Some(text)
    }
}
