//! The ways in which a node answers a file request without waiting for home.
//!
//! Each shortcut can be switched off alone, and the node counts the requests that it has answered. None changes
//! what a guest sees, apart from the differences that the manual lists.
//!
//! Four shortcuts save something other than waits: `stat-calls` the tracer's time, `no-flush` requests from
//! the kernel, `coalescing` messages, and `retained-files` data on the link.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

macro_rules! shortcuts {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// A shortcut. The variants are in the order in which the node tries them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Shortcut {
            $($(#[$doc])* $variant,)*
        }

        impl Shortcut {
            /// All shortcuts, in order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name that settings and `afield explain` use.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

shortcuts! {
    /// Answers an intercepted `stat` call without the kernel.
    StatCalls "stat-calls",
    /// Opens a cgroup's limit files after the guest's first.
    LimitFiles "limit-files",
    /// Fails `open("/dev/tty")` for a guest that is known to have no terminal.
    NoTerminal "no-terminal",
    /// Gets a key for readline together with the end of its wait.
    Keys "keys",
    /// Answers queries and polls of a terminal from the state that home sends.
    TerminalState "terminal-state",
    /// Repeats a guest's lookup of its own `/proc/PID`.
    OwnProc "own-proc",
    /// Completes a `close` that has no error to report and no lock to release.
    LocalClose "local-close",
    /// Completes a `close` whose writes are unconfirmed.
    CloseBehind "close-behind",
    /// Looks up absent names in new directories, and held files.
    NewNames "new-names",
    /// Answers the lookup with which `mkdir` of an existing directory begins, for a holder or a build step.
    ExistingDirectories "existing-directories",
    /// Defers the creation of a file, directory or link.
    DeferredCreations "deferred-creations",
    /// Defers a change to the attributes of a job's new file.
    DeferredAttributes "deferred-attributes",
    /// Defers removing or renaming a file that a job holds.
    DeferredNames "deferred-names",
    /// Lets a job hold the trees that the user has named. It counts the opens, listings and `access` calls that this saves.
    Delegation "delegation",
    /// Chooses the times of changes to held files, and answers `stat` after them.
    DatedChanges "dated-changes",
    /// Answers `fstat` of a new file, whose inode home has made in advance.
    SpareInodes "spare-inodes",
    /// Sends a change to the attributes of an open file like its writes.
    AttributesBehind "attributes-behind",
    /// Reads temporary files whose data stays on the node.
    RetainedFiles "retained-files",
    /// Copies a small, cached file on the node, so that only its writes go home.
    SmallCopies "small-copies",
    /// Looks up the paths to the node's own files in `/proc` and `/sys`.
    FixedEntries "fixed-entries",
    /// Opens a file with a handle that home has returned before.
    CachedOpens "cached-opens",
    /// Caches home's names in `/sys`, and some texts there and in `/proc`. It counts the opens of those texts.
    KernelFiles "kernel-files",
    /// Tells the kernel not to report the `close` of such a file, if the guest may not write it.
    NoFlush "no-flush",
    /// Opens a file that guests have just written.
    OpenBehind "open-behind",
    /// Reopens the closed files that followed an opened one last time.
    DormantFiles "dormant-files",
    /// Answers `stat` from cached attributes.
    Attributes "attributes",
    /// Answers `statx` from cached birth times.
    BirthTimes "birth-times",
    /// Answers `access`, `readlink`, and queries for absent extended attributes.
    Queries "queries",
    /// Answers `statfs` from the figures that have just come with an open or a lock.
    FreeSpace "free-space",
    /// Reads what guests have written to a file.
    NewFiles "new-files",
    /// Skips `ftruncate` of a removed, empty file.
    IdleTruncation "idle-truncation",
    /// Completes a write before home has executed it.
    WriteBehind "write-behind",
    /// Merges small consecutive writes.
    Coalescing "coalescing",
    /// Grants the locks of a file that the user has named, and opens it again.
    LockLeases "lock-leases",
    /// Completes an unlock before home has executed it, also a contained job's by a downgrade or `close`.
    UnlockBehind "unlock-behind",
    /// Knows that a removed name is absent, and that a new directory is empty.
    OwnChanges "own-changes",
    /// Home sends replies to the requests of a program's earlier runs, or to those for its libraries.
    Programs "prefetch-programs",
    /// Home sends the paths to the sandbox's mount points, and to a job's volumes.
    Mounts "prefetch-mounts",
    /// Home sends the path to a job's working directory.
    WorkingDirectory "prefetch-working-directory",
    /// Home sends a contained job the files that have changed since the previous one.
    Edits "prefetch-edits",
    /// Home sends a new worktree the files that jobs have used in its siblings.
    Worktrees "prefetch-worktrees",
    /// Home follows a symbolic link.
    Symlinks "prefetch-symlinks",
    /// Home sends the listing of a directory in which a guest looks a name up.
    Listings "prefetch-listings",
    /// Home repeats a query for the other files of a directory.
    Siblings "prefetch-siblings",
    /// Home answers the queries that guests make for every file.
    Habits "prefetch-habits",
    /// Home sends further lookups in a large directory.
    Lookups "prefetch-lookups",
    /// Home sends the files that follow an opened one.
    Files "prefetch-files",
    /// Home sends the next directories of a walk through a tree.
    Walks "prefetch-walks",
    /// Home sends the small files of a package, or the tracked ones of a small checkout.
    Packages "prefetch-packages",
    /// Home names the files that a job may link into its own trees without waiting. It counts those links.
    LinkSources "prefetch-link-sources",
    /// Home lists the next directories of an own tree that a job is removing, and lets the job hold them.
    Removals "prefetch-removals",
    /// Reads ahead in a file that may not be cached.
    ReadAhead "read-ahead",
    /// Reads from the content cache.
    Contents "contents",
    /// Fetches the chunks that follow a read into the content cache.
    ChunksAhead "chunks-ahead",
}

impl Shortcut {
    /// Returns the shortcut that the ID of a [`Prefetch`](crate::frame::Kind::Prefetch) frame stands for.
    pub fn from_id(id: u64) -> Option<Self> {
        Self::ALL.get(usize::try_from(id).ok()?).copied()
    }
}

/// A name that no shortcut has.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not a shortcut; they are {names}", names = Shortcut::ALL.iter().map(|one| one.name()).collect::<Vec<_>>().join(", "))]
pub struct UnknownShortcut(String);

/// A set of shortcuts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortcuts(u64);

const _: () = assert!(Shortcut::ALL.len() <= u64::BITS as usize);

impl Shortcuts {
    /// The empty set.
    pub const NONE: Self = Self(0);

    pub fn contains(self, shortcut: Shortcut) -> bool {
        self.0 & 1 << shortcut as u32 != 0
    }
}

impl FromIterator<Shortcut> for Shortcuts {
    fn from_iter<T: IntoIterator<Item = Shortcut>>(all: T) -> Self {
        Self(
            all.into_iter()
                .fold(0, |set, shortcut| set | 1 << shortcut as u32),
        )
    }
}

impl FromStr for Shortcuts {
    type Err = UnknownShortcut;

    /// Parses names that are separated by commas or spaces.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let find = |name: &str| {
            let found = Shortcut::ALL
                .iter()
                .find(|shortcut| shortcut.name().eq_ignore_ascii_case(name));
            found.copied().ok_or_else(|| UnknownShortcut(name.to_owned()))
        };
        text.split([',', ' '])
            .filter(|name| !name.is_empty())
            .map(find)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_selects_only_its_shortcut() {
        for &shortcut in Shortcut::ALL {
            let set: Shortcuts = format!(" {},", shortcut.name()).parse().unwrap();
            let members: Vec<_> = Shortcut::ALL.iter().filter(|one| set.contains(**one)).collect();
            assert_eq!(members, [&shortcut]);
            assert_eq!(Shortcut::from_id(shortcut as u64), Some(shortcut));
        }
        assert_eq!("".parse(), Ok(Shortcuts::NONE));
        assert!("contents,fast".parse::<Shortcuts>().is_err());
    }
}
