//! Remembers which directories the processes of `afield shell` have entered, and what it has been warned of.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use afield_sync::Mutex;

use crate::options::ShellWarning;

/// The most directories and warnings that are remembered.
const REMEMBERED_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct Shell {
    warning: ShellWarning,
    description: Vec<u8>,
    environment: Vec<Vec<u8>>,
    /// Where it has started.
    start: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The entered directories that may still be in use, by inode.
    directories: BTreeMap<u64, PathBuf>,
    warnings: HashSet<String>,
}

impl Shell {
    pub fn new(
        warning: ShellWarning,
        description: Vec<u8>,
        environment: Vec<Vec<u8>>,
        start: PathBuf,
    ) -> Self {
        let shell = Self {
            warning,
            description,
            environment,
            start,
            state: Mutex::default(),
        };
        // The job's start reports whatever it leaves out of an approved file, unless the user has asked for that.
        shell.new_warning(&shell.start);
        shell
    }

    /// Returns the warning for a directory that a process has entered.
    pub fn enter(&self, inode: u64, path: PathBuf) -> Option<String> {
        let warning = self.new_warning(&path);
        let directories = &mut self.state.lock().directories;
        if directories.len() < REMEMBERED_MAX {
            directories.insert(inode, path);
        }
        warning
    }

    pub fn forget_unless(&self, is_in_use: impl Fn(u64) -> bool) {
        self.state.lock().directories.retain(|inode, _| is_in_use(*inode));
    }

    /// Returns the warnings for files that have been changed or approved since their directories were entered.
    pub fn check_again(&self) -> Vec<String> {
        let entered = Vec::from_iter(self.state.lock().directories.values().cloned());
        let all = entered.iter().chain([&self.start]);
        all.filter_map(|path| self.new_warning(path)).collect()
    }

    fn new_warning(&self, directory: &Path) -> Option<String> {
        let text = (self.warning)(&self.description, &self.environment, directory)?;
        let warnings = &mut self.state.lock().warnings;
        (warnings.len() < REMEMBERED_MAX && warnings.insert(text.clone())).then_some(text)
    }
}
