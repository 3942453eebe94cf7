//! Infers which program a guest runs from its file requests.

use afield_file_service::files::prefetch::Program;

/// Maximum number of files (scripts and interpreters) opened for one `execve`.
const OPENED_MAX: usize = 16;

/// Tracks which program a guest runs, so that home can send that program's files to the node in advance. Home
/// infers the program from the files that the node opens for `execve`, so that each script counts as a
/// program of its own.
#[derive(Debug, Clone, Default)]
pub struct ProgramTracker {
    /// The program that the guest is running, if home knows it.
    now: Option<Program>,
    /// The program that the guest's current `execve` is loading. Home assumes that this is the first file
    /// opened for execution since the last completed `execve`.
    opened: Option<Program>,
    count: usize,
}

impl ProgramTracker {
    /// Records that the node opened a file for the guest's `execve`. The first such file is the new program;
    /// later ones are its interpreters.
    pub fn open(&mut self, program: &Program) {
        self.count += 1;
        if self.count > OPENED_MAX {
            // The earlier `execve` failed or never happened.
            (self.opened, self.count) = (None, 1);
        }
        self.opened.get_or_insert_with(|| Program::clone(program));
    }

    /// Updates the guest's current program after a completed `execve`. If the node had all the files
    /// cached, that is the `executable` that it reports.
    pub fn executed(&mut self, executable: Option<Program>) {
        (self.now, self.count) = (self.opened.take().or(executable), 0);
    }

    /// Returns the program to which home attributes the guest's file requests. This is the new program during
    /// an `execve`, and the running program otherwise.
    pub fn current(&self) -> Option<&Program> {
        self.opened.as_ref().or(self.now.as_ref())
    }
}
