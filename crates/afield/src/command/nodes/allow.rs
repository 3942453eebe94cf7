//! `afield node allow`.

use std::path::{Component, Path};

use afield_confine::paths::resolve;
use afield_view::Access;

use crate::cli::nodes::NodeAllow;
use crate::config::views::ConfiguredPath;
use crate::config::{Settings, absolute, edit};
use crate::failure::Failure;
use crate::output::output;

pub fn allow(name: &str, choice: &NodeAllow, settings: &Settings) -> Result<(), Failure> {
    let Some(rights) = settings.restricted.get(name) else {
        bail!(
            "no node named `{name}` has `restrict = true` (see `afield config show`); other nodes may use all your files"
        );
    };
    let mut ceiling = settings.protected();
    for path in &rights.hide {
        ceiling.hide(&resolve(&path.0).path);
    }

    let (mut additions, mut report) = (Vec::new(), String::new());
    for (key, access, given, granted) in [
        ("read", Access::Read, &choice.read, &rights.read),
        ("write", Access::Write, &choice.write, &rights.write),
    ] {
        for path in given {
            let path = configured_form(path)?;
            if ceiling.access(&resolve(path.as_ref()).path) < access {
                bail!(
                    "cannot let node {name} {key} {path}: it is one of afield's own files, or listed under `hide` in [node.{name}]"
                );
            }

            let remark = match Path::new(&path).exists() {
                true => "",
                false => ", which does not exist yet; a job with --spread can use it only once it does",
            };
            report += &format!("new jobs on node {name} may {key} {path}{remark}\n");
            if granted.iter().all(|old| old.0 != Path::new(&path)) {
                additions.push((key, path));
            }
        }
    }

    edit::extend_lists(&settings.file.0, name, &additions)?;
    output(&report)
}

/// Returns the absolute path that stands for `given` in the configuration.
fn configured_form(given: &Path) -> Result<String, Failure> {
    // A shell does not expand `--read=~/x`.
    let mut path = ConfiguredPath::try_from(given.to_owned()).map_or_else(|_| absolute(given), |path| path.0);
    if path.components().any(|part| part == Component::ParentDir) {
        path = resolve(&path).path;
    }

    path.into_os_string().into_string().map_err(|path| {
        failure!("{path:?} is not UTF-8, which the configuration needs: name a directory above it")
    })
}
