//! `afield node remove`.

use afield_dial::trust::{self, TrustedNodes};

use super::save::unknown;
use crate::command::detached;
use crate::command::storage::cache;
use crate::config::{Settings, Source, edit};
use crate::contact::disconnect;
use crate::failure::Failure;
use crate::output::output;

pub fn remove(name: &str, purges: bool, settings: &Settings) -> Result<(), Failure> {
    let (trusted, file) = (&settings.trusted_nodes(), &settings.file.0);
    let is_trusted = TrustedNodes::load(trusted)?.named(name).is_some();
    if !is_trusted && !settings.nodes.contains_key(name) {
        return Err(unknown(name));
    }
    let was_default = settings.on.value == name && matches!(settings.on.source, Source::File(_));
    // A configured node without a trusted key has no session.
    let places = settings.places(&[name.to_owned()]).unwrap_or_default();
    detached::storage::check_removal(settings, &places)?;
    if purges {
        cache::purge(settings, &places)
            .map_err(|why| failure!("{why}; the node stays saved, unless you omit --purge"))?;
    }
    // A machine that is gone for good must still be removable.
    let cleared = match purges {
        true => Ok(()),
        false => cache::clear_for_removal(settings, &places),
    };

    detached::storage::disconnect(settings, &places, true)?;

    // The key goes first, because the table may hold a restriction.
    if is_trusted && trust::remove(trusted, name)? {
        output(&format!("removed node {name} from {}\n", trusted.display()))?;
    }
    if file.is_file() && edit::remove_node(file, name, true)? {
        output(&format!("removed node {name} from {}\n", file.display()))?;
    }
    if was_default {
        output("jobs without `--on` now run on the embedded node\n")?;
    }
    if disconnect(settings, &places)? {
        output("its running jobs continue (see `afield ps`), and can put files into its cache again\n")?;
    }
    cleared.map_err(|why| {
        failure!(
            "node {name} is removed, but its cache may still have your files: {why}; to delete them, add the node again \
             and run `afield node clear {name}`"
        )
    })
}
