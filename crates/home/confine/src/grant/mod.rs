//! Computes what an untrusted node (`restrict = true`) may access at home. Built-in defaults allow what a
//! software build needs, and the node's section of the configuration adjusts them.
//!
//! A path is not granted if it passes through a symbolic link that the node could have created. Denials
//! suggest no grant of the home directory, its dot files or the runtime directory, which hold credentials and
//! trusted code.
//!
//! A `CARGO_TARGET_DIR` outside the working tree is not writable, because your other projects run the build
//! scripts in it. Nor is it redirected, because you would then find old programs there.

mod caches;
mod git;
mod toolchain;

use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use afield_linux::Pid;
use afield_view::{Access, Restriction, Rules, View};

use crate::paths::{SYSTEM, protection, resolve};
use crate::repositories::{outer_git_directories, survey};
use git::GitSettings;

/// The directory in afield's cache directory that has the caches of restricted jobs.
pub const CACHES: &str = "restricted";

/// The entries of home's `/dev` that are visible to an untrusted node (`restrict = true`). The node can see
/// `pts`, but cannot open the terminals in it.
pub(crate) const DEVICES: &str = "null zero full random urandom tty ptmx pts fd stdin stdout stderr";

/// The temporary directories that all programs share.
const TEMPORARY: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// The start of the name of a directory that [`temporary_directory`] creates.
const TEMPORARY_PREFIX: &str = "afield-tmp-";

/// The configured permissions of an untrusted node (`restrict = true`). They cover home's files, network
/// access and signals, and apply in addition to the built-in defaults.
#[derive(Debug, Clone, Default)]
pub struct Grant {
    /// The name of the node's section in the configuration file.
    pub node: String,
    pub read: Vec<PathBuf>,
    pub write: Vec<PathBuf>,
    pub hide: Vec<PathBuf>,
    pub network: bool,
    pub signals: bool,
    /// Lets the node create repositories, and write their hooks and configuration.
    pub hooks: bool,
    /// Rules that deny access to afield's own sockets, keys and configuration, whatever else is allowed.
    pub protected: Rules,
    /// The agent's runtime directory.
    pub runtime: PathBuf,
}

/// A job's working directory and environment. Home uses them to find the source tree and toolchains that an
/// untrusted node may access.
#[derive(Debug, Clone)]
pub struct Origin {
    pub directory: PathBuf,
    /// Entries of the form `NAME=value`.
    pub environment: Vec<Vec<u8>>,
    /// The first word of a new job's command.
    pub program: Option<PathBuf>,
}

/// Looks up a variable in a list of `NAME=value` entries.
pub fn variable<'a>(environment: &'a [Vec<u8>], name: &str) -> Option<&'a OsStr> {
    let value = environment
        .iter()
        .find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    value.map(OsStr::from_bytes)
}

impl Origin {
    /// Reads the working directory and initial environment of a process at home.
    pub fn of_process(pid: Pid) -> Origin {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        Origin {
            directory: fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_else(|_| "/".into()),
            environment: environment.split(|&byte| byte == 0).map(<[u8]>::to_vec).collect(),
            program: None,
        }
    }

    /// Returns the job's `TMPDIR` if afield chose that directory for sharing with untrusted nodes (see
    /// [`temporary_directory`]). Creates the directory if it is missing.
    pub fn own_temporary(&self) -> Option<PathBuf> {
        create_private(self.path("TMPDIR").filter(|path| is_own_temporary(path))?).ok()
    }

    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        variable(&self.environment, name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    }

    /// Returns the directories that hold many unrelated programs' files, such as `$HOME` and `/tmp`. By
    /// default, an untrusted node is never given access to the whole of such a directory.
    fn shared_directories(&self) -> Vec<PathBuf> {
        let homes = self.path("HOME").into_iter().chain(std::env::home_dir());
        let others = TEMPORARY.into_iter().chain(["/run/user"]).map(PathBuf::from);
        homes.chain(others).map(|path| resolve(&path).path).collect()
    }

    /// Returns the root of the version control repository that contains the job's working directory, or else
    /// the working directory itself. Never returns a shared directory such as `$HOME` or `/tmp`.
    fn working_tree(&self) -> Option<&Path> {
        let mut shared = self.shared_directories();
        shared.extend(SYSTEM.split(' ').map(|path| resolve(path.as_ref()).path));
        let mut candidates = self
            .directory
            .ancestors()
            .take_while(|path| !shared.iter().any(|other| other.starts_with(path)));
        let is_repository = |path: &&Path| [".git", ".hg", ".jj"].iter().any(|name| path.join(name).exists());
        candidates.clone().find(is_repository).or(candidates.next())
    }

