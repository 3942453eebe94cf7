//! Remembers which directories the processes of `afield shell` have entered, what it has been warned of, and which ports it has got.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use afield_link::ports::Ports;
use afield_sync::Mutex;

use super::commands::Commands;
use crate::options::ShellProjects;

/// The most directories and warnings that are remembered.
const REMEMBERED_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct Shell {
    projects: ShellProjects,
    description: Vec<u8>,
    environment: Vec<Vec<u8>>,
    /// Where it has started.
    start: PathBuf,
    /// The ports with which it has started.
    ports: Ports,
    state: Mutex<State>,
    pub commands: Mutex<Commands>,
}

#[derive(Debug, Default)]
struct State {
    /// The entered directories that may still be in use, by inode.
    directories: BTreeMap<u64, PathBuf>,
    warnings: HashSet<String>,
    /// Set once the ports have changed.
    ports: Option<Ports>,
}

impl Shell {
    pub fn new(
        projects: ShellProjects,
        description: Vec<u8>,
        environment: Vec<Vec<u8>>,
        start: PathBuf,
        ports: Ports,
    ) -> Self {
        let shell = Self {
            projects,
            description,
            environment,
            start,
            ports,
            state: Mutex::default(),
            commands: Mutex::default(),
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

    /// Returns the shell's ports if those that its project adds have changed. It keeps those with which it has started.
    pub fn changed_ports(&self, may_be_automatic: bool) -> Option<Ports> {
        let mut approved = (self.projects.ports)(&self.description, &self.environment).unwrap_or_default();
        approved.is_automatic &= may_be_automatic;
        let ports = self.ports.with(&approved);
        let former = self.state.lock().ports.replace(ports.clone());
        (*former.as_ref().unwrap_or(&self.ports) != ports).then_some(ports)
    }

    fn new_warning(&self, directory: &Path) -> Option<String> {
        let text = (self.projects.warning)(&self.description, &self.environment, directory)?;
        let warnings = &mut self.state.lock().warnings;
        (warnings.len() < REMEMBERED_MAX && warnings.insert(text.clone())).then_some(text)
    }
}
