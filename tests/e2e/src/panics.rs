//! Collects the panics of a test's afield processes.
//!
//! A debug build appends each to the file in `AFIELD_E2E_PANICS`, because a process may have closed or
//! redirected its standard error. A sandboxed process may be unable to open that file, so all output and logs
//! are searched too.

use std::fs;
use std::path::Path;

/// Returns each panic in `output`: the line with its location, and the next with its message.
pub(crate) fn in_output(output: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(output);
    let report = |(at, _)| text[at..].lines().take(2).collect::<Vec<_>>().join(" ");
    text.match_indices("panicked at").map(report).collect()
}

/// Returns the panics in all `*.log` files up to `depth` directories below `directory`.
pub(crate) fn in_logs(directory: &Path, depth: u32) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let (path, Ok(kind)) = (entry.path(), entry.file_type()) else {
            continue;
        };
        if kind.is_dir() && depth > 0 {
            found.extend(in_logs(&path, depth - 1));
        } else if kind.is_file() && path.extension().is_some_and(|name| name == "log") {
            found.extend(in_output(&fs::read(path).unwrap_or_default()));
        }
    }
    found
}
