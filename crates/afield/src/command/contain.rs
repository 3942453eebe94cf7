//! Turns `--contain` and its ports into a job's settings.

use afield_link::contain::{Containment, Project};
use afield_link::ports::Ports;
use afield_view::View;

use crate::cli::ContainArguments;
use crate::config::{Options, Settings, ports};
use crate::failure::Failure;

/// Makes each contained job join the container of this directory, so that the tests of contained jobs can run in a shared one.
const TEST_PROJECT_VARIABLE: &str = "AFIELD_TEST_PROJECT";

/// Checks the ports. A project's file may have supplied any of the options.
pub fn check(arguments: &ContainArguments) -> Result<(), Failure> {
    if !arguments.contain && *arguments != ContainArguments::default() {
        return Err(Failure::internal(
            "--publish and --home-port need --contain: without it, a job already shares localhost with this machine",
        ));
    }

    let Ports {
        published, at_home, ..
    } = arguments.ports();
    ports::check(&published, &at_home).map_err(|conflict| {
        Failure::internal(format!(
            "{conflict}: name it only once in --publish and --home-port"
        ))
    })
}

/// Returns the settings of a job if it is contained. Its private `/tmp` is then the node's, and no layer of its `view`.
pub fn settings(
    node: &str,
    view: &mut View,
    settings: &Settings,
    options: &Options,
) -> Result<Option<Containment>, Failure> {
    let arguments = &options.contain;
    if !arguments.contain {
        return Ok(None);
    }

    let private_tmp = view.private_tmp.take().map(|mut private| {
        let directories = view.resources.directories.iter();
        let above =
            directories.filter_map(|it| it.target().strip_prefix(&private.directory).ok()?.iter().next());
        private.shared.extend(above.map(ToOwned::to_owned));
        private.shared.into_iter().collect()
    });
    view.exclusive
        .take_if(|_| view.audit.is_none() && view.devices.is_empty());

    // A daemon would resolve the paths of a job with its own `/tmp` in another one.
    let directory = arguments.project.clone().map(Into::into);
    let directory = directory.or_else(|| std::env::var_os(TEST_PROJECT_VARIABLE));
    let project = directory
        .filter(|_| private_tmp.is_none())
        .map(|directory| Project { directory, digest: 0 });

    Ok(Some(Containment {
        project,
        ports: arguments.ports(),
        private_tmp,
        has_secrets: !view.encrypt.is_empty(),
        description: super::nested::describe(node, settings, options)?,
        ..Containment::default()
    }))
}
