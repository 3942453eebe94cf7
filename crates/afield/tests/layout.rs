//! Checks that the command line's modules use each other in one direction, as `main.rs` lists them.

use std::path::Path;

/// A module may use only those after it.
const ORDER: &str = "command::setup command::observe command::jobs command::nodes command::storage command::coordinate \
                     command::daemons command job doctor contact project events apparmor cli output config sys::process failure";

/// Checks the files in or below `path`, and returns their number.
fn check(path: &Path, forbidden: &[&str]) -> usize {
    if let Ok(entries) = path.read_dir() {
        return entries
            .map(|entry| check(&entry.unwrap().path(), forbidden))
            .sum();
    }

    let text = std::fs::read_to_string(path).unwrap();
    for code in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
        let is_used = |name: &&&str| {
            [";", "::"]
                .iter()
                .any(|end| code.contains(&format!("crate::{name}{end}")))
        };
        assert_eq!(forbidden.iter().find(is_used), None, "{}: {code}", path.display());
    }
    1
}

#[test]
fn modules_form_no_cycle() {
    let names = Vec::from_iter(ORDER.split_whitespace());
    for (index, name) in names.iter().enumerate().filter(|(_, name)| **name != "command") {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("src")
            .join(name.replace("::", "/"));
        let path = if path.is_dir() {
            path
        } else {
            path.with_extension("rs")
        };
        assert!(check(&path, &names[..index]) > 0);
    }
}
