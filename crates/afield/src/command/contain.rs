//! Turns `--contain` and its ports into a job's settings.

use std::collections::BTreeSet;

use afield_link::contain::Containment;
use afield_view::View;

use crate::cli::ContainArguments;
use crate::config::{Options, Settings};
use crate::failure::Failure;

/// Checks the ports. A project's file may have supplied any of the options.
pub fn check(arguments: &ContainArguments) -> Result<(), Failure> {
    if !arguments.contain && *arguments != ContainArguments::default() {
        return Err(Failure::internal(
            "--publish and --home-port need --contain: other jobs use home's loopback anyway",
        ));
    }
    match arguments
        .publish
        .iter()
        .find(|port| arguments.home_port.contains(port))
    {
        Some(port) => Err(Failure::internal(format!(
            "port {port} would lead in a circle: remove it from --publish or from --home-port"
        ))),
        None => Ok(()),
    }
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

    let distinct = |ports: &[u16]| BTreeSet::from_iter(ports).into_iter().copied().collect();
    Ok(Some(Containment {
        published_ports: distinct(&arguments.publish),
        home_ports: distinct(&arguments.home_port),
        private_tmp,
        has_secrets: !view.encrypt.is_empty(),
        description: super::nested::describe(node, settings, options)?,
        ..Containment::default()
    }))
}
