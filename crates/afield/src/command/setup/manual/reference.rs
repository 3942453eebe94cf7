//! Generates docs/reference/commands.md, and tests that the published page is current. Set
//! `AFIELD_UPDATE_SNAPSHOTS=1` to rewrite it.

use std::path::Path;

use clap::{Arg, Command};

use super::{Text, definition};
use crate::cli::groups;

const HEAD: &str = "\
<!-- Generated from the command line's definition and from manual.md in crates/afield/docs, by
     AFIELD_UPDATE_SNAPSHOTS=1 cargo test -p afield --bin afield reference -->

# Commands

`afield help COMMAND` prints the options of a command, and `afield setup` installs this text as manual pages.

";

fn page() -> String {
    let root = definition();
    let mut page = HEAD.to_owned() + "| task | commands |\n|---|---|\n";
    for (heading, commands) in groups(&root) {
        let link = |command: &&Command| format!("[{0}](#afield-{0})", command.get_name());
        let links: Vec<_> = commands.iter().map(link).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }

    page += &section(&root, "afield", None);
    for command in groups(&root).flat_map(|(_, commands)| commands) {
        page += &tree(command, "afield", &root);
    }
    link_pages(&page)
}

/// Renders the sections of `command` and of its subcommands.
fn tree(command: &Command, above: &str, parent: &Command) -> String {
    let words = format!("{above} {}", command.get_name());
    let visible = command.get_subcommands().filter(|below| !below.is_hide_set());
    let below: String = visible.map(|below| tree(below, &words, command)).collect();
    section(command, &words, Some(parent)) + &below
}

fn section(command: &Command, words: &str, parent: Option<&Command>) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage
        .trim_start_matches("Usage:")
        .lines()
        .map(str::trim)
        .collect();

    // A global option is listed where it is defined.
    let is_inherited = |argument: &Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        (argument.is_global_set() || argument.get_id() == "help")
            && above.any(|other| other.get_id() == argument.get_id())
    };
    let is_listed = |argument: &&Arg| !argument.is_hide_set() && !is_inherited(argument);
    let mut arguments: Vec<_> = command.get_arguments().filter(is_listed).collect();
    arguments.sort_by_key(|argument| !argument.is_positional());

    // The pages on performance name each benchmark and its rows.
    let is_brief = words == "afield bench";
    arguments.retain(|_| !is_brief);

    let text = Text::of(words).unwrap_or_default();
    let mut parts = vec![
        format!("## {words}"),
        format!("{}.", command.get_about().unwrap_or_default()),
        format!("```\n{}\n```", usage.join("\n")),
        table("argument", arguments.iter().map(|argument| row(argument))),
    ];
    parts.extend(arguments.iter().map(|argument| values(argument)));
    parts.push(
        (command.get_after_long_help().or(command.get_after_help()))
            .filter(|_| !is_brief)
            .map(ToString::to_string)
            .unwrap_or_default(),
    );
    parts.push(text.description.trim().to_owned());
    if !text.examples.is_empty() {
        parts.push(text.examples.trim().to_owned());
    }

    parts.retain(|part| !part.is_empty());
    format!("\n{}\n", parts.join("\n\n"))
}

/// Returns the spellings and the description of an argument.
fn row(argument: &Arg) -> (String, String) {
    let short = argument.get_short().map(|letter| format!("-{letter}"));
    let aliases = argument.get_visible_aliases().unwrap_or_default();
    let spellings: Vec<_> = short
        .into_iter()
        .chain(aliases.iter().map(|alias| format!("--{alias}")))
        .chain([argument.to_string()])
        .collect();

    let help = argument
        .get_long_help()
        .or(argument.get_help())
        .unwrap_or_default();
    let mut help = help.to_string().replace("\n\n", ". ");
    if let [default] = argument.get_default_values()
        && argument.get_action().takes_values()
        && !argument.is_hide_default_value_set()
    {
        help += &format!(" [default: {}]", default.display());
    }
    (spellings.join(", "), help)
}

/// Lists the values of an argument that takes one of several names.
fn values(argument: &Arg) -> String {
    let values = argument.get_possible_values();
    let visible = values.iter().filter(|value| !value.is_hide_set());
    let rows = visible.filter_map(|value| Some((value.get_name().to_owned(), value.get_help()?.to_string())));
    table(&format!("`{argument}`"), rows)
}

/// Renders a table of names and their meanings, or nothing if there are no rows.
fn table(heading: &str, rows: impl Iterator<Item = (String, String)>) -> String {
    let cell = |text: &str| text.replace('|', "\\|");
    let row = |(name, meaning): (String, String)| format!("\n| `{}` | {} |", cell(&name), cell(&meaning));
    match rows.map(row).collect::<String>() {
        rows if rows.is_empty() => rows,
        rows => format!("| {} | meaning |\n|---|---|{rows}", cell(heading)),
    }
}

/// Turns the paths of documentation pages, which a manual page shows as they are, into links.
fn link_pages(text: &str) -> String {
    let mut pieces = text.split("`docs/");
    let mut linked = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (path, rest) = piece.split_once('`').unwrap();
        let name = Path::new(path)
            .file_stem()
            .unwrap()
            .display()
            .to_string()
            .replace('-', " ");
        let target = path
            .strip_prefix("reference/")
            .map_or_else(|| format!("../{path}"), str::to_owned);
        linked += &format!("[{name}]({target}){rest}");
    }
    linked
}

#[test]
fn the_published_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/commands.md");
    let page = page();
    if std::env::var_os("AFIELD_UPDATE_SNAPSHOTS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "docs/reference/commands.md is outdated: run this test with AFIELD_UPDATE_SNAPSHOTS=1"
    );
}

#[test]
fn options_that_the_short_help_omits_are_listed() {
    let page = page();
    for option in [
        "--gpus <all\\|N>",
        "--audit <FILE>",
        "--encrypt <DIR>",
        "--checkpoint-every <TIME>",
    ] {
        assert!(page.contains(&format!("\n| `{option}` | ")), "{option}");
    }
}
