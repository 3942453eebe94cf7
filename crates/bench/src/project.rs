//! Small generated projects with a Makefile, as typical compile farm workloads.

use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

/// The system headers that each file of [`Project::with_headers`] includes.
const SYSTEM_HEADERS: &str =
    "stdio stdlib string unistd fcntl signal pthread math netdb time dirent sys/socket sys/stat";

/// The number of that project's own headers, and of functions in each of its files.
const HEADERS: usize = 60;
const FUNCTIONS: usize = 20;

/// A test file that computes for a few tenths of a second.
const TESTS: &str = r#"import json
import pytest

@pytest.mark.parametrize("size", range(2000, 2020))
def test_round_trip(size):
    value = [{"key": str(number)} for number in range(size)]
    assert json.loads(json.dumps(value, indent=1)) == value
"#;

/// A project in a temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Project {
    directory: tempfile::TempDir,
}

impl Project {
    /// Generates `files` source files with `functions` functions each in a new temporary directory.
    pub fn new(files: usize, functions: usize) -> io::Result<Self> {
        let project = Self::empty()?;
        let mut objects = String::new();
        for file in 0..files {
            let mut source = String::from("#include <stdio.h>\n#include <stdlib.h>\n#include <string.h>\n");
            for function in 0..functions {
                // Writing to a string cannot fail.
                let _ = writeln!(
                    source,
                    "int f{file}_{function}(const char *text, int n) {{ char *copy = strdup(text); int sum = {function};\n\
                     for (int i = 0; i < n; i++) sum = sum * 31 + copy[i % (strlen(copy) + 1)]; free(copy); return sum; }}"
                );
            }
            fs::write(project.directory.path().join(format!("part{file}.c")), source)?;
            let _ = write!(objects, " part{file}.o");
        }
        fs::write(
            project.directory.path().join("main.c"),
            "int main(void) { return 0; }\n",
        )?;
        fs::write(
            project.directory.path().join("Makefile"),
            format!(
                "CFLAGS = -O2\nprogram: main.o{objects}\n\t$(CC) -o $@ $^\nclean:\n\trm -f program *.o\n"
            ),
        )?;
        Ok(project)
    }

    /// Generates `files` short C files, each of which includes as many headers as a file of a real project.
    pub fn with_headers(files: usize) -> io::Result<Self> {
        let project = Self::empty()?;
        let write = |name: String, text: String| fs::write(project.directory().join(name), text);

        let system = SYSTEM_HEADERS.split(' ');
        let mut includes: String = system.map(|name| format!("#include <{name}.h>\n")).collect();
        for header in 0..HEADERS {
            let text = format!("#pragma once\n#include <stddef.h>\nint h{header}(size_t);\n");
            write(format!("h{header}.h"), text)?;
            includes += &format!("#include \"h{header}.h\"\n");
        }

        for file in 0..files {
            let function = |number| {
                format!(
                    "int f{file}_{number}(int x) {{ int s = 0; for (int i = 0; i < x; i++) s += i * {number} % (x + 1); return s; }}\n"
                )
            };
            let functions: String = (1..=FUNCTIONS).map(function).collect();
            write(format!("part{file}.c"), format!("{includes}{functions}"))?;
        }
        let rules = "all: $(patsubst %.c,$(OBJECT_PREFIX)%.o,$(wildcard *.c))\n\
                     $(OBJECT_PREFIX)%.o: %.c\n\t$(CC) -O2 -g -MD -c $< -o $@\n";
        write("Makefile".to_owned(), rules.to_owned()).map(|()| project)
    }

    /// Generates `files` test files, and a Makefile that has `python` run pytest once for each.
    pub fn of_tests(files: usize, python: &str) -> io::Result<Self> {
        let project = Self::empty()?;
        for file in 0..files {
            fs::write(project.directory().join(format!("test_{file}.py")), TESTS)?;
        }

        let rules = format!(
            "all: $(patsubst %.py,%.run,$(wildcard *.py))\n%.run: %.py\n\t'{python}' -m pytest -qq -p no:cacheprovider $<\n"
        );
        fs::write(project.directory().join("Makefile"), rules).map(|()| project)
    }

    fn empty() -> io::Result<Self> {
        tempfile::TempDir::with_prefix("afield-bench-project-").map(|directory| Self { directory })
    }

    /// Returns the project's directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Removes the build outputs.
    pub fn clean(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.directory.path())? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == "o" || extension == "d")
                || path.ends_with("program")
            {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}
