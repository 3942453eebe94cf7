//! Checks the sources against the module order in the crate comment, and the order of parts in that of `session`.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = include_str!("../lib.rs");
const SESSION: &str = include_str!("../session/mod.rs");

/// Returns the number of the line in `comment` that lists `module`.
fn layer(comment: &str, module: &str) -> Option<u32> {
    comment.lines().find_map(|line| {
        let (number, rest) = line.strip_prefix("//! ")?.split_once(". ")?;
        let (modules, _) = rest.split_once(':')?;
        modules
            .contains(&format!("`{module}`"))
            .then_some(number.parse().ok()?)
    })
}

/// Returns the code below `path` without comments and unit tests, and with `root` for each path that goes `depth` modules up.
fn code(path: &Path, depth: usize, root: &str) -> String {
    if path.is_dir() {
        return entries(path).map(|path| code(&path, depth + 1, root)).collect();
    }

    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let lines: Vec<_> = lines.filter(|line| !line.trim().starts_with("//")).collect();
    let to_root = "super::".repeat(depth - usize::from(path.ends_with("mod.rs")));
    lines.join("\n").replace(&to_root, root) + "\n"
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

/// Returns the identifier after each occurrence of `prefix`.
fn names_after<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let is_end = |letter: char| !letter.is_alphanumeric() && letter != '_';
    code.split(prefix)
        .skip(1)
        .filter_map(move |rest| rest.split(is_end).next())
}

/// A lower module could call such methods without naming this one.
fn assert_extends_only_own_types(module: &str, code: &str) {
    let types: Vec<_> = names_after(code, "struct ")
        .chain(names_after(code, "enum "))
        .collect();
    for line in code
        .lines()
        .filter(|line| line.starts_with("impl") && !line.contains(" for "))
    {
        let is_own = names_after(line, " ").any(|name| types.contains(&name));
        assert!(is_own, "`{module}` extends another module's type: {line}");
    }
}

#[test]
fn modules_depend_only_on_lower_ones() {
    for path in entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let module = path.file_stem().unwrap().to_str().unwrap();
        if ["lib", "tests"].contains(&module) {
            continue;
        }
        assert!(
            layer(ROOT, module).is_some(),
            "the crate comment omits `{module}`"
        );

        let code = code(&path, 1, "crate::");
        for used in names_after(&code, "crate::").filter(|used| *used != module) {
            assert!(
                layer(ROOT, used) > layer(ROOT, module),
                "`{module}` uses `crate::{used}`"
            );
        }

        assert_extends_only_own_types(module, &code);
    }
}

#[test]
fn the_parts_of_a_session_depend_only_on_lower_ones() {
    const PREFIX: &str = "crate::session::";
    for path in entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/session")) {
        let part = path.file_stem().unwrap().to_str().unwrap();
        let Some(own) = layer(SESSION, part) else {
            assert!(!path.is_dir(), "the comment of `session` omits `{part}`");
            continue;
        };

        // `Session` and the modules that see all of it have no layer, and so fail this too.
        let code = code(&path, 1, PREFIX);
        for used in names_after(&code, PREFIX).filter(|used| *used != part) {
            assert!(
                layer(SESSION, used) > Some(own),
                "`{part}` uses `session::{used}`"
            );
        }

        assert_extends_only_own_types(part, &code);
    }
}
