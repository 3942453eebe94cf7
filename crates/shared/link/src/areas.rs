//! Tells a checkout's files from git's metadata, in which a job [defers](crate::deferred) fewer changes.
//!
//! Editors and prompts run git at any time, so a job must never collide with another process there. git decides its races by creating
//! `NAME.lock` with `O_EXCL`, by `mkdir` and `rmdir`, and by the `utime` that saves an object from pruning. Those calls wait. What the
//! holder of a lock does next is a buffered write. So is a new object: it gets a random name, and is linked to one that its contents
//! determine, where "exists" is a success.
//!
//! Only the directories whose protocol is known are held. That leaves out packs, reftables, submodules, and what other tools keep in `.git`.

use std::path::Path;

use afield_abi::repositories::{Tool, may_equal};

/// The kind of a directory that a job may hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Area {
    /// Anything outside a repository's metadata.
    #[default]
    Files,
    /// `.git`, or a linked worktree's directory in it.
    Repository,
    /// `.git/worktrees`.
    Worktrees,
    /// The state of a rebase, or of another command in progress.
    Progress,
    /// `refs`, `logs` and their subdirectories.
    References,
    /// `.git/objects`.
    Objects,
    /// One of its 256 directories of loose objects.
    LooseObjects,
}

impl Area {
    /// Returns the area of the directory at an absolute `path`, or `None` if no job holds that.
    pub fn of(path: &Path) -> Option<Self> {
        path.iter()
            .try_fold(Self::Files, |area, name| area.child(name.as_encoded_bytes()))
    }

    /// Like [`of`](Self::of), for the subdirectory `name`.
    pub fn child(self, name: &[u8]) -> Option<Self> {
        match (self, name) {
            (Self::Files, b".git") | (Self::Worktrees, _) => Some(Self::Repository),
            (Self::Files, _) if !is_metadata(name) => Some(Self::Files),
            (Self::Repository, b"worktrees") => Some(Self::Worktrees),
            (Self::Repository, b"rebase-merge" | b"rebase-apply" | b"sequencer") => Some(Self::Progress),
            (Self::Repository, b"refs" | b"logs") | (Self::References, _) => Some(Self::References),
            (Self::Repository, b"objects") => Some(Self::Objects),
            (Self::Objects, [_, _]) if is_hexadecimal(name) => Some(Self::LooseObjects),
            _ => None,
        }
    }

    /// Returns the area that `as u8` turns into `number`.
    pub fn from_wire(number: u8) -> Option<Self> {
        use Area::*;
        let all = [
            Files,
            Repository,
            Worktrees,
            Progress,
            References,
            Objects,
            LooseObjects,
        ];
        all.into_iter().find(|area| *area as u8 == number)
    }
}

/// Returns whether `name` is that of a repository's metadata.
pub fn is_metadata(name: &[u8]) -> bool {
    Tool::of_name(name).is_some() || may_equal(name, c".svn")
}

/// Returns whether `name` is that of a finished loose object, by SHA-1 or SHA-256.
pub fn is_object(name: &[u8]) -> bool {
    matches!(name.len(), 38 | 62) && is_hexadecimal(name)
}

/// Returns whether `name` is the random one under which git writes a loose object.
pub fn is_draft_object(name: &[u8]) -> bool {
    name.starts_with(b"tmp_obj_")
}

fn is_hexadecimal(name: &[u8]) -> bool {
    name.iter().all(u8::is_ascii_hexdigit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_parts_of_a_repository_are_held() {
        for (path, area) in [
            ("/a/objects/ab", Some(Area::Files)),
            ("/a/.git", Some(Area::Repository)),
            ("/a/.git/objects/ab", Some(Area::LooseObjects)),
            ("/a/.git/logs/refs/heads/objects", Some(Area::References)),
            ("/a/.git/worktrees/refs/rebase-merge", Some(Area::Progress)),
            ("/a/.git/objects/pack", None),
            ("/a/.git/objects/ab/cd", None),
            ("/a/.git/modules/b/refs", None),
            ("/a/.git/lfs/.git", None),
            ("/a/.GIT", None),
            ("/a/.jj/repo/store/git", None),
            ("/a/.hg/b/.git", None),
        ] {
            assert_eq!(Area::of(path.as_ref()), area, "{path}");
            assert!(area.is_none_or(|it| Area::from_wire(it as u8) == area));
        }
    }
}
