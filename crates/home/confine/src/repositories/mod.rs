//! Finds the hooks and configuration of Git, Mercurial and Jujutsu that a restricted node could otherwise
//! write, by following each repository's pointers, includes and links.
//!
//! | tool | read-only |
//! |---|---|
//! | Git | `.git` files; all of a Git directory except its objects, references, index and similar data; included files, whatever their condition; `core.hooksPath`, `core.fsmonitor` and `init.templateDir` |
//! | Mercurial | `hgrc`, `requires` and `sharedpath` in `.hg`; included files; extensions; files that a line of `[hooks]` names |
//! | Jujutsu | all of `.jj` except the history and the state of the working copy |
//!
//! This covers submodules, worktrees, nested and bare repositories, your global configuration, and the files
//! that any of these are linked to. Directories that cannot be listed become read-only. `git rebase` fails
//! because its state is a list of commands.

mod search;
pub(crate) mod syntax;

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_abi::repositories::Tool;
use afield_view::{Repositories, RepositoryRole};

use crate::grant::{Origin, variable};
use crate::paths::resolve;
use search::search;

/// The hooks of githooks(5).
const GIT_HOOKS: &str = "applypatch-msg pre-applypatch post-applypatch pre-commit pre-merge-commit prepare-commit-msg \
    commit-msg post-commit pre-rebase post-checkout post-merge pre-push pre-receive update proc-receive post-receive \
    post-update reference-transaction push-to-checkout pre-auto-gc post-rewrite sendemail-validate fsmonitor-watchman \
    p4-changelist p4-prepare-changelist p4-post-changelist p4-pre-submit post-index-change";

/// The settings for all of a user's repositories. They may be links into a working tree.
const GIT_GLOBAL: &str = "/etc/gitconfig ~/.gitconfig ~/.config/git/config $XDG_CONFIG_HOME/git/config \
    $GIT_CONFIG_GLOBAL $GIT_CONFIG_SYSTEM";
const MERCURIAL_GLOBAL: &str =
    "/etc/mercurial/hgrc ~/.hgrc ~/.config/hg/hgrc $XDG_CONFIG_HOME/hg/hgrc $HGRCPATH";
const OTHER_GLOBAL: &str = "~/.jjconfig.toml ~/.config/jj $XDG_CONFIG_HOME/jj $JJ_CONFIG $GIT_TEMPLATE_DIR";

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Returns the protection for a job that may write to `trees`. Settings that `allowed` names stay writable.
pub(crate) fn survey(origin: &Origin, trees: &[PathBuf], allowed: &[PathBuf]) -> Repositories {
    let mut survey = Survey {
        origin,
        trees,
        roles: Repositories::default(),
        linked: HashSet::new(),
    };
    let mut found = search(trees, |_, _| {});

    // A superproject can keep its hooks in a submodule.
    let above = trees.iter().flat_map(|tree| tree.ancestors());
    let markers = above.flat_map(|directory| [".git", ".hg", ".jj"].map(|name| directory.join(name)));
    found.markers.extend(markers.filter(|marker| marker.exists()));
    found.markers.iter().for_each(|marker| survey.repository(marker));

    survey.git_configuration(Vec::new(), Vec::new());
    survey.mercurial_configuration(Vec::new(), Path::new("/"));
    for path in survey.global(OTHER_GLOBAL).iter().chain(&found.unreadable) {
        survey.protect_tree(path);
    }

    let Survey {
        mut roles, linked, ..
    } = survey;
    if !linked.is_empty() {
        search(trees, |directory, entry| {
            if linked.contains(&entry.ino()) {
                roles.set(&directory.join(entry.file_name()), RepositoryRole::Setting);
            }
        });
    }

    // Granting a `.git` allows commits from a linked worktree, and says nothing about its hooks.
    for path in allowed {
        let is_repository =
            matches!(roles.role(path), Some((RepositoryRole::Metadata(_), rest)) if rest == Path::new(""));
        if roles.protects(path) && !(is_repository && path.is_dir()) {
            roles.set(path, RepositoryRole::Allowed);
            if path.ends_with("config") {
                roles.set(&path.with_extension("lock"), RepositoryRole::Allowed);
            }
        }
    }
    roles
}

