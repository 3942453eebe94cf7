//! Shell completion. Generated scripts know the commands and options; for nodes and jobs they call afield.

use std::ffi::OsString;
use std::path::PathBuf;

use afield_dial::trust::TrustedNodes;
use afield_linux::proc;
use afield_proto::reports::Process;
use afield_proto::{agents, client};
use afield_text::printable;
use clap::{Arg, Command, CommandFactory};
use clap_complete::Shell;

use crate::cli::Cli;
use crate::config::{Options, RESERVED_NAMES, Settings};
use crate::failure::Failure;
use crate::output::output;

/// The hidden command that the scripts call, with the words after `afield` up to the cursor. It prints one line
/// `VALUE<tab>DESCRIPTION` for each candidate, or fails if the last word is neither a node nor a job.
pub const SUBCOMMAND: &str = "complete-word";

/// The status that makes the scripts complete another program's command line. The output is then the number of words
/// between `afield` and that program.
const IN_COMMAND: u8 = 3;

const BASH: &str = r#"    local values
    if values=$(afield complete-word "${COMP_WORDS[@]:1:COMP_CWORD}" 2> /dev/null); then
        COMPREPLY=()
        [[ -z $values ]] || mapfile -t COMPREPLY < <(cut -f 1 <<< "$values")
        compopt +o default +o bashdefault 2> /dev/null
        return 0
    elif (($? == 3)); then
        COMPREPLY=()
        if declare -F _command_offset > /dev/null; then
            _command_offset $((values + 1))
        elif ((COMP_CWORD == values + 1)) && [[ ${COMP_WORDS[COMP_CWORD]} != */* ]]; then
            mapfile -t COMPREPLY < <(compgen -c -- "${COMP_WORDS[COMP_CWORD]}" | sort -u)
        fi
        return 0
    fi
"#;

const ZSH: &str = r#"    local lines
    if lines=$(afield complete-word "${(@Q)words[2,CURRENT-1]}" "$PREFIX" 2> /dev/null); then
        local -a values=(${${${(f)lines}//:/\\:}/$'\t'/:})
        compset -P '--*='
        _describe value values
        return
    elif (( $? == 3 )); then
        shift $(( lines + 1 )) words
        (( CURRENT -= lines + 1 ))
        _normal
        return
    fi
"#;

const FISH: &str = r#"
function __fish_afield_values
    set -l word (commandline -ct)
    afield complete-word (commandline -opc)[2..] "$word" 2> /dev/null
end
function __fish_afield_in_command
    __fish_afield_values > /dev/null
    test $status = 3
end
function __fish_afield_command
    set -l words (commandline -opc)
    set -e words[1..(math (__fish_afield_values) + 1)]
    set -l word (commandline -ct)
    complete -C (string join ' ' -- (string escape -- $words) "$word")
end
complete -c afield -n __fish_afield_in_command -f -a '(__fish_afield_command)'
complete -c afield -n '__fish_afield_values > /dev/null' -f -a '(__fish_afield_values)'
complete -c afield -n 'string match -q -- "--*=*" (commandline -ct); or __fish_afield_values > /dev/null' -l on -l at -x -a '(__fish_afield_values)'
"#;

/// Returns the completion script for `shell`.
pub fn script(shell: Shell) -> Vec<u8> {
    const FUNCTION: &str = "_afield() {\n";
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "afield", &mut script);

    let script = String::from_utf8_lossy(&script);
    let script = match shell {
        Shell::Bash => script.replacen(FUNCTION, &format!("{FUNCTION}{BASH}"), 1),
        Shell::Zsh => script.replacen(FUNCTION, &format!("{FUNCTION}{ZSH}"), 1),
        _ => format!("{script}{FISH}"),
    };
    script.into_bytes()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A saved node or a built-in one.
    Node,
    SavedNode,
    Job,
    Detached,
    AnyJob,
    /// A word of the command that begins at this index.
    Command(usize),
}

/// The word at the cursor.
#[derive(Debug, PartialEq, Eq)]
struct Word<'a> {
    kind: Kind,
    typed: &'a str,
}

/// Implements [`SUBCOMMAND`].
pub fn main(words: &[OsString]) -> Result<u8, Failure> {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let mut options = Options::default();
    let Some(Word { kind, typed }) = word_at_end(&words, &mut options) else {
        return Ok(1);
    };

    let candidates = match kind {
        Kind::Command(start) => return output(&format!("{start}\n")).map(|()| IN_COMMAND),
        Kind::Job => jobs(&Settings::load(&options)?)?,
        Kind::Detached => detached_jobs(&Settings::load(&options)?)?,
        Kind::AnyJob => [jobs, detached_jobs]
            .map(|list| list(&Settings::load(&options)?))
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .concat(),
        Kind::Node | Kind::SavedNode => nodes(&Settings::load(&options)?, kind == Kind::Node)?,
    };

    // Only the last item of a list is completed.
    let (earlier, last) = typed.split_at(typed.rfind(',').map_or(0, |comma| comma + 1));
    let lines = candidates
        .iter()
        .filter(|(value, _)| value.starts_with(last) && earlier.split(',').all(|other| other != value))
        .map(|(value, description)| format!("{earlier}{value}\t{}\n", printable(description)));
    output(&lines.collect::<String>()).map(|()| 0)
}

/// Follows `words` through the command line's definition, and notes the files that they select in `options`.
fn word_at_end<'a>(words: &[&'a str], options: &mut Options) -> Option<Word<'a>> {
    let mut root = Cli::command();
    root.build();
    let (&last, words) = words.split_last()?;

    let (mut command, mut operands) = (&root, 0);
    let mut option: Option<&Arg> = None;
    let in_command = |start| Word {
        kind: Kind::Command(start),
        typed: last,
    };
    for (index, &word) in words.iter().enumerate() {
        let value = match (option, word) {
            _ if continues(&words[..index], word) => continue,
            // bash splits `--on=box` into three words.
            (Some(_), "=") => continue,
            (Some(_), value) => value,
            (None, "--") => return is_command(operand(command, operands)?).then(|| in_command(index + 1)),
            (None, _) if word.starts_with('-') => {
                let (name, value) = word.split_once('=').unzip();
                option = option_with_value(command, name.unwrap_or(word));
                match value {
                    Some(value) => value,
                    None => continue,
                }
            }
            (None, _) => {
                match command.find_subcommand(word).filter(|_| operands == 0) {
                    Some(subcommand) => command = subcommand,
                    None if is_command(operand(command, operands)?) => return Some(in_command(index)),
                    None => operands += 1,
                }
                continue;
            }
        };
        match option.take().and_then(Arg::get_long) {
            Some("config") => options.config = Some(PathBuf::from(value)),
            Some("runtime-dir") => options.runtime_dir = Some(PathBuf::from(value)),
            _ => {}
        }
    }

    let (argument, typed) = match option {
        Some(option) => (option, last.trim_start_matches('=')),
        None if continues(words, last) => return None,
        None if last.starts_with('-') => {
            let (name, typed) = last.split_once('=')?;
            (option_with_value(command, name)?, typed)
        }
        None if is_command(operand(command, operands)?) => return Some(in_command(words.len())),
        None => (operand(command, operands)?, last),
    };
    kind_of(command, argument).map(|kind| Word { kind, typed })
}

/// Returns whether `word` is a further piece of a word such as `you@box` or `ssh://box`, which bash splits.
fn continues(before: &[&str], word: &str) -> bool {
    word.starts_with('@') || word == ":" || matches!(before.last(), Some(&("@" | ":")))
}

fn is_command(operand: &Arg) -> bool {
    operand.is_trailing_var_arg_set()
}

fn option_with_value<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let is_named = |option: &Arg| match word.strip_prefix("--") {
        Some(long) => option.get_long() == Some(long),
        None => option
            .get_short()
            .is_some_and(|short| word == format!("-{short}")),
    };
    let takes_value = |option: &Arg| option.get_action().takes_values() && !option.is_require_equals_set();
    command
        .get_arguments()
        .find(|option| is_named(option) && takes_value(option))
}

fn operand(command: &Command, index: usize) -> Option<&Arg> {
    let repeats = |last: &&Arg| last.get_num_args().is_some_and(|count| count.max_values() > 1);
    let mut operands = command.get_positionals();
    operands
        .nth(index)
        .or_else(|| command.get_positionals().last().filter(repeats))
}

fn kind_of(command: &Command, argument: &Arg) -> Option<Kind> {
    let edits_node = matches!(command.get_bin_name()?.split(' ').collect::<Vec<_>>()[1..], ["node" | "trust", verb] if verb != "add");
    match argument.get_value_names()?.first()?.as_str() {
        "NODE" if matches!(command.get_name(), "run" | "shell" | "move" | "restore") => Some(Kind::Node),
        "NODE" | "NODE,..." => Some(Kind::SavedNode),
        "NAME" if edits_node => Some(Kind::SavedNode),
        "PID" | "PID|PROGRAM" => Some(Kind::Job),
        "JOB" if command.get_name() != "run" => Some(Kind::Detached),
        "JOB|PID" => Some(Kind::AnyJob),
        _ => None,
    }
}

/// Returns the names of nodes, each with a description.
fn nodes(settings: &Settings, with_built_in: bool) -> Result<Vec<(String, String)>, Failure> {
    let trusted = TrustedNodes::load(&settings.trusted_nodes())?;
    let trusted = trusted
        .all()
        .iter()
        .filter(|node| !settings.nodes.contains_key(&node.name));
    let configured = settings
        .nodes
        .iter()
        .map(|(name, access)| (name.clone(), access.value.to_string()));

    let mut nodes: Vec<_> = configured
        .chain(trusted.map(|node| (node.name.clone(), node.address.clone())))
        .collect();
    // A shell inserts a candidate as it is.
    nodes.retain(|(name, _)| afield_dial::trust::check_name(name).is_ok());
    if with_built_in {
        let names = RESERVED_NAMES.into_iter().chain(["any"]);
        nodes.extend(names.map(|name| (name.to_owned(), "built in".to_owned())));
    }
    Ok(nodes)
}

/// Returns the names of detached jobs, each with a description. Asks no node.
fn detached_jobs(settings: &Settings) -> Result<Vec<(String, String)>, Failure> {
    let jobs = crate::detached::list(settings, None)?.into_iter();
    let usable = jobs.filter(|it| crate::cli::detach::name(&it.name).is_ok());
    Ok(usable
        .map(|it| (it.name.clone(), format!("{} on {}", it.condition(), it.node.name)))
        .collect())
}

/// Returns the pids of processes on nodes and of jobs at home, each with a description. Starts no agent.
fn jobs(settings: &Settings) -> Result<Vec<(String, String)>, Failure> {
    let runtime = settings.runtime();
    let guests = agents::processes(&runtime)?.into_iter();
    let described = |it: Process| (it.pid.to_string(), format!("{} on {}", it.command, it.node));
    let mut jobs = Vec::from_iter(guests.map(described));

    for pid in agents::collect(&runtime, client::home_jobs)? {
        // The job may just have ended.
        if let Ok(arguments) = proc::bytes(&format!("{pid}/cmdline")) {
            let command = String::from_utf8_lossy(&arguments).replace('\0', " ");
            jobs.push((pid.to_string(), format!("{command}at home")));
        }
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_word_at_the_cursor_is_classified() {
        for (line, expected) in [
            ("run --on bo", Some((Kind::Node, "bo"))),
            ("--config c run -v --retry 2 --on=a,b", Some((Kind::Node, "a,b"))),
            ("run --on =", Some((Kind::Node, ""))),
            ("run --retry = 2 --on = b", Some((Kind::Node, "b"))),
            ("move --tree ", Some((Kind::Job, ""))),
            ("move 4711 ", Some((Kind::Node, ""))),
            ("queue priority 4", Some((Kind::AnyJob, "4"))),
            ("explain ", Some((Kind::Job, ""))),
            ("nodes a ", Some((Kind::SavedNode, ""))),
            ("doctor ", Some((Kind::SavedNode, ""))),
            ("node remove --purge b", Some((Kind::SavedNode, "b"))),
            ("lock --at ", Some((Kind::SavedNode, ""))),
            ("node add ", None),
            ("node set box ", None),
            ("shell b", Some((Kind::Node, "b"))),
            ("run --on box ", Some((Kind::Command(3), ""))),
            ("run --on you @ box : 22 ma", Some((Kind::Command(7), "ma"))),
            ("run --on you @ bo", None),
            ("run ls --on ", Some((Kind::Command(1), ""))),
            ("run -- --on ", Some((Kind::Command(2), ""))),
            ("node add box -- ", None),
            ("run --o", None),
            ("move 1 a ", None),
            ("", None),
        ] {
            let words: Vec<_> = line.split(' ').collect();
            let expected = expected.map(|(kind, typed)| Word { kind, typed });
            assert_eq!(word_at_end(&words, &mut Options::default()), expected, "{line}");
        }
    }

    #[test]
    fn every_script_asks_afield() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            assert!(
                String::from_utf8(script(shell)).unwrap().contains(SUBCOMMAND),
                "{shell}"
            );
        }
    }
}