    /// Expands a space-separated list of alternatives such as `$GOPATH/pkg $HOME/go/pkg`, and returns the first
    /// whose variable is set.
    fn locate(&self, alternatives: &str) -> Option<PathBuf> {
        alternatives.split(' ').find_map(|alternative| {
            let mut parts = alternative.trim_start_matches('$').split('/');
            let mut path = self.path(parts.next()?)?;
            path.extend(parts);
            Some(path)
        })
    }
}

impl Grant {
    /// Adds this untrusted node's access limits to a job's isolation settings (`view`). Does nothing if they
    /// are already included.
    ///
    /// The accessible paths depend on `origin`, the job's working directory and environment. Without
    /// `origin`, the node gets only enough access to set up an empty sandbox.
    pub fn restrict(&self, view: &mut View, origin: Option<&Origin>) {
        if view
            .restrictions
            .iter()
            .any(|restriction| restriction.node == self.node)
        {
            return;
        }
        if !view.rules.contains(&self.protected) {
            view.rules.push(self.protected.clone());
            view.rules
                .extend(view.audit.clone().map(|audit| protection(&[audit], &[])));
        }
        let mut restriction = Restriction {
            node: self.node.clone(),
            rules: Rules::default(),
            temporary: Vec::new(),
            network: self.network,
            signals: self.signals,
            repositories: None,
            lock: self.runtime.clone(),
            caches: Vec::new(),
        };
        let devices = DEVICES.split(' ').map(|name| Path::new("/dev").join(name));
        for path in devices.chain(["/proc", "/sys/devices/system"].map(PathBuf::from)) {
            restriction.rules.raise(&path, Access::Read);
        }
        restriction.rules.raise("/dev/mqueue".as_ref(), Access::Traverse);
        if let Some(origin) = origin {
            self.add_job(&mut restriction, origin);
            if !self.hooks {
                let trees = searched_trees(&restriction.rules, origin);
                restriction.repositories = Some(survey(origin, &trees, &self.write));
            }
        }
        view.restrictions.push(restriction);
    }

    fn add_job(&self, restriction: &mut Restriction, origin: &Origin) {
        let Restriction {
            rules,
            temporary,
            caches,
            ..
        } = restriction;
        let tree = origin.working_tree();
        let own_temporary = origin.own_temporary();
        let mut writable: Vec<PathBuf> = tree
            .map(Path::to_owned)
            .into_iter()
            .chain(own_temporary)
            .collect();
        let (git_directory, common_directory) = tree.and_then(outer_git_directories).unzip();
        writable.extend(git_directory);
        let own_cache = origin.own_cache();
        writable.extend(own_cache.clone());

        let shared = origin.shared_directories();
        temporary.extend(TEMPORARY.map(|path| resolve(path.as_ref()).path));
        // The user's own `TMPDIR` counts too, unless new names in it could be files such as `~/.profile`.
        let users = origin
            .path("TMPDIR")
            .and_then(|path| Some(resolve(path.ancestors().find(|path| !is_own_temporary(path))?)));
        temporary.extend(
            users
                .filter(|users| {
                    users.links.is_empty() && !shared.iter().any(|path| path.starts_with(&users.path))
                })
                .map(|users| users.path),
        );

        // An earlier job may have replaced `.venv/bin`, for example, by a link to any directory.
        let exposed: Vec<_> = writable
            .iter()
            .chain(&self.write)
            .map(|path| resolve(path).path)
            .collect();
        let is_exposed = |link: &PathBuf| {
            exposed.iter().any(|tree| link.starts_with(tree))
                || temporary.iter().any(|directory| link.parent() == Some(directory))
        };
        let grant = |rules: &mut Rules, paths: &[PathBuf], access, except: &[PathBuf]| {
            for resolved in paths.iter().map(|path| resolve(path)) {
                if !resolved.links.iter().any(is_exposed)
                    && !except.iter().any(|path| path.starts_with(&resolved.path))
                {
                    resolved.grant(rules, access);
                }
            }
        };

        let system: Vec<_> = SYSTEM.split(' ').map(PathBuf::from).collect();
        grant(rules, &system, Access::Read, &[]);
        // A home directory may be below /opt or /usr.
        for directory in shared
            .iter()
            .filter(|path| !system.iter().any(|system| system.starts_with(path)))
        {
            rules.set(directory, Access::Traverse);
        }
        let git = GitSettings::of(origin);
        grant(rules, &origin.toolchain(is_exposed), Access::Read, &shared);
        grant(rules, &git.pattern_files(), Access::Read, &shared);
        grant(rules, common_directory.as_slice(), Access::Read, &shared);
        grant(rules, &writable, Access::Write, &shared);
        grant(rules, &self.read, Access::Read, &[]);
        grant(rules, &self.write, Access::Write, &[]);
        let passages = [
            &temporary[..],
            &[origin.directory.clone(), "/var/run".into()],
            origin.path("PWD").as_slice(),
            origin.path("HOME").as_slice(),
        ]
        .concat();
        grant(rules, &passages, Access::Traverse, &[]);

        // A denial then names one program's directory, rather than suggesting to grant all of them.
        let bases =
            "$HOME/.cache $HOME/.config $HOME/.local/share $XDG_CACHE_HOME $XDG_CONFIG_HOME $XDG_DATA_HOME";
        let bases: Vec<_> = bases.split(' ').filter_map(|base| origin.locate(base)).collect();
        grant(rules, &bases, Access::Traverse, &[]);
        hide_private("/etc".as_ref(), 2, rules, &self.read);
        self.hide.iter().for_each(|path| rules.hide(&resolve(path).path));

        if let Some(own_cache) = own_cache {
            *caches = self.cache_variables(origin, rules, &own_cache);
            if let Some(extract) = git.extract(rules, &own_cache) {
                grant(rules, std::slice::from_ref(&extract), Access::Read, &[]);
                caches.push(("GIT_CONFIG_GLOBAL".to_owned(), extract.into()));
            }
        }
    }
}

