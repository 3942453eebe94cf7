//! afield's messages to the user, of the form `afield: TEXT`.
//!
//! The text may quote a program's name, a path or a node's answer, so its control characters are replaced here, including newlines.
//! Callers need not do that.

use std::fmt::Display;
use std::io;
use std::os::fd::AsFd;

use afield_text::printable;
use rustix::termios::{OutputModes, tcgetattr};

/// Continues a notice on a new line. This is NUL, because no path or argument that the notice quotes can contain that.
pub const LINE_BREAK: &str = "\0";

const PREFIX: &str = "afield: ";

/// Prints a notice to standard error. Uses a single write, so that the lines of parallel jobs do not mix.
pub fn print_notice(text: impl Display) {
    crate::progress::replace_line(&for_file(io::stderr(), text), false);
}

/// Returns what to write to `file` to print a notice there.
pub fn for_file(file: impl AsFd, text: impl Display) -> String {
    // A raw terminal does not return to the first column by itself.
    let translation = OutputModes::OPOST | OutputModes::ONLCR;
    let is_raw = tcgetattr(file).is_ok_and(|modes| !modes.output_modes.contains(translation));
    let end = if is_raw { "\r\n" } else { "\n" };

    let text = format!("{PREFIX}{text}");
    text.split(LINE_BREAK).map(|line| printable(line) + end).collect()
}

/// Returns a notice as one line without an end, for a display that is updated in place.
pub fn in_place(text: impl Display) -> String {
    printable(&format!("{PREFIX}{text}"))
}

/// Joins `texts` into one that prints as a notice for each.
pub fn join(texts: &[String]) -> String {
    texts.join(&format!("{LINE_BREAK}{PREFIX}"))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::path::Path;

    use rustix::termios::{OptionalActions, tcsetattr};

    use super::*;

    #[test]
    fn only_a_line_break_begins_a_new_line() {
        let file = File::open("/dev/null").unwrap();
        let text = join(&["a\nb\x1b[2J\u{9b}\u{202e}".into(), format!("c:{LINE_BREAK}  d\r")]);
        assert_eq!(for_file(&file, &text), "afield: a?b?[2J??\nafield: c:\n  d?\n");
        assert!(!in_place(&text).contains(char::is_control));
    }

    #[test]
    fn a_raw_terminal_gets_carriage_returns() {
        let terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
        let text = format!("a{LINE_BREAK}b");
        assert_eq!(for_file(&terminal, &text), "afield: a\nb\n");

        let mut modes = tcgetattr(&terminal).unwrap();
        modes.make_raw();
        tcsetattr(&terminal, OptionalActions::Now, &modes).unwrap();
        assert_eq!(for_file(&terminal, &text), "afield: a\r\nb\r\n");
    }

    /// The lines that may have the prefix, by a part of their text.
    const EXCEPTIONS: [&str; 5] = [
        "const PREFIX",
        // The panic hook must take no lock.
        "afield: internal error",
        // These read notices, or name a process.
        "trim_start_matches(",
        ".replace(\"afield: \", \"\")",
        "c\"afield: ",
    ];

    /// Adds the lines in or below `path` that print a notice by themselves, and returns the number of files read.
    fn find_bypasses(path: &Path, found: &mut Vec<String>) -> usize {
        if path.file_stem().is_some_and(|name| name == "tests") {
            return 0;
        }
        if path.is_dir() {
            let entries = fs::read_dir(path).unwrap();
            return entries
                .map(|entry| find_bypasses(&entry.unwrap().path(), found))
                .sum();
        }
        if path.extension().is_none_or(|extension| extension != "rs") {
            return 0;
        }

        let text = fs::read_to_string(path).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines() {
            let has_any = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
            if has_any(&["\"afield: ", "\\nafield: ", "\\rafield: ", "eprintln!"]) && !has_any(&EXCEPTIONS) {
                found.push(format!("{}: {}", path.display(), line.trim()));
            }
        }
        1
    }

    #[test]
    fn no_other_module_at_home_formats_a_notice() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut found = Vec::new();
        for name in ["afield", "bench", "home"] {
            assert!(find_bypasses(&crates.join(name), &mut found) > 0, "{name}");
        }
        assert!(found.is_empty(), "use `print_notice`:\n{}", found.join("\n"));
    }
}
