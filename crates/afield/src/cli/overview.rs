//! The first page of help, which groups the commands by task.

use clap::CommandFactory;

use super::Cli;

/// The visible commands under their headings, the everyday ones first.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Run and watch programs",
        &[
            "run", "shell", "attach", "ps", "top", "stop", "explain", "log", "queue", "changes", "recover",
        ],
    ),
    (
        "Add and lend machines",
        &["node", "nodes", "storage", "doctor", "trust", "key"],
    ),
    (
        "Move, pause and save processes",
        &["move", "freeze", "thaw", "checkpoint", "restore"],
    ),
    ("Coordinate programs", &["lock", "locks", "mail", "name"]),
    (
        "Set up and inspect afield",
        &["init", "setup", "config", "agent", "syscalls", "bench", "version"],
    ),
];

const EXAMPLES: &str = "  \
  afield node add you@big   # once: add a machine that you log in to with ssh
  afield init               # once in each project: save options that suit it
  afield run pytest         # compute there, with the files that are here
  afield shell              # type several commands there";

/// Returns each heading with its subcommands of `root`.
pub fn groups(root: &clap::Command) -> impl Iterator<Item = (&'static str, Vec<&clap::Command>)> {
    GROUPS.into_iter().map(move |(heading, names)| {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name));
        (heading, commands.collect())
    })
}

/// Returns the definition of the command line with the grouped first page. clap has only one heading for
/// all subcommands.
pub fn definition() -> clap::Command {
    let root = Cli::command();
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());

    let mut page =
        "{about}\nThis machine is called home, and the other one a node.\n\
         `afield help COMMAND` lists a command's options, and `man afield` says more.\n\n{usage-heading} {usage}\n"
            .to_owned();
    for (heading, commands) in groups(&root) {
        page += &format!("\n{header}{heading}:{header:#}\n");
        for command in commands {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            page += &format!("  {literal}{name:<12}{literal:#}{about}\n");
        }
    }

    page += &format!(
        "\n{header}Options:{header:#}\n{{options}}\n\n\
         {header}Examples:{header:#}\n{EXAMPLES}"
    );
    root.help_template(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(clap::Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_begins_with_run_and_ends_with_valid_examples() {
        let help = definition().render_help().to_string();
        assert!(
            help.contains("<COMMAND>\n\nRun and watch programs:\n  run         Run a"),
            "{help}"
        );

        let examples = help.split_once("\nExamples:\n").unwrap().1;
        assert_eq!(examples.lines().count(), 4);
        for line in examples.lines() {
            let words = line.split_whitespace().take_while(|word| *word != "#");
            definition().try_get_matches_from(words).unwrap();
        }
    }
}
