//! Turns `--contain` and its ports into a job's settings.

use afield_link::contain::Containment;
use afield_link::ports::Ports;
use afield_view::View;

use crate::cli::ContainArguments;
use crate::config::{Options, Settings, ports};
use crate::failure::Failure;

/// Checks the ports. A project's file may have supplied any of the options.
pub fn check(arguments: &ContainArguments) -> Result<(), Failure> {
    if !arguments.contain && *arguments != ContainArguments::default() {
        return Err(Failure::internal(
            "--publish and --home-port need --contain: other jobs use home's loopback anyway",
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

    Ok(Some(Containment {
        ports: arguments.ports(),
        private_tmp,
        has_secrets: !view.encrypt.is_empty(),
        description: super::nested::describe(node, settings, options)?,
        ..Containment::default()
    }))
}
