//! Points from commands that users expect, but that do not exist, to those that do.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use afield_text::shell_word;
use clap::error::ErrorKind;

use super::{Command, slips};

/// The first words of invalid command lines, each with the command that was probably meant.
const GUESSES: [(&[&str], &str); 24] = [
    (&["list", "ls", "jobs", "status"], "afield ps"),
    (&["exec", "submit", "start"], "afield run COMMAND"),
    (&["spread"], "afield run --spread COMMAND"),
    (&["kill", "cancel"], "kill PID"),
    (&["add", "connect", "join"], "afield node add"),
    (&["remove", "rm", "node rm", "node delete"], "afield node remove"),
    (&["serve", "lend", "node start", "node listen"], "afield node"),
    (&["invite", "node invite"], "afield node --invite"),
    (&["drain", "node stop"], "afield node drain"),
    (&["hosts", "machines", "node status", "node show"], "afield nodes"),
    (&["check", "node check", "node test"], "afield doctor"),
    (
        &["node edit", "node change", "node modify", "node update"],
        "afield node set",
    ),
    (
        &["clean", "clear", "cache", "node clean", "node cache"],
        "afield node clear",
    ),
    (&["df", "du", "disk", "node storage"], "afield storage"),
    (&["migrate"], "afield move"),
    (&["pause", "suspend"], "afield freeze"),
    (
        &["resume", "continue"],
        "afield thaw PID` or `afield restore FILE",
    ),
    (&["save"], "afield checkpoint"),
    (&["diff"], "afield changes --diff"),
    (&["install", "completions"], "afield setup"),
    (&["allow", "approve"], "afield init --approve"),
    (&["queue list", "queue ls"], "afield queue"),
    (&["lock list"], "afield locks"),
    (&["config list", "config get"], "afield config show"),
];

/// Returns a better message than `error` for the rejected `arguments`, if there is one.
pub fn correction(error: &clap::Error, arguments: &[OsString]) -> Option<String> {
    let words: Vec<_> = arguments
        .iter()
        .take(2)
        .map(|word| word.to_string_lossy())
        .collect();
    let first = words.first()?;
    for typed in [words.join(" "), first.to_string()] {
        if let Some((_, meant)) = GUESSES.iter().find(|(guesses, _)| guesses.contains(&&*typed)) {
            return Some(format!("no command `{typed}`; did you mean `{meant}`?"));
        }
    }

    let is_unknown = error.kind() == ErrorKind::InvalidSubcommand
        && super::definition().find_subcommand(&**first).is_none();
    if is_unknown && is_program(first) {
        let meant =
            command_line(std::iter::once(OsStr::new("run")).chain(arguments.iter().map(AsRef::as_ref)));
        return Some(format!(
            "no command `{first}`; to run that program, use `{meant}`"
        ));
    }

    let words: Vec<_> = arguments
        .iter()
        .map(|word| word.to_str())
        .collect::<Option<_>>()?;
    let meant = slips::repair(error, &words)?;
    let mut changes = words
        .iter()
        .zip(&meant)
        .filter(|(typed, meant)| **typed != *meant);
    let problem = match (changes.next(), changes.next()) {
        (Some((typed, name)), None) if words.len() == meant.len() => {
            format!("`{typed}` is not a command, but `{name}` is")
        }
        _ => error.render().to_string(),
    };

    let problem = problem.lines().next()?.trim_start_matches("error: ");
    Some(format!(
        "{problem}; did you mean `{}`?",
        command_line(meant.iter().map(OsStr::new))
    ))
}

/// Returns `afield` with `words`, as it would be typed.
fn command_line<'a>(words: impl Iterator<Item = &'a OsStr>) -> String {
    let words: Vec<_> = words.map(|word| shell_word(word.as_ref())).collect();
    format!("afield {}", words.join(" "))
}

/// Returns a note if the `command` of `afield run` begins with a node instead of a program.
pub fn node_as_program(command: &[OsString], is_node: impl FnOnce(&str) -> bool) -> Option<String> {
    let (node, rest) = command.split_first()?;
    let node = node.to_str().filter(|word| !is_program(word) && is_node(word))?;

    let words = ["run", "--on", node].map(OsStr::new);
    let meant = command_line(words.into_iter().chain(rest.iter().map(AsRef::as_ref)));
    Some(format!("`{node}` is taken as a program; did you mean `{meant}`?"))
}

