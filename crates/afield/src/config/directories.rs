//! The paths of afield's files at home.
//!
//! [`Base`](afield_linux::xdg::Base) gives the directories. A file that one crate reads and writes has its name in that crate.

use std::path::PathBuf;

use super::Settings;

impl Settings {
    /// Returns the directory for the bytes that restores and reruns remove.
    pub fn store(&self) -> PathBuf {
        self.state.join("removed")
    }

    /// Returns the directory for periodic checkpoints without `--checkpoint-file`.
    pub fn checkpoints(&self) -> PathBuf {
        self.state.join("checkpoints")
    }

    /// Returns the directory for the changes of `--scratch`, unless the user names another.
    pub fn default_scratch(&self) -> PathBuf {
        self.state.join("scratch")
    }

    /// Returns the path of the file that records programs' resource usage.
    pub fn profiles(&self) -> PathBuf {
        self.asked.value.with_file_name("programs")
    }

    /// Returns the directory for the module that sizes Python's pools.
    pub fn python_module(&self) -> PathBuf {
        self.asked.value.with_file_name("python")
    }

    /// Returns the existing files that only speed up jobs.
    pub fn records(&self) -> Vec<PathBuf> {
        let asked = &self.asked.value;
        let mut files = vec![asked.clone(), afield_agent::saved_hashes(asked)];
        files.extend(afield_supervisor::records(
            &self.profiles(),
            &self.python_module(),
        ));
        files.retain(|path| path.is_file());
        files
    }
}
