//! Finds the files and directories that a project's makefiles have rules for, without running make.
//!
//! make skips the rule for a directory that exists, as a volume always does. A phony target names no file, and does not count.
//! Variables and `include` are followed, with every value that any branch of a conditional gives. Functions and patterns are not.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Component, Path, PathBuf};

/// The names that make reads, and those from which Autoconf and Automake generate one.
const NAMES: [&str; 5] = [
    "GNUmakefile",
    "makefile",
    "Makefile",
    "Makefile.in",
    "Makefile.am",
];

/// Limits on hostile or recursive input. Whatever exceeds them is not followed.
const FILES_MAX: usize = 64;
const DEPTH_MAX: usize = 8;
const WORDS_MAX: usize = 4096;
const WORD_BYTES_MAX: usize = 4096;

/// Returns the targets of the makefiles in `directory`, relative to it.
pub fn targets(directory: &Path) -> io::Result<HashSet<PathBuf>> {
    let mut rules = Rules::default();
    let mut files = NAMES.map(PathBuf::from).to_vec();
    for next in 0..FILES_MAX {
        let Some(path) = files.get(next).map(|name| directory.join(name)) else {
            break;
        };
        if path.is_file() {
            let bytes = std::fs::read(path)?;
            for included in rules.read(&String::from_utf8_lossy(&bytes)) {
                if !files.contains(&included) {
                    files.push(included);
                }
            }
        }
    }
    Ok(rules.files())
}

/// The words of some makefiles, before expansion.
#[derive(Default)]
struct Rules {
    variables: HashMap<String, Vec<String>>,
    targets: HashSet<String>,
    phony: HashSet<String>,
}

impl Rules {
    /// Adds one makefile, and returns those that it includes.
    fn read(&mut self, text: &str) -> Vec<PathBuf> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let mut included = Vec::new();

        let text = text.replace("\r\n", "\n").replace("\\\n", " ");
        for line in text.lines().filter(|line| !line.starts_with('\t')) {
            let line = line.split('#').next().unwrap_or_default().trim();
            let (left, right) = line.split_at(separator(line).unwrap_or(line.len()));

            if let Some(value) = right.trim_start_matches(':').strip_prefix('=') {
                let name = left.trim_end_matches(['?', '+']).split_whitespace().last();
                let values = self.variables.entry(name.unwrap_or_default().to_owned());
                values.or_default().extend(words(value));
            } else if let Some(prerequisites) = right.strip_prefix(':') {
                match left.trim() {
                    ".PHONY" => self.phony.extend(words(prerequisites)),
                    targets => self.targets.extend(words(targets.trim_end_matches('&'))),
                }
            } else if let Some(("include" | "-include" | "sinclude", names)) = left.split_once([' ', '\t']) {
                included.extend(words(names).iter().flat_map(|name| self.expand(name)));
            }
        }
        included.into_iter().map(PathBuf::from).collect()
    }

    fn files(&self) -> HashSet<PathBuf> {
        let expand_all = |words: &HashSet<String>| -> HashSet<String> {
            let expanded = words.iter().flat_map(|word| self.expand(word));
            expanded
                .map(|word| word.trim_start_matches("./").to_owned())
                .collect()
        };
        let normalize = |word: &String| {
            let components = Path::new(word).components();
            components.filter(|part| *part != Component::CurDir).collect()
        };

        // To make, `build/` is not the phony `build`.
        let (targets, phony) = (expand_all(&self.targets), expand_all(&self.phony));
        targets.difference(&phony).map(normalize).collect()
    }

    /// Returns all that a word may stand for.
    fn expand(&self, word: &str) -> Vec<String> {
        let (mut finished, mut pending) = (Vec::new(), vec![(word.to_owned(), 0)]);
        for _ in 0..WORDS_MAX {
            let Some((word, depth)) = pending.pop() else {
                break;
            };
            let Some((before, reference)) = word.rsplit_once('$') else {
                finished.push(word);
                continue;
            };
            let parts = match reference.strip_prefix(['(', '{']) {
                Some(rest) => rest.split_once([')', '}']),
                None => reference.split_at_checked(1),
            };
            let Some((name, after)) = parts.filter(|_| depth < DEPTH_MAX && word.len() < WORD_BYTES_MAX)
            else {
                continue;
            };

            // make gives an undefined variable no text, as in `$(PREFIX)build`.
            let default = [if matches!(name, "CURDIR" | "PWD") { "." } else { "" }.to_owned()];
            let values = self.variables.get(name).filter(|values| !values.is_empty());
            let values = values.map_or(&default[..], Vec::as_slice).iter();
            let room = WORDS_MAX.saturating_sub(pending.len());
            pending.extend(
                values
                    .take(room)
                    .map(|value| (format!("{before}{value}{after}"), depth + 1)),
            );
        }
        finished
    }
}

/// Returns the position of the first colon or equals sign outside a reference.
fn separator(line: &str) -> Option<usize> {
    let mut depth = 0_usize;
    line.bytes().position(|byte| {
        match byte {
            b'(' | b'{' => depth += 1,
            b')' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0 && matches!(byte, b':' | b'=')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: [&str; 9] = [
        "build:\n\tmkdir build",
        "all \\\r\n  build/ :: x",
        "./build: ; mkdir $@",
        "B ?= build # outputs\n$B:",
        "$(OUT) $(OBJECTS:.c=.o): x\nexport OUT := ${CURDIR}/$(NAME)\nNAME = build",
        "ifdef X\nOUT = out\nelse\nOUT = build\nendif\n$(OUT):",
        "A = $(A) build\n$(A):",
        ".PHONY: build\nbuild: build/\nbuild/:",
        "a build&: x",
    ];

    fn has_build(text: &str) -> bool {
        let mut rules = Rules::default();
        rules.read(text);
        rules.files().contains(Path::new("build"))
    }

    #[test]
    fn only_a_rule_for_the_directory_itself_counts() {
        for text in RULES {
            assert!(has_build(text), "{text}");
        }
        for text in [
            "all: build",
            "build/app:\n\tbuild: x",
            "# build:",
            "build := x\nbuild = a:b",
            "rebuild builds:",
            "build:\nACTIONS = test build\n.PHONY: $(ACTIONS)",
            "OUT = build out\n$(OUT)/x:",
        ] {
            assert!(!has_build(text), "{text}");
        }
    }

    #[test]
    fn included_files_count() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name, text| std::fs::write(directory.path().join(name), text).unwrap();
        write("Makefile", "R = rules\n-include absent $(R).mk");
        write("rules.mk", "include Makefile\nbuild:");
        assert_eq!(targets(directory.path()).unwrap(), ["build".into()].into());
    }

    #[test]
    fn a_rule_is_found_after_any_text() {
        afield_fuzz::run(&RULES.map(|text| text.as_bytes().to_vec()), |_, bytes| {
            let text = String::from_utf8_lossy(bytes);
            assert!(has_build(&format!("{text}\n\n\nbuild/.:")));
        });
    }
}