/// Returns the Git directory of a linked worktree or a submodule, and the directory with its objects. A node
/// may have written the `.git` file, so the directory must name `tree` in return.
pub fn outer_git_directories(tree: &Path) -> Option<(PathBuf, PathBuf)> {
    let marker = tree.join(".git");
    let own = resolve(&pointer(&marker, "gitdir: ")?).path;
    if own.starts_with(tree) {
        return None;
    }

    if pointer(&own.join("gitdir"), "").is_some_and(|back| resolve(&back).path == marker) {
        let common = own
            .parent()
            .filter(|parent| parent.ends_with("worktrees"))?
            .parent()?;
        return common
            .join("objects")
            .is_dir()
            .then(|| (own.clone(), common.to_owned()));
    }

    syntax::git(&read(&own.join("config")))
        .into_iter()
        .any(|(key, value)| {
            key == "core.worktree" && resolve(&own.join(OsStr::from_bytes(&value))).path == tree
        })
        .then(|| (own.clone(), own))
}

struct Survey<'a> {
    origin: &'a Origin,
    trees: &'a [PathBuf],
    roles: Repositories,
    /// The inode numbers of settings that have other hard links.
    linked: HashSet<u64>,
}

impl Survey<'_> {
    fn repository(&mut self, marker: &Path) {
        let (Some(tree), Some(name)) = (marker.parent(), marker.file_name()) else {
            return;
        };
        let Some(tool) = Tool::of_name(name.as_bytes()) else {
            return self.git(tree, None);
        };

        let directory = self.metadata(marker, tool);
        match tool {
            Tool::Git => self.git(&pointer(marker, "gitdir: ").unwrap_or(directory), Some(tree)),
            Tool::Mercurial => {
                let shared = pointer(&directory.join("sharedpath"), "");
                let mut files = vec![directory.join("hgrc"), directory.join("hgrc-not-shared")];
                files.extend(shared.map(|shared| shared.join("hgrc")));
                self.mercurial_configuration(files, tree);
            }
            Tool::Jujutsu => {
                let own = directory.join("repo");
                let store = pointer(&own, "").unwrap_or(own);
                self.protect(&directory.join("workspace-config.toml"));
                self.protect(&store.join("config.toml"));
                if let Some(git) = pointer(&store.join("store/git_target"), "") {
                    self.git(&git, Some(tree));
                }
            }
        }
    }

    fn git(&mut self, directory: &Path, tree: Option<&Path>) {
        let own = self.metadata(directory, Tool::Git);
        let common = pointer(&own.join("commondir"), "");
        let common = common.map_or_else(|| own.clone(), |common| self.metadata(&common, Tool::Git));

        self.protect(&own.join("commondir"));
        self.protect_tree(&common.join("hooks"));
        let files = vec![common.join("config"), own.join("config.worktree")];
        self.git_configuration(files, tree.map(Path::to_owned).into_iter().chain([own]).collect());
    }

    /// Protects `files`, the global files and what they refer to. Hooks run in one of the directories `bases`.
    fn git_configuration(&mut self, mut files: Vec<PathBuf>, bases: Vec<PathBuf>) {
        files.extend(self.global(GIT_GLOBAL));
        let mut seen = HashSet::new();

        while let Some(file) = files.pop() {
            for (key, value) in syntax::git(&self.read_once(&file, &mut seen)) {
                let path = self.expand_home(&value);
                let absolute = Some(path.clone()).filter(|path| path.is_absolute());
                let targets = bases.iter().map(|base| base.join(&path)).chain(absolute);
                match &*key {
                    _ if value.is_empty() => {}
                    "include.path" | "includeif.path" => files.push(file.with_file_name(&path)),
                    "core.hookspath" => targets.for_each(|hooks| self.git_hooks(&hooks)),
                    "init.templatedir" => targets.for_each(|template| self.protect_tree(&template)),
                    "core.fsmonitor" | "hook.command" => {
                        bases.iter().for_each(|base| self.command(&value, base))
                    }
                    _ => {}
                }
            }
        }
    }

    fn git_hooks(&mut self, directory: &Path) {
        let resolved = resolve(directory).path;
        if self.trees.iter().any(|tree| tree.starts_with(&resolved)) {
            GIT_HOOKS
                .split(' ')
                .for_each(|hook| self.protect(&directory.join(hook)));
        } else {
            self.protect_tree(directory);
        }

        // Husky's generated hooks run the scripts in the directory above.
        if let Some(scripts) = directory.parent().filter(|_| directory.ends_with(".husky/_")) {
            self.protect_tree(scripts);
        }
    }

    fn mercurial_configuration(&mut self, mut files: Vec<PathBuf>, tree: &Path) {
        files.extend(self.global(MERCURIAL_GLOBAL));
        let mut seen = HashSet::new();

        while let Some(file) = files.pop() {
            for (key, value) in syntax::mercurial(&self.read_once(&file, &mut seen)) {
                match key.split('.').next() {
                    _ if matches!(value[..], [] | [b'!', ..]) => {}
                    Some("%include") => files.push(file.with_file_name(self.expand(&value))),
                    Some("extensions") => self.protect_tree(&tree.join(self.expand(&value))),
                    Some("hooks") => self.command(&value, tree),
                    _ => {}
                }
            }
        }
    }

    /// Protects the existing files that a hook's command line names, as in `sh x.sh` or `python:x.py:run`.
    fn command(&mut self, line: &[u8], directory: &Path) {
        let line = line.split(|&byte| byte == b'>').next().unwrap_or_default();
        let words = line.split(|byte| b" \t:;&|\"'".contains(byte));
        for word in words.chain(line.split(|byte| b":\"'".contains(byte))) {
            let path = directory.join(self.expand(word));
            if path.is_file() {
                self.protect(&path);
            }
        }
    }

    /// Records a metadata directory, and returns its canonical path.
    fn metadata(&mut self, directory: &Path, tool: Tool) -> PathBuf {
        let path = self.protect_links(directory);
        // A bare repository may contain its worktrees.
        if !self
            .trees
            .iter()
            .any(|tree| tree.starts_with(&path) && *tree != path)
        {
            self.roles.set(&path, RepositoryRole::Metadata(tool));
        }
        path
    }

    /// Protects a file or directory, and the targets of the links in it.
    fn protect_tree(&mut self, path: &Path) {
        self.protect(path);
        search(&[path.to_owned()], |directory, entry| {
            if entry
                .metadata()
                .is_ok_and(|status| status.is_symlink() || status.nlink() > 1)
            {
                self.protect(&directory.join(entry.file_name()));
            }
        });
    }

    fn protect(&mut self, path: &Path) {
        let path = self.protect_links(path);
        if !self.roles.protects(&path) {
            self.roles.set(&path, RepositoryRole::Setting);
        }
    }

    /// Protects the symbolic links in `path`, notes other hard links, and returns the canonical path.
    fn protect_links(&mut self, path: &Path) -> PathBuf {
        let resolved = resolve(path);
        resolved
            .links
            .iter()
            .for_each(|link| self.roles.set(link, RepositoryRole::Setting));

        if let Ok(status) = path.metadata()
            && status.is_file()
            && status.nlink() > 1
        {
            self.linked.insert(status.ino());
        }
        resolved.path
    }

    /// Protects a configuration file and returns its text, unless it has been `seen`.
    fn read_once(&mut self, file: &Path, seen: &mut HashSet<PathBuf>) -> Vec<u8> {
        self.protect(file);
        if seen.insert(resolve(file).path) {
            read(file)
        } else {
            Vec::new()
        }
    }

    /// Expands a list such as `GIT_GLOBAL`, omitting the paths whose variables are unset.
    fn global(&self, list: &str) -> Vec<PathBuf> {
        let lists: Vec<_> = list.split(' ').map(|word| self.expand(word.as_bytes())).collect();
        lists
            .iter()
            .flat_map(std::env::split_paths)
            .filter(|path| path.is_absolute())
            .collect()
    }

    /// Expands `~`, and path components that are a variable of the job's environment.
    fn expand(&self, text: &[u8]) -> PathBuf {
        let value = |part: &OsStr| {
            let name = part.to_str()?.strip_prefix('$')?.trim_matches(['{', '}']);
            variable(&self.origin.environment, name)
        };
        self.expand_home(text)
            .iter()
            .map(|part| value(part).unwrap_or(part))
            .collect()
    }

    fn expand_home(&self, text: &[u8]) -> PathBuf {
        let path = Path::new(OsStr::from_bytes(
            text.strip_prefix(b":(optional)").unwrap_or(text),
        ));
        match (
            path.strip_prefix("~"),
            self.origin.path("HOME").or_else(std::env::home_dir),
        ) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => path.to_owned(),
        }
    }
}

/// Returns the contents of a regular file. What the user cannot read has no effect on the tools either.
pub(crate) fn read(file: &Path) -> Vec<u8> {
    let mut text = Vec::new();
    let mut fill = || -> io::Result<usize> {
        let file = fs::File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(file)?;
        file.take(FILE_BYTES_MAX).read_to_end(&mut text)
    };
    if file.is_file() && fill().is_ok() {
        text
    } else {
        Vec::new()
    }
}

/// Reads a file that holds `prefix` and a path relative to the file's directory.
pub fn pointer(file: &Path, prefix: &str) -> Option<PathBuf> {
    let target = read(file)
        .strip_prefix(prefix.as_bytes())?
        .trim_ascii_end()
        .to_vec();
    (!target.is_empty()).then(|| file.with_file_name(OsString::from_vec(target)))
}
