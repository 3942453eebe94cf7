//! Gives `sitecustomize.py` to the Python interpreters that start at home. A node does the same for its guests.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_image::python::{add_module, is_interpreter};
use afield_linux::atomic_file::{self, Options};
use afield_linux::{Pid, own_files, ptrace};

use crate::caller;
use crate::event_loop::Supervisor;

pub(crate) const MODULE_FILE: &str = "sitecustomize.py";

/// The first bytes of the module, in all releases.
pub(crate) const MODULE_SIGNATURE: &[u8] = b"\"\"\"Sizes Python's process pools";

/// The part of a script that the kernel searches for the interpreter.
const HEADER_BYTES: u64 = 256;

/// Installs Python's start-up module in `directory`, which must be absolute.
pub fn install_python_module(directory: &Path) -> io::Result<()> {
    const MODULE: &[u8] = include_bytes!("sitecustomize.py");
    // `PYTHONPATH` cannot name a directory with a colon.
    std::env::join_paths([directory]).map_err(io::Error::other)?;

    let file = directory.join(MODULE_FILE);
    if !fs::read(&file).is_ok_and(|old| old == MODULE) {
        own_files::check_replaceable(&file, MODULE_SIGNATURE)?;
        fs::create_dir_all(directory)?;
        atomic_file::replace(&file, MODULE, Options::PLAIN)?;
    }
    Ok(())
}

impl Supervisor {
    /// Returns whether `thread` has to stop after executing `path`, because that may start Python.
    pub(crate) fn may_need_module(&self, thread: Pid, path: &[u8]) -> bool {
        let starts_python = || {
            let file = caller::path_from_here(thread, libc::AT_FDCWD, path);
            let names_python = |file: &Path| is_interpreter(file.as_os_str().as_bytes());
            names_python(&file)
                || fs::read_link(&file).is_ok_and(|target| names_python(&target))
                || interpreter_of(&file).is_some_and(|interpreter| is_interpreter(&interpreter))
        };
        self.spread.python_module.is_some() && starts_python()
    }

    /// Gives the module to a process that is stopped after its `execve` and stays at home, if it is Python.
    pub(crate) fn give_module(&self, pid: Pid) {
        let Some(directory) = self.spread.python_module.as_deref().map(OsStr::new) else {
            return;
        };

        // Only the module restores `PYTHONPATH`, so the interpreter must find it. The job may have emptied the cache.
        if self.context.matches(pid) {
            let given = install_python_module(directory.as_ref())
                .and_then(|()| add_module(pid, directory.as_bytes()));
            ptrace::log_failure(pid, "adding Python's module", given);
        }
    }
}

/// Returns the path in a script's `#!` line. A file that cannot be read is no script.
fn interpreter_of(file: &Path) -> Option<Vec<u8>> {
    let mut header = Vec::with_capacity(HEADER_BYTES as usize);
    File::open(file)
        .ok()?
        .take(HEADER_BYTES)
        .read_to_end(&mut header)
        .ok()?;

    let line = header.strip_prefix(b"#!")?.trim_ascii_start();
    line.split(u8::is_ascii_whitespace).next().map(<[u8]>::to_vec)
}
