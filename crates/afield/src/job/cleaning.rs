//! Decides what becomes of a volume that has outlasted a clean at home, or its project.
//!
//! A build directory starts empty. Any other volume may have the only copy of a result, so the user decides.

use std::cell::LazyCell;
use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use afield_confine::copies::{Purpose, mark_directory};
use afield_proto::messages::{Outlasted, VolumeChoices};
use afield_proto::print_notice;
use afield_text::{printable, shell_word, shown_path};
use afield_view::volumes::{project_at, project_of};

use super::plan::Plan;
use crate::config::PathBase;
use crate::failure::Failure;
use crate::output::prompt;
use crate::project::proposal;

/// Makes sure that the next clean of the project's volumes is noticed, and names those that are build directories.
pub(super) fn prepare(plan: &Plan) -> Result<VolumeChoices, Failure> {
    let mut choices = VolumeChoices::default();
    let Some(root) = &plan.project else {
        return Ok(choices);
    };

    let builds = LazyCell::new(|| proposal::build_directories(root, &plan.project_volumes));
    for volume in &plan.project_volumes {
        let recognize = || match builds.contains(&volume.as_path()) {
            true if proposal::is_cargo_directory(root, volume) => Purpose::CargoBuild,
            true => Purpose::Build,
            false => Purpose::Results,
        };
        let failed = |error: &dyn Display| {
            failure!("cannot watch {} for a clean at home: {error}", shown_path(volume))
        };
        // A volume in `~/.cache` belongs to no project.
        let project = match volume.strip_prefix(root) {
            Ok(inner) => project_at(volume, inner.iter().count()),
            Err(_) => project_of(volume),
        };
        let project = project.map_err(|error| failed(&error))?;
        let purpose = mark_directory(volume, project, &plan.settings.state, recognize)
            .map_err(|error| failed(&error))?;
        if purpose != Purpose::Results {
            choices.builds.push(volume.into());
        }
    }
    Ok(choices)
}

/// Adds a choice for each of `volumes`, or fails.
pub(super) fn decide(
    plan: &Plan,
    node: &str,
    volumes: &[Outlasted],
    choices: &mut VolumeChoices,
) -> Result<(), Failure> {
    // A volume that an option names can be a build directory too.
    let base = PathBase::of_process();
    let targets = Vec::from_iter(volumes.iter().map(|volume| PathBuf::from(&volume.target)));
    let builds = proposal::build_directories(plan.project.as_deref().unwrap_or(base.directory()), &targets);

    let (node, mut refusals) = (shell_word(node.as_ref()), Vec::new());
    for volume in volumes {
        let problem = printable(&format!(
            "{volume}, but its volume on {node} still has files, which may be results"
        ));
        let empties = match builds.contains(&Path::new(&volume.target)) {
            true => Some(true),
            false => ask(&problem)?,
        };

        let path = shell_word(volume.target.as_ref());
        match empties {
            Some(true) => choices.emptied.push(volume.target.clone()),
            Some(false) => choices.kept.push(volume.target.clone()),
            None => refusals.push(printable(&format!(
                "{problem}: keep them with `afield node volumes {node} --adopt {path}`, \
                 or delete them with `afield node volumes {node} --remove {path}`"
            ))),
        }
    }
    match refusals.is_empty() {
        true => Ok(()),
        false => Err(Failure::internal(refusals.join("; "))),
    }
}

/// Returns whether the user wants an empty volume, or `None` without a clear answer.
fn ask(problem: &str) -> Result<Option<bool>, Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(None);
    }
    print_notice(problem);
    let question = "Keep them in the volume, or set them aside and start empty? (keep/empty)";
    Ok(match prompt(question)?.trim() {
        "keep" | "k" => Some(false),
        "empty" | "e" => Some(true),
        _ => None,
    })
}
