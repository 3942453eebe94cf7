//! Steps that most tests take: writing files, running a script at home, and reading afield's reports.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::{Arena, Job};
use crate::{Mode, programs};

impl Arena {
    /// Creates an arena, and [starts its node](Self::start_node).
    pub fn with_node(mode: Mode) -> Self {
        let mut arena = Self::new(mode);
        arena.start_node();
        arena
    }

    /// Writes a file in the working directory. It belongs to the test's user, not to home's.
    #[track_caller]
    pub fn write(&self, name: impl AsRef<Path>, contents: impl AsRef<[u8]>) {
        fs::write(self.work().join(name), contents).expect("the working directory is writable");
    }

    /// Copies the files in a directory of `programs/` to the working directory.
    pub fn copy_programs(&self, directory: &str) {
        let files = fs::read_dir(Path::new(programs::SOURCES).join(directory));
        for file in files.expect("it is in the checkout").flatten() {
            fs::copy(file.path(), self.work().join(file.file_name()))
                .expect("the working directory is writable");
        }
    }

    /// Builds a job that runs a script at home, with `afield` and the installed programs on its path.
    pub fn bash(&self, script: &str) -> Job {
        let script = format!("PATH={}:$PATH\n{script}", self.bin().display());
        Job::new(Duration::from_mins(3)).with_arguments(["bash", "-c", &script])
    }

    /// Runs a [script](Self::bash) that must succeed, and returns its output.
    #[track_caller]
    pub fn output(&self, script: &str) -> String {
        let outcome = self.run(&self.bash(script));
        eprint!("{}", outcome.message());
        outcome.expect_exit(0);
        outcome.output()
    }

    /// Builds a job that runs a program on the test's node.
    pub fn guest(&self, words: &[&str], timeout: Duration) -> Job {
        Job::new(timeout)
            .with_arguments(self.prefix())
            .with_arguments(words)
    }

    /// Runs `afield`, which must succeed, and parses its output.
    #[track_caller]
    pub fn json(&self, arguments: &[&str]) -> Value {
        let outcome = self.run(&self.afield(arguments));
        outcome.expect_exit(0);
        serde_json::from_slice(&outcome.stdout).expect("JSON")
    }

    /// Returns the report of `afield explain` on a job.
    #[track_caller]
    pub fn explain(&self, pid: i32) -> Value {
        self.json(&["explain", "--json", &pid.to_string()])
    }
}
