//! Generates manual pages from the command-line definition and from two Markdown files.

#[cfg(test)]
mod reference;

use std::io;

use clap::CommandFactory;

use crate::cli::{Cli, groups};

/// The source of afield-config(5), and of the ENVIRONMENT and FILES sections of all other pages. The file is a
/// symbolic link, so that `cargo package` copies the page into the crate.
const CONFIGURATION: &str = include_str!("../../../../docs/configuration.md");

/// The text that the manual adds to `--help`, under one `## afield COMMAND` heading for each command.
const MANUAL: &str = include_str!("../../../../docs/manual.md");

const SOURCE: &str = concat!("afield ", env!("CARGO_PKG_VERSION"));

/// A command's section of [`MANUAL`].
#[derive(Default)]
struct Text {
    description: &'static str,
    examples: &'static str,
}

impl Text {
    /// Returns the text for the command that is invoked as `words`.
    fn of(words: &str) -> Option<Self> {
        let (description, examples) = section(MANUAL, words)?.split_once("### Examples\n")?;
        Some(Self {
            description,
            examples,
        })
    }
}

/// Returns the command line's definition, with the usage and global options of all subcommands filled in.
fn definition() -> clap::Command {
    let mut root = unabridged(Cli::command()).disable_help_subcommand(true);
    root.build();
    root
}

/// Unhides the options that `-h` omits. clap_mangen would print them without their descriptions.
fn unabridged(command: clap::Command) -> clap::Command {
    command
        .mut_args(|argument| argument.hide_short_help(false))
        .mut_subcommands(unabridged)
}

/// Returns all manual pages, each with its path below `share/man`.
pub fn pages() -> io::Result<Vec<(String, String)>> {
    let root = definition();
    let body = CONFIGURATION.split_once('\n').unwrap_or_default().1;
    let configuration = format!(
        ".TH AFIELD-CONFIG 5 \"\" \"{SOURCE}\"\n.ad l\n.SH NAME\nafield-config \\- configuration of afield\n.SH DESCRIPTION\n{}.SH SEE ALSO\n.BR afield (1)\n",
        roff(body)
    );
    let mut pages = vec![("man5/afield-config.5".to_owned(), configuration)];
    let mut pending = vec![(&root, "afield".to_owned())];
    while let Some((command, words)) = pending.pop() {
        pages.push((
            format!("man1/{}.1", words.replace(' ', "-")),
            page(command, &words)?,
        ));
        let visible = command.get_subcommands().filter(|below| !below.is_hide_set());
        pending.extend(visible.map(|below| (below, format!("{words} {}", below.get_name()))));
    }
    Ok(pages)
}

/// Renders the page of the command that is invoked as `words`.
fn page(command: &clap::Command, words: &str) -> io::Result<String> {
    let mut generated = Vec::new();
    let title = words.replace(' ', "-").to_uppercase();
    // An empty date would be omitted, which shifts the following fields.
    clap_mangen::Man::new(command.clone())
        .title(title)
        .date("\\&")
        .source(SOURCE)
        .render(&mut generated)?;
    let mut page = String::from_utf8_lossy(&generated).replace(".SH EXTRA", ".SH NOTES");
    replace_synopsis(&mut page, command);
    let top_level = words.split(' ').nth(1);
    if top_level.is_none() {
        group_commands(&mut page, command);
    }

    if let Some(text) = Text::of(words) {
        page = page.replacen(
            ".SH OPTIONS",
            &format!(".PP\n{}.SH OPTIONS", roff(text.description)),
            1,
        );
    }
    // A nested command shares the examples of the one above it.
    if let Some(text) = Text::of(words).or_else(|| Text::of(&format!("afield {}", top_level?))) {
        page += &format!(".SH EXAMPLES\n{}", roff(text.examples));
    }

    page += ".SH ENVIRONMENT\n.ad l\n.TP\n.B AFIELD_CONFIG\nthe configuration file\n";
    for row in CONFIGURATION.lines().map(cells) {
        if let [key, variable, option, .., meaning] = &row[..]
            && variable.starts_with("`AFIELD_")
            && !key.contains("NAME")
            && top_level.is_none_or(|name| option.starts_with("`--") || option.contains(&format!("`{name} ")))
        {
            page += &format!(".TP\n{}\n{}\n", inline(variable), inline(meaning));
        }
    }
    page += ".SH FILES\n";
    for row in section(CONFIGURATION, "Files")
        .unwrap_or_default()
        .lines()
        .map(cells)
    {
        if let [path, purpose] = &row[..]
            && path.starts_with('`')
            && (top_level.is_none() || path.contains(".config/") || path.contains(".log"))
        {
            page += &format!(".TP\n{}\n{}\n", inline(path), inline(purpose));
        }
    }
    let overview = top_level.map_or("", |_| ".BR afield (1),\n");
    Ok(format!("{page}.SH SEE ALSO\n{overview}.BR afield-config (5)\n"))
}

/// Replaces clap_mangen's synopsis, which lists every option without its value, with the usage that `--help` shows.
fn replace_synopsis(page: &mut String, command: &clap::Command) {
    let usage = command.clone().render_usage().to_string();
    let forms = usage
        .trim_start_matches("Usage:")
        .lines()
        .map(|form| escape(form.trim()));
    let synopsis = format!(".SH SYNOPSIS\n{}\n", forms.collect::<Vec<_>>().join("\n.br\n"));

    if let (Some(start), Some(end)) = (page.find(".SH SYNOPSIS"), page.find(".SH DESCRIPTION")) {
        page.replace_range(start..end, &synopsis);
    }
}

