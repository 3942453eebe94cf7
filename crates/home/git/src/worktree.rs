//! Finds the other checkouts of a Git repository, by reading its files. Git itself could run configured programs.
//!
//! Approvals pass between checkouts, and anyone can put a `.git` file into an archive. So a linked worktree counts only if the
//! repository names it in return, and if the user owns the directories and the files at both ends of that link. A main checkout
//! counts only if its `.git` is the repository itself, which leaves out submodules and `--separate-git-dir`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_confine::repositories::{outer_git_directories, pointer};

/// A main checkout or a linked worktree. No path has symbolic links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkout {
    pub root: PathBuf,
    /// The directory that all checkouts share.
    pub repository: PathBuf,
}

impl Checkout {
    /// Returns the checkout whose top directory is `root`.
    pub fn at(root: &Path) -> Option<Self> {
        let marker = root.join(".git");
        let repository = match marker.symlink_metadata().ok()? {
            file if file.is_dir() => marker.clone(),
            file if file.is_file() => {
                let (own, shared) = outer_git_directories(root)?;
                (own != shared && is_own(&own) && is_own(&own.join("gitdir"))).then_some(shared)?
            }
            _ => return None,
        };

        (is_own(root) && is_own(&marker) && is_own(&repository)).then(|| Self {
            root: root.into(),
            repository,
        })
    }

    /// Returns the innermost checkout that has `directory`.
    pub fn containing(directory: &Path) -> Option<Self> {
        let has_marker = |above: &&Path| above.join(".git").symlink_metadata().is_ok();
        Self::at(directory.ancestors().find(has_marker)?)
    }

    pub fn is_linked(&self) -> bool {
        self.repository != self.root.join(".git")
    }

    /// Returns the repository's main checkout. A bare repository has none.
    pub fn main(&self) -> Option<Self> {
        Self::at(self.repository.parent()?)
            .filter(|main| main.repository == self.repository && !main.is_linked())
    }

    /// Returns the repository's other checkouts.
    pub fn others(&self) -> Vec<Self> {
        let linked = self
            .named_worktrees()
            .filter_map(|root| Self::at(&root.canonicalize().ok()?));
        let all = self.main().into_iter().chain(linked);
        all.filter(|other| other.repository == self.repository && other != self)
            .collect()
    }

    /// Returns where the repository says that its checkouts are. They are not accessed, so they may be gone, or on a dead server.
    pub fn named_roots(&self) -> impl Iterator<Item = PathBuf> {
        let main = self
            .repository
            .parent()
            .filter(|_| self.repository.ends_with(".git"));
        // A relative name starts in the repository, whose path has no symbolic links.
        let linked = self.named_worktrees().map(|named| {
            named.iter().fold(PathBuf::new(), |mut root, name| {
                match name == ".." {
                    true => _ = root.pop(),
                    false => root.push(name),
                }
                root
            })
        });
        linked.chain(main.map(Path::to_owned))
    }

    fn named_worktrees(&self) -> impl Iterator<Item = PathBuf> {
        // The directory exists only once there is a linked worktree.
        let entries = self.repository.join("worktrees").read_dir().into_iter().flatten();
        entries
            .flatten()
            .filter_map(|entry| Some(pointer(&entry.path().join("gitdir"), "")?.parent()?.to_owned()))
    }

    /// Returns the place in `other` that `path` has in this checkout.
    pub fn translate(&self, path: &Path, other: &Self) -> Option<PathBuf> {
        let inner = path.strip_prefix(&self.root).ok()?;
        Some(other.root.iter().chain(inner).collect())
    }
}

fn is_own(path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|file| file.uid() == rustix::process::geteuid().as_raw())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_mutual_link_of_the_user_makes_a_worktree() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        for name in [
            "main/.git/objects",
            "main/.git/worktrees/w",
            "w",
            "copy",
            "file-link",
            "link",
        ] {
            fs::create_dir_all(top.join(name)).unwrap();
        }
        fs::write(top.join("main/.git/worktrees/w/gitdir"), "../../../../w/.git\n").unwrap();
        for name in ["w/.git", "copy/.git"] {
            fs::write(top.join(name), "gitdir: ../main/.git/worktrees/w\n").unwrap();
        }
        std::os::unix::fs::symlink("../w/.git", top.join("file-link/.git")).unwrap();
        std::os::unix::fs::symlink("../main/.git", top.join("link/.git")).unwrap();

        let at = |name| Checkout::at(&top.join(name));
        let (main, linked) = (at("main").unwrap(), at("w").unwrap());
        assert!(linked.named_roots().eq([top.join("w"), top.join("main")]));
        assert_eq!(
            (main.others(), linked.others()),
            (vec![linked], vec![main.clone()])
        );
        assert_eq!(["copy", "file-link", "link"].map(at), [None, None, None]);

        if rustix::process::geteuid().is_root() {
            for name in [
                "w",
                "w/.git",
                "main/.git/worktrees/w",
                "main/.git/worktrees/w/gitdir",
            ] {
                std::os::unix::fs::chown(top.join(name), Some(1), None).unwrap();
                assert_eq!((at("w"), main.others()), (None, Vec::new()), "{name}");
                std::os::unix::fs::chown(top.join(name), Some(0), None).unwrap();
            }
        }
    }
}