/// Returns the writable trees that are searched for repositories. A whole home directory would take too long,
/// and a node that may write there can already change files such as `~/.profile`.
fn searched_trees(rules: &Rules, origin: &Origin) -> Vec<PathBuf> {
    let shared = origin.shared_directories();
    let mut trees: Vec<_> = rules
        .within(Path::new("/"))
        .filter(|(tree, access)| {
            *access == Access::Write && !shared.iter().any(|path| path.starts_with(tree))
        })
        .map(|(tree, _)| tree)
        .chain(origin.working_tree())
        .map(Path::to_owned)
        .collect();

    trees.sort();
    trees.dedup();
    trees
}

/// Adds rules that hide files under `directory` unless they are world-readable. An example is `/etc/shadow`.
/// Searches `depth` levels deep, and skips the paths in `except`.
fn hide_private(directory: &Path, depth: u32, rules: &mut Rules, except: &[PathBuf]) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_symlink()) || except.contains(&entry.path()) {
            continue;
        }
        match entry.metadata() {
            Ok(status) if status.mode() & libc::S_IROTH == 0 => rules.set(entry.path(), Access::Hidden),
            Ok(status) if status.is_dir() && depth > 1 => {
                hide_private(&entry.path(), depth - 1, rules, except)
            }
            _ => {}
        }
    }
}

fn is_own_temporary(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()))
}

/// Creates a `TMPDIR` for jobs that use untrusted nodes. Jobs started in the same source tree share one such
/// directory.
///
/// The nodes may access the whole directory, because a compiler on a node must write to files that the
/// compiler driver created at home. `runtime` is the socket directory of the agent. When that agent exits, it
/// removes the `TMPDIR` unless files remain there.
pub fn temporary_directory(runtime: &Path) -> io::Result<PathBuf> {
    let origin = Origin::of_process(Pid::current());
    let mut path = origin
        .path("TMPDIR")
        .filter(|path| path.is_dir())
        .unwrap_or_else(|| "/tmp".into());
    let user = rustix::process::geteuid().as_raw();
    if !is_own_temporary(&path) {
        let mut hasher = DefaultHasher::new();
        (runtime, origin.working_tree()).hash(&mut hasher);
        path.push(format!("{TEMPORARY_PREFIX}{user}-{:08x}", hasher.finish() as u32));
    }
    create_private(path)
}

fn create_private(path: PathBuf) -> io::Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let created = fs::DirBuilder::new().mode(0o700).create(&path);
    match path.symlink_metadata() {
        Ok(status) if status.is_dir() && status.uid() == user => Ok(path),
        Ok(_) => Err(io::Error::other(format!(
            "{} is not a directory of this user",
            path.display()
        ))),
        Err(error) => Err(created.err().unwrap_or(error)),
    }
}