/// Replaces the list of commands in afield(1) with the groups that `--help` shows.
fn group_commands(page: &mut String, root: &clap::Command) {
    let mut list = ".SH COMMANDS\n".to_owned();
    for (heading, commands) in groups(root) {
        list += &format!(".SS {heading}\n");
        for command in commands {
            let about = inline(&command.get_about().unwrap_or_default().to_string());
            list += &format!(".TP\n.BR afield\\-{} (1)\n{about}\n", command.get_name());
        }
    }

    if let (Some(start), Some(end)) = (page.find(".SH SUBCOMMANDS"), page.find(".SH VERSION")) {
        page.replace_range(start..end, &list);
    }
}

/// Returns the Markdown text below a second-level heading.
fn section<'a>(document: &'a str, heading: &str) -> Option<&'a str> {
    document
        .split("\n## ")
        .find_map(|section| section.strip_prefix(heading)?.strip_prefix('\n'))
}

/// Splits a row of a Markdown table. Returns no cells for other lines.
fn cells(line: &str) -> Vec<String> {
    let row = line.strip_prefix('|').unwrap_or_default().replace("\\|", "\0");
    row.split_terminator('|')
        .map(|cell| cell.trim().replace('\0', "|"))
        .collect()
}

/// Converts headings, paragraphs, lists, code blocks and tables from Markdown to man(7) macros. A table row
/// becomes a tagged paragraph, since wide tables do not fit a terminal.
fn roff(markdown: &str) -> String {
    let mut text = String::new();
    let (mut in_code, mut headings) = (false, Vec::new());
    for line in markdown.trim().lines() {
        let row = cells(line);
        if line.starts_with("```") {
            in_code = !in_code;
            text += if in_code { ".RS 4\n.EX\n" } else { ".EE\n.RE\n" };
        } else if in_code {
            text += &format!("\\&{}\n", escape(line));
        } else if line.starts_with('#') {
            text += &format!(
                ".SH {}\n",
                inline(&line.trim_start_matches(['#', ' ']).to_uppercase()).trim_start_matches("\\&")
            );
        } else if line.is_empty() {
            headings.clear();
            text += ".PP\n";
        } else if let Some(item) = line.strip_prefix("* ") {
            text += &format!(".IP \\(bu 2\n{}\n", inline(item));
        } else if row.is_empty() {
            text += &format!("{}\n", inline(line.trim()));
        } else if headings.is_empty() {
            headings = row;
        } else if let [tag, details @ .., meaning] = &row[..]
            && !tag.starts_with("---")
        {
            text += &format!(".TP\n{}\n{}\n", inline(tag), inline(meaning));
            for (heading, cell) in headings[1..]
                .iter()
                .zip(details)
                .filter(|(_, cell)| !cell.is_empty())
            {
                text += &format!(".br\n{heading}: {}\n", inline(cell));
            }
        }
    }
    text
}

/// Converts one line of Markdown: code is set in bold, and links and emphasis are reduced to their text.
fn inline(markdown: &str) -> String {
    let mut text = "\\&".to_owned();
    for (index, part) in markdown.split('`').enumerate() {
        if index % 2 == 1 {
            text += &format!("\\fB{}\\fR", escape(part));
            continue;
        }
        let mut pieces = part.split("](");
        let mut plain = pieces.next().unwrap_or_default().to_owned();
        plain.extend(pieces.map(|piece| piece.split_once(')').unwrap_or_default().1));
        text += &escape(&plain.replace('[', "").replace("**", ""));
    }
    text
}

/// Escapes the characters that roff would interpret or replace with typographic ones.
fn escape(text: &str) -> String {
    let escaped = |letter| match letter {
        '\\' => "\\e".to_owned(),
        '-' => "\\-".to_owned(),
        '\'' => "\\(aq".to_owned(),
        '~' => "\\(ti".to_owned(),
        '\u{80}'.. => format!("\\[u{:04X}]", u32::from(letter)),
        _ => String::from(letter),
    };
    text.chars().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_examples() {
        let pages = pages().unwrap();
        let mut commands = pages.iter().filter(|(path, _)| path.starts_with("man1"));
        let bare = commands.find(|(_, page)| !page.contains(".SH EXAMPLES"));
        assert_eq!(
            bare.map(|(path, _)| path),
            None,
            "add a section to docs/manual.md"
        );
    }

    #[test]
    fn pages_have_the_groups_and_the_ways_to_run() {
        let pages = pages().unwrap();
        let page = |name: &str| &pages.iter().find(|(path, _)| path == name).unwrap().1;
        assert!(page("man1/afield.1").contains(".SS Run and watch programs\n.TP\n.BR afield\\-run (1)\n"));
        let (before_options, options) = page("man1/afield-run.1").split_once(".SH OPTIONS").unwrap();
        assert!(before_options.contains(".SH WAYS TO RUN"));
        assert!(options.contains("Deny network access"));
    }

    #[test]
    fn table_rows_become_tagged_paragraphs() {
        let page =
            roff("| key | default | meaning |\n|---|---|---|\n| `a\\|b` | 1 | see [`[x]`](y.md) (z) |");
        assert_eq!(
            page.replace("\\&", ""),
            ".TP\n\\fBa|b\\fR\nsee \\fB[x]\\fR (z)\n.br\ndefault: 1\n"
        );
    }
}
