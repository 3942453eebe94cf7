//! Reads the configuration files of Git and Mercurial. Malformed lines are skipped.
//!
//! The tools are not asked, because they may be missing or slow, and would omit conditional includes that
//! apply later, for example on another branch.

/// A key in the form `section.name`, without any subsection, and its value.
pub(crate) type Assignment = (String, Vec<u8>);

fn without_byte_order_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text)
}

/// Parses the syntax of git-config(1). Keys are in lower case.
pub fn git(text: &[u8]) -> Vec<Assignment> {
    let (mut rest, mut section, mut found) = (without_byte_order_mark(text), String::new(), Vec::new());

    loop {
        rest = rest.trim_ascii_start();
        match rest {
            [] => return found,
            [b'[', header @ ..] => {
                rest = header;
                section = git_name(&mut rest);
                git_value(&mut rest, b']');
            }
            _ => {
                let name = git_name(&mut rest);
                let value = rest.trim_ascii_start().strip_prefix(b"=");
                rest = value.unwrap_or(rest);
                let text = git_value(&mut rest, b'\n');
                found.extend(value.map(|_| (format!("{section}.{name}"), text)));
            }
        }
    }
}

fn git_name(rest: &mut &[u8]) -> String {
    let length = rest
        .iter()
        .take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'-')
        .count();
    let name = String::from_utf8_lossy(&rest[..length]).to_lowercase();
    *rest = &rest[length..];
    name
}

/// Consumes text up to an unquoted `end` or the end of the line, and removes its quotes, escapes and comment.
fn git_value(rest: &mut &[u8], end: u8) -> Vec<u8> {
    let (mut value, mut length, mut is_quoted, mut is_comment) = (Vec::new(), 0, false, false);

    while let Some(&byte) = rest.split_off_first() {
        match byte {
            b'\n' => break,
            _ if is_comment => continue,
            _ if byte == end && !is_quoted => break,
            b'#' | b';' if !is_quoted => {
                is_comment = true;
                continue;
            }
            b' ' | b'\t' | b'\r' if !is_quoted => {
                value.extend((length > 0).then_some(byte));
                continue;
            }
            b'"' => is_quoted = !is_quoted,
            b'\\' => {
                *rest = rest.strip_prefix(b"\r").unwrap_or(rest);
                value.extend(match rest.split_off_first() {
                    None | Some(b'\n') => None,
                    Some(b'n') => Some(b'\n'),
                    Some(b't') => Some(b'\t'),
                    Some(b'b') => Some(8),
                    Some(&other) => Some(other),
                });
            }
            _ => value.push(byte),
        }
        length = value.len();
    }

    value.truncate(length);
    value
}

/// Parses the syntax of hgrc(5). An included file has the key `%include`, and a continuation line repeats
/// its key.
pub(super) fn mercurial(text: &[u8]) -> Vec<Assignment> {
    let (mut section, mut key, mut found) = (String::new(), String::new(), Vec::new());
    let before = |line: &[u8], end| {
        let start = line.split(|&byte| byte == end).next().unwrap_or_default();
        String::from_utf8_lossy(start.trim_ascii()).into_owned()
    };

    for line in without_byte_order_mark(text).split(|&byte| byte == b'\n') {
        let value = match line {
            [] | [b'#' | b';', ..] => None,
            [b'[', header @ ..] => {
                section = before(header, b']');
                None
            }
            [b' ' | b'\t', ..] => Some(line),
            [b'%', ..] => {
                key = "%include".to_owned();
                line.strip_prefix(key.as_bytes())
            }
            _ => {
                key = format!("{section}.{}", before(line, b'='));
                line.splitn(2, |&byte| byte == b'=').nth(1)
            }
        };
        found.extend(value.map(|value| (key.clone(), value.trim_ascii().to_vec())));
    }
    found
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;

    fn random_text(random: &mut fastrand::Rng, pieces: &str, count: usize) -> String {
        let pieces: Vec<_> = pieces.split('|').collect();
        (0..count).map(|_| pieces[random.usize(..pieces.len())]).collect()
    }

    #[test]
    fn git_reads_the_same_values() {
        afield_runner::require(&["git"]);

        for seed in 0..20 {
            let (mut random, mut text) = (fastrand::Rng::with_seed(seed), String::new());
            for _ in 0..50 {
                text += &random_text(
                    &mut random,
                    "[core]|[Core]\n\t|[core \"]#\\\"\"] |[core.x]\nflag\n",
                    1,
                );
                text += &random_text(&mut random, "path=|PATH = |#path=x\\\npath\t=", 1);
                text += &random_text(
                    &mut random,
                    "a|é| |=|[|\" #; \"|\"\"|\\\\|\\\"|\\t|\\\n|\\\r\n",
                    6,
                );
                text += &random_text(&mut random, "\n|\r\n| ; \"\n|#\\\n", 1);
            }

            let mut child = Command::new("git")
                .args(["config", "--file", "-", "-z", "--get-regexp", "path$"])
                .current_dir("/")
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
            let output = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
            let expected: Vec<Assignment> = output
                .split_terminator('\0')
                .map(|item| ("core.path".into(), item.split_once('\n').unwrap().1.into()))
                .collect();

            assert_eq!(git(text.as_bytes()), expected, "seed {seed}");
        }
    }

    #[test]
    fn malformed_lines_do_not_hide_later_ones() {
        for seed in 0..2000 {
            let noise = random_text(
                &mut fastrand::Rng::with_seed(seed),
                "a|[|]|\"|\\|=|#|%| |\n|\r|\0|é",
                30,
            );
            for parse in [git, mercurial] {
                let found = parse(format!("{noise}\n\n[hooks]\nx = y z \n").as_bytes());
                assert_eq!(
                    found.last(),
                    Some(&("hooks.x".into(), "y z".into())),
                    "seed {seed}"
                );
            }
        }
    }
}
