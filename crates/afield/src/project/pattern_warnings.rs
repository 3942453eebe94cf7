//! Finds the entries of a project's file that are valid, but probably do not mean what they were written for.
//!
//! These are no errors, because a file's name may have any of these characters.

use super::Project;
use super::copy_patterns::pattern_in;

impl Project {
    /// Returns a warning for each pattern in a key that takes paths, and for each that has syntax which `copy` lacks.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (key, entries) in [("volumes", &self.volumes), ("own", &self.own)] {
            let paths = entries.iter().map(|entry| entry.get_ref().to_string_lossy());
            warnings.extend(paths.filter(|path| is_pattern(path)).map(|path| {
                format!(
                    "`{path}` in `{key}` looks like a pattern, but means only the directory with exactly \
                     that name; list each directory by itself"
                )
            }));
        }

        for entry in self.copy.iter().map(|entry| entry.get_ref()) {
            let mut volumes = self.volumes.iter();
            let pattern = volumes.find_map(|volume| pattern_in(entry, volume.get_ref()));
            if let Some(lack) = pattern.and_then(|it| it.text.to_str()?.split('/').find_map(missing_syntax)) {
                warnings.push(format!(
                    "`{entry}` in `copy` may not match what you expect: {lack}"
                ));
            }
        }
        warnings
    }
}

fn is_pattern(path: &str) -> bool {
    path.starts_with('!')
        || path.contains(['*', '?'])
        || classes(path).next().is_some()
        || has_alternatives(path)
}

/// Returns what other tools would see in one `component` of a pattern, and the remedy.
fn missing_syntax(component: &str) -> Option<&'static str> {
    if has_alternatives(component) {
        Some("its patterns have no alternatives, such as `{a,b}` or `@(a|b)`; write an entry for each")
    } else if component.contains('\\') {
        Some("its patterns have no escapes with `\\`; write `[*]` for a `*`, and `/` between names")
    } else if classes(component).any(|members| members.contains("[:")) {
        Some("its patterns have no named classes, such as `[[:digit:]]`; write a range, such as `[0-9]`")
    } else if classes(component).any(|members| !members.is_ascii()) {
        Some("`[...]` works only for ASCII characters; write `?`, or an entry for each character")
    } else if component.contains("**") && component != "**" {
        Some("`**` crosses directories only if it stands alone between slashes, as in `**/*.h`")
    } else {
        None
    }
}

/// Returns whether `text` has a shell's braces or extended pattern, or a regular expression's group. Alternatives may contain slashes,
/// so their end need not be in `text`.
fn has_alternatives(text: &str) -> bool {
    let is_list = |rest: &str| {
        rest.split_once('}')
            .is_none_or(|(inner, _)| inner.contains(',') || inner.contains(".."))
    };
    text.split('{')
        .skip(1)
        .filter(|rest| !rest.is_empty())
        .any(is_list)
        || ["@(", "+(", "!(", "?(", "*(", "|"]
            .iter()
            .any(|start| text.contains(start))
}

/// Returns the members of each `[...]`.
fn classes(text: &str) -> impl Iterator<Item = &str> {
    let rests = text.match_indices('[').map(|(start, _)| &text[start + 1..]);
    rests.filter_map(|rest| Some(rest.split_once(']')?.0).filter(|members| !members.is_empty()))
}

#[cfg(test)]
mod tests {
    use crate::project::ProjectFile;

    fn warnings(text: String) -> String {
        let file = ProjectFile {
            root: "/".into(),
            bytes: text.into(),
        };
        file.parse().unwrap().warnings().join("\n")
    }

    #[test]
    fn a_pattern_is_no_path() {
        for key in ["volumes", "own"] {
            for path in [
                "*/target",
                "**/x",
                "build-?",
                "out[12]",
                "{a,b/c}/x",
                "v{1..3}",
                "!a",
                "@(a|b)",
            ] {
                let text = warnings(format!("{key} = ['plain', '{path}']"));
                assert!(
                    text.starts_with(&format!("`{path}` in `{key}` looks like")),
                    "{path}: {text}"
                );
                assert_eq!(text.lines().count(), 1);
            }
            for path in [
                "target",
                "a b/c++",
                "a,b",
                "{{name}}/out",
                "app/(shop)",
                "a!",
                "[]",
            ] {
                assert_eq!(warnings(format!("{key} = ['{path}']")), "");
            }
        }
    }

    #[test]
    fn copy_names_the_syntax_that_it_lacks() {
        let of = |entry: &str| warnings(format!("volumes = ['v']\ncopy = ['{entry}']"));
        for (entry, lack) in [
            ("v/**/*.{h,hpp}", "no alternatives"),
            ("!v/{a/b,c}", "no alternatives"),
            ("v/run{1..3}", "no alternatives"),
            ("v/!(x)", "no alternatives"),
            ("v/*.(h|c)", "no alternatives"),
            ("v/\\*.h", "no escapes"),
            ("v/[[:digit:]]", "no named classes"),
            ("v/[äö]", "only for ASCII"),
            ("v/**.h", "stands alone"),
        ] {
            assert!(of(entry).contains(lack), "{entry}: {}", of(entry));
        }
        for entry in [
            "v",
            "!v/**/_deps",
            "v/*.[ch]",
            "v/[!a-z]?",
            "v/[^a]",
            "v/ä[0-9] (1)",
            "v/{x}",
        ] {
            assert_eq!(of(entry), "");
        }
    }
}
