//! Finds the modules that a Python source imports while it is itself being imported.
//!
//! This is no parser. It splits the text into logical lines, and skips the blocks that an import does not usually execute. A wrong
//! result costs only time.

use std::collections::HashSet;

/// A module's absolute name, with dots.
pub(super) type Name = Box<str>;

/// Maximum length of a name, and the number of names that are taken from one source.
const NAME_BYTES_MAX: usize = 255;
const NAMES_MAX: usize = 2048;

/// A statement, or the head of a block. It has no comments, and strings are replaced by `''`.
struct Line {
    indentation: usize,
    text: String,
}

/// Returns the length of the string literal at the start of `text`.
fn literal_length(text: &[u8], quote: u8) -> usize {
    let triple = [quote; 3];
    let end = &triple[..if text.starts_with(&triple) { 3 } else { 1 }];
    let mut at = end.len();
    while let Some(rest @ [first, ..]) = text.get(at..) {
        match first {
            b'\\' => at += 2,
            // A formatted string may contain its own quotes. This limits the damage to one line.
            b'\n' if end.len() == 1 => return at,
            _ if *first == quote && rest.starts_with(end) => return at + end.len(),
            _ => at += 1,
        }
    }
    text.len()
}

/// Removes the next logical line from `rest`.
fn next_line(rest: &mut &[u8]) -> Line {
    let indentation = rest
        .iter()
        .take_while(|byte| matches!(byte, b' ' | b'\t'))
        .count();
    let (mut text, mut depth) = (String::new(), 0_usize);
    *rest = &rest[indentation..];

    while let Some(&byte) = rest.first() {
        let mut length = 1;
        match byte {
            b'\n' if depth == 0 => {
                *rest = &rest[1..];
                break;
            }
            b'#' => length = rest.iter().take_while(|byte| **byte != b'\n').count(),
            b'"' | b'\'' => {
                length = literal_length(rest, byte);
                text.push_str("''");
            }
            b'\\' => {
                length = if rest.starts_with(b"\\\r\n") { 3 } else { 2 };
                text.push(' ');
            }
            _ => {
                depth += usize::from(matches!(byte, b'(' | b'[' | b'{'));
                depth = depth.saturating_sub(matches!(byte, b')' | b']' | b'}').into());
                text.push(if byte.is_ascii() { byte.into() } else { '?' });
            }
        }
        *rest = rest.get(length..).unwrap_or_default();
    }
    Line { indentation, text }
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Returns whether the block that `head` begins is unlikely to run during an import.
fn is_dormant(head: &str) -> bool {
    let mut words = head.split(|letter| !is_word(letter));
    match words.next() {
        Some("def" | "async" | "except") => true,
        Some("if" | "elif") => words
            .take_while(|word| *word != "not")
            .any(|word| matches!(word, "TYPE_CHECKING" | "__name__" | "False")),
        _ => false,
    }
}

/// Returns the first word of each part of a list such as `(a as b, c)`.
fn listed(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', '(', ')'])
        .filter_map(|part| part.split_ascii_whitespace().next())
}

/// Returns the names in an import statement of a module in `package`. Those after `from … import` may be no modules.
fn imported(statement: &str, package: &str) -> Option<Vec<String>> {
    let statement = statement.split(';').next()?;
    if let Some(list) = statement.strip_prefix("import ") {
        return Some(listed(list).map(Into::into).collect());
    }

    let (from, list) = statement.strip_prefix("from ")?.split_once(" import")?;
    let from = from.trim();
    let below = from.trim_start_matches('.');
    let base = match from.len() - below.len() {
        0 => below.to_owned(),
        level => {
            let mut above = std::iter::successors(Some(package), |name| Some(name.rsplit_once('.')?.0));
            let above = above.nth(level - 1).filter(|name| !name.is_empty())?;
            format!("{above}.{below}").trim_end_matches('.').to_owned()
        }
    };

    let members = listed(list)
        .take(NAMES_MAX)
        .map(|member| format!("{base}.{member}"));
    is_name(&base).then(|| std::iter::once(base.clone()).chain(members).collect())
}

/// Returns whether `text` is a module's name. No part of such a name can lead out of a directory.
pub(super) fn is_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX
        && text
            .split('.')
            .all(|part| !part.is_empty() && part.chars().all(is_word))
}

/// Returns what `source` imports, in order, with each package before its members. Relative names start from `package`.
pub(super) fn imports(mut source: &[u8], package: &str) -> Vec<Name> {
    let (mut names, mut known, mut dormant) = (Vec::new(), HashSet::new(), None);
    while !source.is_empty() && names.len() < NAMES_MAX {
        let Line { indentation, text } = next_line(&mut source);
        if text.trim().is_empty() || dormant.is_some_and(|head| indentation > head) {
            continue;
        }
        dormant = is_dormant(&text).then_some(indentation);

        let found = imported(&text, package).unwrap_or_default();
        for name in found.iter().filter(|name| is_name(name)) {
            let ends = name.match_indices('.').map(|(at, _)| at).chain([name.len()]);
            let new = ends
                .map(|end| Name::from(&name[..end]))
                .filter(|name| known.insert(name.clone()));
            names.extend(new.take(NAMES_MAX - names.len()));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = r#"
"""Not this:
import documented
"""
import os.path, sys as system; x = 1
from . import (a,  # import commented
    b as c,
)
from ..up.down import *
from .... import too_far
from typing import \
    Any
text = 'it\'s ('
try:
    import fast
except ImportError:
    import slow
if t.TYPE_CHECKING:
    import typed
else:
    import untyped
if not TYPE_CHECKING:
    import real

class C:
    import member
    def f(self,
argument):
        text = '''
import quoted'''

        import lazy
if __name__ == "__main__":
    import argparse
import last
"#;

    #[test]
    fn only_statements_that_run_are_found() {
        let expected = "os os.path sys top top.pkg top.pkg.a top.pkg.b top.up top.up.down typing typing.Any fast untyped real member last";
        for source in [SOURCE.to_owned(), SOURCE.replace('\n', "\r\n")] {
            assert_eq!(imports(source.as_bytes(), "top.pkg").join(" "), expected);
        }
        assert!(imports(b"from . import a\nimport ../b, /c\n", "").is_empty());
    }

    #[test]
    fn any_text_gives_plain_names_after_their_packages() {
        afield_fuzz::run(&[SOURCE.into()], |_, source| {
            let names = imports(source, "top.pkg");
            for (index, name) in names.iter().enumerate() {
                assert!(is_name(name) && !names[..index].contains(name), "{name}");
                let package = name.rsplit_once('.').map(|(package, _)| package.into());
                assert!(
                    package.is_none_or(|package| names[..index].contains(&package)),
                    "{name}"
                );
            }
        });
    }
}
