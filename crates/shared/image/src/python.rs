//! Makes a Python interpreter that has just been executed load a `sitecustomize` module from a given directory.
//!
//! Only the interpreter gets the directory in its `PYTHONPATH`. The module restores the variable from `SAVED` before the
//! program runs, so an interpreter that would not load the module must be left alone.

use std::io;

use afield_linux::{Pid, proc};
use afield_programs::Role;

use crate::initial_stack::{Entry, InitialStack};

const SEARCH_PATH: &[u8] = b"PYTHONPATH=";

/// Holds the user's `PYTHONPATH`, if that is set.
const SAVED: &[u8] = b"AFIELD_PYTHONPATH=";

/// Returns whether the last component of `path` is the name of a Python interpreter.
pub fn is_interpreter(path: &[u8]) -> bool {
    let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    Role::Python.includes(&String::from_utf8_lossy(name))
}

/// Gives the module in `directory` to a tracee that is stopped at its exec event, if it is a Python interpreter.
///
/// # Errors
/// If its stack cannot be edited. The process is then unchanged.
pub fn add_module(pid: Pid, directory: &[u8]) -> io::Result<()> {
    // A version manager's script has the interpreter's name too, so only the executable counts.
    if !is_interpreter(&proc::link(&format!("{pid}/exe"))?)
        || !loads_site(strings(&proc::bytes(&format!("{pid}/cmdline"))?).skip(1))
    {
        return Ok(());
    }

    let environment = proc::bytes(&format!("{pid}/environ"))?;
    // A wrapper with the interpreter's name has passed the variables on.
    let is_given = |entry: &[u8]| {
        entry
            .strip_prefix(SEARCH_PATH)
            .is_some_and(|path| path.starts_with(directory))
    };
    if strings(&environment).any(is_given) {
        return Ok(());
    }

    let mut stack = InitialStack::read(pid)?;
    let own = strings(&environment)
        .zip(&mut stack.environment)
        .find_map(|(text, entry)| Some((text.strip_prefix(SEARCH_PATH)?, entry)));
    let added = match own {
        None => [SEARCH_PATH, directory].concat(),
        Some((path, entry)) => {
            // An empty element would stand for the working directory.
            let separator: &[u8] = if path.is_empty() { b"" } else { b":" };
            *entry = Entry::New([SEARCH_PATH, directory, separator, path].concat());
            [SAVED, path].concat()
        }
    };
    stack.environment.push(Entry::New(added));
    stack.write()
}

fn strings(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|&byte| byte == 0)
}

/// Returns whether an interpreter with these arguments looks for `sitecustomize` in `PYTHONPATH`.
fn loads_site<'a>(mut arguments: impl Iterator<Item = &'a [u8]>) -> bool {
    while let Some([b'-', letters @ ..]) = arguments.next() {
        let mut takes_next = matches!(letters, b"-check-hash-based-pycs" | b"-jit");
        match letters {
            b"" | b"-" => return true,
            [b'-', ..] => {}
            _ => {
                for (index, letter) in letters.iter().enumerate() {
                    match letter {
                        b'E' | b'I' | b'S' => return false,
                        b'c' | b'm' => return true,
                        b'W' | b'X' | b'Q' => {
                            takes_next = index + 1 == letters.len();
                            break;
                        }
                        _ => {}
                    }
                }
            }
        }
        if takes_next {
            arguments.next();
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_interpreters_own_options_count() {
        let loads = |line: &str| loads_site(line.split(' ').map(str::as_bytes));
        for line in [
            "",
            "a.py -E",
            "-uc -I",
            "-m pip -S",
            "-WError",
            "-X -E a.py",
            "- -E",
            "-- -E",
        ] {
            assert!(loads(line), "{line}");
        }
        for line in [
            "-E",
            "-sI a.py",
            "-W error -S",
            "-Werror -Ec 1",
            "--check-hash-based-pycs never -I",
        ] {
            assert!(!loads(line), "{line}");
        }
    }
}
