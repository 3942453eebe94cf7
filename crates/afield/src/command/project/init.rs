//! The `afield init` command.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;

use afield_text::printable;

use super::proposal;
use crate::cli::Init;
use crate::command::output;
use crate::config::Settings;
use crate::config::project::{Approval, NAME, ProjectFile};
use crate::failure::{Failure, error_text};

pub fn init(choice: &Init, settings: &Settings) -> Result<(), Failure> {
    let directory = std::env::current_dir().map_err(about("working directory"))?;
    let file = match ProjectFile::find(&directory)? {
        Some(file) => file,
        None if choice.revoke => {
            return Err(Failure::internal(format!(
                "no {NAME} in or above this directory: run this in the project"
            )));
        }
        None => create(directory)?,
    };
    let name = file.name();
    if choice.revoke {
        file.set_approved(false, settings)?;
        return output(&format!("{name} no longer applies\n"));
    }

    file.parse()?;
    for line in file.text().lines() {
        output(&format!("    {}\n", printable(&line.replace('\t', " "))))?;
    }

    if file.approval(settings)? == Approval::Valid
        || choice.approve
        || asks(&name).map_err(about("terminal"))?
    {
        file.set_approved(true, settings)?;
        output(&format!(
            "{name} is approved; `afield run --no-project` ignores it\n"
        ))
    } else {
        output(&format!(
            "{name} does not apply yet: check it, then run `afield init --approve`\n"
        ))
    }
}

fn create(root: PathBuf) -> Result<ProjectFile, Failure> {
    let file = ProjectFile {
        bytes: proposal::propose(&root)?.into(),
        root,
    };
    let written = File::create_new(file.path()).and_then(|mut new| new.write_all(&file.bytes));
    written.map_err(about(&file.name()))?;

    output(&format!("wrote {}\n", file.name()))?;
    Ok(file)
}

/// Returns whether a user who has seen the file approves it.
fn asks(name: &str) -> io::Result<bool> {
    let mut answer = String::new();
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        write!(
            io::stdout(),
            "Apply {name} to your jobs in this project? (yes/no) "
        )?;
        io::stdout().flush()?;
        io::stdin().read_line(&mut answer)?;
    }
    Ok(matches!(&*answer.trim().to_ascii_lowercase(), "yes" | "y"))
}

fn about(subject: &str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::internal(format!("{subject}: {}", error_text(&error)))
}
