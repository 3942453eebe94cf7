//! Repairs a command line that has one everyday slip.
//!
//! Each rule proposes command lines, and the first that the parser accepts is suggested. None is ever executed.

use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory};

use super::Cli;

type Line<'a> = Vec<&'a str>;

/// Returns the words that were probably meant in place of the rejected `words`.
pub fn repair(error: &clap::Error, words: &[&str]) -> Option<Vec<String>> {
    let root = Cli::command();
    let rejected = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg]
        .into_iter()
        .find_map(|kind| error.get(kind))
        .map(ToString::to_string)
        .unwrap_or_default();

    let proposals = match error.kind() {
        ErrorKind::InvalidSubcommand => respelled(&root, words, &rejected),
        ErrorKind::UnknownArgument | ErrorKind::ValueValidation | ErrorKind::ArgumentConflict => [
            with_command_first(&root, words),
            with_option_for_program(words, &rejected),
            respelled(&root, words, &rejected),
            moves(words),
        ]
        .concat(),
        _ => Vec::new(),
    };
    let mut parser = root.clone();
    let is_valid = |line: &Line<'_>| {
        let words = std::iter::once("afield").chain(line.iter().copied());
        match parser.try_get_matches_from_mut(words).map_err(|next| next.kind()) {
            Ok(_) => true,
            // `rnu` and `rnu --help` are answered with the usage of `run`.
            Err(
                ErrorKind::MissingRequiredArgument
                | ErrorKind::DisplayHelp
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
            ) => error.kind() == ErrorKind::InvalidSubcommand,
            Err(_) => false,
        }
    };
    let repaired = proposals.into_iter().find(is_valid)?;
    Some(repaired.into_iter().map(str::to_owned).collect())
}

/// `rnu true`: replaces the word `rejected` by each command that is one typing error away.
fn respelled<'a>(root: &'a Command, words: &[&'a str], rejected: &str) -> Vec<Line<'a>> {
    let Some(index) = words.iter().position(|word| *word == rejected) else {
        return Vec::new();
    };
    let descend = |command: &'a Command, word: &&str| command.find_subcommand(word).unwrap_or(command);
    let parent = words[..index].iter().fold(root, descend);

    let names = parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(Command::get_name);
    names
        .filter(|name| strsim::generic_damerau_levenshtein(rejected.as_bytes(), name.as_bytes()) <= 1)
        .map(|name| [&words[..index], &[name], &words[index + 1..]].concat())
        .collect()
}

/// `--on box run true`, `--on box true`: puts the command before its options.
fn with_command_first<'a>(root: &Command, words: &[&'a str]) -> Vec<Line<'a>> {
    if !words.first().is_some_and(|word| word.starts_with("--")) {
        return Vec::new();
    }

    match words.iter().position(|word| root.find_subcommand(word).is_some()) {
        Some(index) => vec![[&[words[index]], &words[..index], &words[index + 1..]].concat()],
        None => vec![[&["run"], words].concat()],
    }
}

/// `run --spread -j4 make`: gives the option to the program that follows it.
fn with_option_for_program<'a>(words: &[&'a str], rejected: &str) -> Vec<Line<'a>> {
    let index = words.iter().position(|word| word.starts_with("-j"));
    let Some(index) = index.filter(|_| rejected == "-j" && words.first() == Some(&"run")) else {
        return Vec::new();
    };

    let has_number = words
        .get(index + 1)
        .is_some_and(|word| word.parse::<u32>().is_ok());
    let (option, rest) = words[index..].split_at(1 + usize::from(has_number));
    match rest.iter().position(|word| !word.starts_with('-')) {
        Some(program)
            if rest[..program]
                .iter()
                .all(|word| ["--", "--spread"].contains(word)) =>
        {
            vec![[&words[..index], &rest[..=program], option, &rest[program + 1..]].concat()]
        }
        _ => Vec::new(),
    }
}

/// `move box 4711`, `move 4711 to box`, `move --on box 4711`: puts the pid before the node.
fn moves<'a>(words: &[&'a str]) -> Vec<Line<'a>> {
    let ["move", rest @ ..] = words else {
        return Vec::new();
    };

    let rest = rest
        .iter()
        .copied()
        .filter(|word| !["to", "--to", "--on"].contains(word));
    let (options, mut operands): (Line<'_>, Line<'_>) = rest.partition(|word| word.starts_with('-'));
    operands.sort_by_key(|word| word.parse::<u32>().is_err());
    vec![[&["move"], &options[..], &operands[..]].concat()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_repaired() {
        for (typed, meant) in [
            ("rnu true", Some("run true")),
            ("rnu", Some("run")),
            ("rnu --help", Some("run --help")),
            ("mvoe 1 box", Some("move 1 box")),
            ("node ad box ssh://box", Some("node add box ssh://box")),
            ("agent stpo", Some("agent stop")),
            ("--on box run true", Some("run --on box true")),
            ("--spread make -j4", Some("run --spread make -j4")),
            ("--json ps", Some("ps --json")),
            ("run --spread -j4 make all", Some("run --spread make -j4 all")),
            ("run -j 4 --spread -- make", Some("run --spread -- make -j 4")),
            ("move box 4711", Some("move 4711 box")),
            ("move --tree 4711 to box", Some("move --tree 4711 box")),
            ("move 4711 --on box", Some("move 4711 box")),
            ("move xz box", None),
            ("run --sprad make", None),
            ("frobnicate", None),
        ] {
            let words: Vec<_> = typed.split(' ').collect();
            let error = Cli::command()
                .try_get_matches_from([&["afield"], &words[..]].concat())
                .unwrap_err();
            assert_eq!(
                repair(&error, &words).map(|words| words.join(" ")).as_deref(),
                meant,
                "{typed}: {error}"
            );
        }
    }
}