/// Returns a note if `command` has an operand that was probably meant as a subcommand. The command still
/// runs, because a node or a file may have that name. `arguments` are all words after `afield`.
pub fn note(command: &Command, arguments: &[OsString]) -> Option<String> {
    match command {
        Command::Nodes(choice) => {
            let word = choice.nodes.first()?;
            let is_subcommand =
                ["add", "allow", "clear", "drain", "list", "remove", "set"].contains(&word.as_str());
            is_subcommand
                .then(|| format!("`{word}` is taken as a node's name; did you mean `afield node {word}`?"))
        }
        Command::Run(run) => {
            let word = run.command.first()?.to_str()?;
            let is_option = ["on", "spread", "queue", "detach"].contains(&word) && !is_program(word);
            is_option
                .then(|| format!("`{word}` is taken as a program; did you mean `--{word}`?"))
                .or_else(|| shell_syntax(&run.command, arguments))
        }
        Command::Changes(choice) => {
            let word = choice.paths.first().filter(|path| !path.exists())?.to_str()?;
            let option = match word {
                "list" => String::new(),
                "diff" | "discard" | "keep" => format!(" --{word}"),
                _ => return None,
            };
            Some(format!(
                "`{word}` is taken as a path; did you mean `afield changes{option}`?"
            ))
        }
        _ => None,
    }
}

/// Returns a note if `command`, with which `arguments` end, begins with an assignment or a quoted line of shell code.
fn shell_syntax(command: &[OsString], arguments: &[OsString]) -> Option<String> {
    let (first, rest) = command.split_first()?;
    let first = first.to_str()?;
    let is_code = first.contains(|letter: char| letter.is_whitespace() || "|&;<>".contains(letter));
    let is_assignment = first.split_once('=').is_some_and(|(name, _)| {
        name.starts_with(|letter: char| !letter.is_ascii_digit())
            && name
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    });

    let meant = match (is_assignment, is_code) {
        (false, false) => return None,
        _ if is_program(first) => return None,
        (true, _) if !is_code || !rest.is_empty() => [&["env".into()], command].concat(),
        _ => vec!["sh".into(), "-c".into(), command.join(OsStr::new(" "))],
    };
    let options = &arguments[..arguments.len().checked_sub(command.len())?];
    Some(format!(
        "`{first}` is taken as a program, since afield starts no shell; did you mean `{}`?",
        command_line(options.iter().chain(&meant).map(AsRef::as_ref))
    ))
}

/// Returns true if a shell would find a file for the command `name`.
fn is_program(name: &str) -> bool {
    if name.contains('/') {
        return Path::new(name).is_file();
    }
    let directories = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&directories).any(|directory| directory.join(name).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_syntax_gets_a_hint() {
        for (typed, meant) in [
            ("ls | wc", Some("sh -c 'ls | wc'")),
            ("make&&make,check", Some("sh -c 'make&&make check'")),
            ("A=1 make", Some("sh -c 'A=1 make'")),
            ("A=1,make", Some("env 'A=1' make")),
            ("CFLAGS=-O2 -g,make", Some("env 'CFLAGS=-O2 -g' make")),
            ("make,A=1,a | b", None),
            ("./a=b", None),
            ("=", None),
        ] {
            let arguments: Vec<_> = ["run", "-q"]
                .into_iter()
                .chain(typed.split(','))
                .map(Into::into)
                .collect();
            let note = shell_syntax(&arguments[2..], &arguments);
            let suggested = note
                .as_deref()
                .map(|note| note.split_once("`afield run -q ").unwrap().1);
            assert_eq!(
                suggested.map(|line| line.trim_end_matches("`?")),
                meant,
                "{typed}"
            );
        }
    }

    #[test]
    fn no_guess_is_a_valid_command() {
        for guess in GUESSES.iter().flat_map(|(guesses, _)| *guesses) {
            let words = ["afield"].into_iter().chain(guess.split(' '));
            let error = crate::cli::definition().try_get_matches_from(words).unwrap_err();
            assert!(error.use_stderr(), "{guess}");
        }
    }
}
