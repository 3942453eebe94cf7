//! The `afield init` command.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::Path;

use afield_link::secure::files;
use afield_text::printable;

use crate::cli::Init;
use crate::config::{PathBase, Settings};
use crate::failure::{Failure, about};
use crate::output::output;
use crate::project::proposal::{self, Amendment};
use crate::project::{Approvals, NAME, Project, ProjectFile, approvals, path_of};

pub fn init(choice: &Init, settings: &Settings) -> Result<(), Failure> {
    let directory = std::env::current_dir().map_err(about("working directory"))?;
    if choice.revoke {
        return revoke(&directory, settings);
    }

    let file = match ProjectFile::find(&directory)? {
        Some(file) => file,
        None => match offer_copy(&directory, choice)? {
            Some(copy) => write(copy)?,
            None => {
                let root = proposal::root_for(&directory)?;
                let bytes = proposal::propose(&root).into();
                write(ProjectFile { root, bytes })?
            }
        },
    };
    let name = file.name();
    let project = file.parse()?;
    show(&file, &project)?;
    for warning in project.warnings() {
        afield_proto::print_notice(format!("{name}: {warning}"));
    }

    let is_approved = Approvals::read(settings)?.cover(&file)
        || choice.approve
        || asks(&format!("Apply {name} to your jobs in this project?"))? == Some(true);
    if is_approved {
        Approvals::change(settings, |list| list.approve(&file))?;
    }
    if let Some(amended) = offer_amendment(&file, &project, choice)?.filter(|_| is_approved) {
        Approvals::change(settings, |list| list.approve(&amended))?;
    }

    if is_approved {
        output(&format!(
            "{name} is approved; `afield run --no-project` ignores it\n"
        ))
    } else {
        let meanwhile = match Approvals::read(settings)?.find(&file.root) {
            None => "ignore it",
            Some(last) if last.are_options_known => "keep the last approved options",
            Some(_) => "fail",
        };
        output(&format!(
            "{name} does not apply yet, so your jobs {meanwhile}. Edit it if you like; `afield init --approve` turns it on.\n"
        ))
    }
}

fn revoke(directory: &Path, settings: &Settings) -> Result<(), Failure> {
    let file = Approvals::read(settings)?.nearest(directory)?.ok_or_else(|| {
        failure!(
            "this directory has no {NAME} that applies: run this in the project, or in its main checkout"
        )
    })?;
    Approvals::change(settings, |list| {
        list.revoke(&file);
        Ok(())
    })?;

    let others = match approvals::roots(&file.root).count() {
        1 => "",
        _ => ", nor does that of any other worktree of the repository",
    };
    output(&format!("{} no longer applies{others}\n", file.name()))
}

fn show_indented(text: &str) -> Result<(), Failure> {
    text.lines()
        .try_for_each(|line| output(&format!("    {}\n", printable(&line.replace('\t', " ")))))
}

fn show(file: &ProjectFile, project: &Project) -> Result<(), Failure> {
    show_indented(&file.text())?;

    // Escapes can disguise these in the text.
    let entries = project.own.iter().map(|entry| entry.get_ref());
    for entry in entries.filter(|entry| entry.starts_with("~")) {
        let path = printable(&path_of(&file.root, entry, &PathBase::of_process()).to_string_lossy());
        output(&format!("`own` also applies outside the project, to {path}\n"))?;
    }
    Ok(())
}

/// Shows the proposals that `file` lacks. Returns the new file if the user has had them added.
fn offer_amendment(
    file: &ProjectFile,
    project: &Project,
    choice: &Init,
) -> Result<Option<ProjectFile>, Failure> {
    let Some(amendment) = Amendment::of(file, project) else {
        return Ok(None);
    };

    let name = file.name();
    output("\nFor this project, afield also proposes:\n")?;
    show_indented(&amendment.additions)?;
    output("\n")?;
    if choice.approve || asks(&format!("Add this to {name}?"))? != Some(true) {
        return Ok(None);
    }

    // The question may have been open for a long time.
    if ProjectFile::find(&file.root)?.is_none_or(|now| now.root != file.root || now.bytes != file.bytes) {
        bail!("{name} has changed meanwhile, so nothing was added: run `afield init` again");
    }
    files::replace(&file.path(), &amendment.file.bytes)?;
    output(&format!("wrote {name}\n"))?;
    Ok(Some(amendment.file))
}

/// In a linked worktree, returns a copy of the main checkout's file, unless the user declines it.
fn offer_copy(directory: &Path, choice: &Init) -> Result<Option<ProjectFile>, Failure> {
    let Some((main, root)) = ProjectFile::of_main_checkout(directory)? else {
        return Ok(None);
    };

    output(&format!(
        "this worktree has no {NAME}, but the main checkout has {}\n",
        main.name()
    ))?;
    let is_declined = !choice.approve && asks("Copy it to this worktree?")? == Some(false);
    Ok((!is_declined).then_some(ProjectFile { root, ..main }))
}

fn write(file: ProjectFile) -> Result<ProjectFile, Failure> {
    let written = File::create_new(file.path()).and_then(|mut new| new.write_all(&file.bytes));
    written.map_err(about(&file.name()))?;

    output(&format!("wrote {}\n", file.name()))?;
    Ok(file)
}

/// Returns whether the user agrees, or `None` without a terminal.
fn asks(question: &str) -> Result<Option<bool>, Failure> {
    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return Ok(None);
    }

    let mut answer = String::new();
    output(&format!("{question} (yes/no) "))?;
    io::stdin().read_line(&mut answer).map_err(about("terminal"))?;
    Ok(Some(matches!(&*answer.trim().to_ascii_lowercase(), "yes" | "y")))
}
