//! Selects what the command names: its programs with their interpreters, the programs in its scripts, and the files in its arguments.

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{Request, Selection, WHOLE_BYTES_MAX, search_path, software};
use crate::scan::Need;
use crate::{Result, hashes};

/// How much of a script is searched for the names of programs.
const SCRIPT_BYTES_MAX: u64 = 64 << 10;

const SHELLS: [&str; 4] = ["sh", "bash", "dash", "zsh"];
const NODE_PROGRAMS: [&str; 6] = ["node", "npm", "npx", "pnpm", "yarn", "bun"];

fn is_among(path: &Path, names: &[&str]) -> bool {
    names.iter().any(|name| path.ends_with(name))
}

fn words(text: &[u8]) -> impl Iterator<Item = &OsStr> {
    let words = text.split(|byte| byte.is_ascii_whitespace() || b";&|()`'\"<>=@".contains(byte));
    words.filter(|word| !word.is_empty()).map(OsStr::from_bytes)
}

/// Returns what stands for the command's program, apart from its parameters: the first word, and a script or else the next two words.
pub fn program_key(request: &Request) -> PathBuf {
    let (first, rest) = request.command.split_at(request.command.len().min(1));
    let script = rest
        .iter()
        .position(|word| request.directory.join(word).is_file());
    let is_name = |word: &&OsString| {
        word.as_bytes()
            .iter()
            .all(|byte| byte.is_ascii_alphabetic() || b"._".contains(byte))
    };
    let more = match script {
        Some(index) => vec![&rest[index]],
        None => rest.iter().filter(is_name).take(2).collect(),
    };
    Vec::from_iter(first.iter().chain(more).map(|word| &**word))
        .join(OsStr::new(" "))
        .into()
}

impl Selection<'_> {
    pub(super) fn add_command(&mut self) -> Result<()> {
        let Some((program, arguments)) = self.request.command.split_first() else {
            return Ok(());
        };
        self.add_program(program)?;
        if Path::new(program).ends_with("make") {
            self.add_script(&self.request.directory.join("Makefile"))?;
        }

        for word in arguments
            .iter()
            .flat_map(|it| std::iter::once(&**it).chain(words(it.as_bytes())))
        {
            // Commands such as `env`, `timeout` and `sh -c` run others.
            self.add_program(word)?;
            self.add_argument(word, is_among(program.as_ref(), &SHELLS))?;
        }
        Ok(())
    }

    fn add_argument(&mut self, word: &OsStr, may_be_script: bool) -> Result<()> {
        // The directory of an output is listed on the way.
        let Some((real, entry)) = self.scan.resolve(&self.request.directory.join(word)) else {
            return Ok(());
        };
        match entry.stamp.size {
            _ if entry.is_directory() && real.starts_with(&self.request.project) => {}
            _ if entry.is_directory() => _ = self.leave(&real),
            bytes if bytes > WHOLE_BYTES_MAX => self.omit(&real, bytes, false),
            _ => self.scan.mark(&real, Need::First),
        }
        match may_be_script && !entry.is_directory() {
            true => self.add_script(&real),
            false => Ok(()),
        }
    }

    /// Adds the program that a shell would run for `name`, if there is one.
    pub(super) fn add_program(&mut self, name: &OsStr) -> Result<()> {
        if !self.visited.insert((name.into(), "program")) {
            return Ok(());
        }
        let directories = match name.as_bytes().contains(&b'/') {
            true => vec![self.request.directory.clone()],
            false => search_path(self.request, "PATH"),
        };
        let found = directories.iter().map(|it| it.join(name)).find_map(|path| {
            let (real, _) = self
                .scan
                .resolve(&path)
                .filter(|(_, it)| !it.is_directory() && it.mode & 0o100 != 0)?;
            Some((path, real))
        });
        let Some((path, real)) = found else { return Ok(()) };
        self.scan.mark(
            &real,
            if real.starts_with(&self.request.project) {
                Need::First
            } else {
                Need::Soon
            },
        );

        let is_python = real
            .file_name()
            .is_some_and(|it| it.as_bytes().starts_with(b"python"));
        match path
            .ancestors()
            .nth(2)
            .filter(|prefix| is_python && software::is_environment(prefix))
        {
            Some(prefix) => self.add_environment(prefix)?,
            // `uv run python` and its like use the project's environment, whatever `PATH` has.
            None if is_python
                && (self.request.environments.is_empty() || self.request.command[0] == name) =>
            {
                self.add_python(&real, true)?;
            }
            None if is_among(&path, &NODE_PROGRAMS) => {
                self.add_modules(&self.request.project.join("node_modules"))
            }
            None => {}
        }

        let head = read_start(&real, 256);
        let line = head
            .strip_prefix(b"#!")
            .and_then(|rest| rest.split(|byte| *byte == b'\n').next());
        for word in words(line.unwrap_or_default()) {
            self.add_program(word)?;
            // The system's scripts name many programs that they never run.
            if is_among(word.as_ref(), &SHELLS) && real.starts_with(&self.request.project) {
                self.add_script(&real)?;
            }
        }
        Ok(())
    }

    /// A script may run its last program hours after its first.
    fn add_script(&mut self, path: &Path) -> Result<()> {
        let text = read_start(path, SCRIPT_BYTES_MAX);
        let code = text
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.trim_ascii_start().starts_with(b"#"));
        code.flat_map(words).try_for_each(|word| self.add_program(word))
    }
}

/// A file that cannot be read names nothing.
fn read_start(path: &Path, bytes_max: u64) -> Vec<u8> {
    let mut text = Vec::new();
    let read = hashes::open(path).and_then(|file| file.take(bytes_max).read_to_end(&mut text));
    read.map_or_default(|_| text)
}
