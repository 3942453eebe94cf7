//! Builds a job's isolation settings (`--read-only`, `--hide`, `--scratch` and so on) from the options of
//! `afield run` and the configuration.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use afield_confine::grant::{Origin, temporary_directory};
use afield_confine::jail::Jail;
use afield_confine::paths::{protection, resolve, visibility};
use afield_link::devices::Gpus;
use afield_link::secure::Identity;
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_view::{Access, PrivateTmp, View};

use super::facts::Facts;
use super::storage;
use crate::cli::ViewOptions;
use crate::config::views::ConfiguredPath;
use crate::config::{PathBase, Settings};
use crate::failure::{Failure, about, error_text};
use crate::sys;

/// Returns a new job's isolation settings, as far as they need no side effect. Fails if they cannot be enforced.
pub fn describe(options: &ViewOptions, settings: &Settings, facts: &Facts) -> Result<View, Failure> {
    let (layers, base) = (&settings.layers, &facts.base);
    let [read_only, hide, allow] = paths(options, settings, base)?;
    let audit = options
        .audit
        .as_ref()
        .or(layers.audit.as_ref().map(|path| &path.0));
    let mut view = View {
        devices: options.devices.request(),
        no_network: options.no_network || layers.no_network,
        audit: audit.map(|path| resolve(&base.absolute(path)).path),
        ..View::default()
    };
    if view.devices.gpus == Some(Gpus::All) {
        view.devices.selection.clone_from(&facts.gpu_selection);
    }
    view.resources.network = options.resources.node_network;
    if view.resources.network && view.no_network {
        bail!(
            "--node-network cannot be used while --no-network or `layers.no_network` denies the network: remove one of them"
        );
    }
    if settings.spread.value && !view.devices.is_empty() {
        bail!("a job with devices runs on one node: remove --spread, or `spread` from the configuration");
    }

    if !read_only.is_empty() {
        view.rules.push(protection(&read_only, &[]));
    }
    if !hide.is_empty() || !allow.is_empty() {
        let directory = base.directory();
        let rules = visibility(&hide, &allow, directory);
        if rules.access(directory) == Access::Hidden {
            bail!(
                "the working directory {} is hidden: start the job elsewhere, or add `--allow .`",
                directory.display()
            );
        }
        if rules.access(Path::new("/dev/null")) == Access::Hidden {
            bail!("a job needs /dev/null: hide single devices, or add `--allow /dev/null`");
        }
        view.rules.push(rules);
    }

    storage::describe(&mut view, &options.storage, settings, facts)?;
    if settings.spread.value && (layers.private_tmp || !view.is_plain() || options.has_layers()) {
        bail!(
            "layers cannot be enforced with --spread, because the command and some of its programs run directly at \
             home: use `--on NODE` instead, or remove the layers from the options and from [layers] in the configuration"
        );
    }
    Ok(view)
}

/// Completes a [described](describe) view: creates its files, obtains its keys, and gives it a private `/tmp`.
pub fn prepare(
    mut view: View,
    options: &ViewOptions,
    settings: &Settings,
    base: &PathBase,
) -> Result<View, Failure> {
    if let Some(audit) = &view.audit {
        std::fs::File::create(audit).map_err(about(format!("--audit {}", audit.display())))?;
    }
    storage::prepare(&mut view, &options.storage, settings, base)?;
    if view.confines() {
        view.rules.push(settings.protected());
        view.rules
            .extend(view.audit.clone().map(|audit| protection(&[audit], &[])));
    }

    let has_private_tmp = options.private_tmp || settings.layers.private_tmp;
    if view.audit.is_some() || has_private_tmp || !view.devices.is_empty() {
        view.exclusive = Some(afield_supervisor::random().map_err(Failure::internal)?);
    }
    if let Some(id) = view.exclusive.filter(|_| has_private_tmp) {
        let [read_only, _, allow] = paths(options, settings, base)?;
        let own = [
            base.working.clone(),
            base.home.clone(),
            Some(settings.runtime_dir.value.clone()),
        ];
        let needed = own
            .iter()
            .flatten()
            .chain(&allow)
            .chain(&read_only)
            .chain(view.scratch.iter().flat_map(|scratch| &scratch.roots))
            .chain(view.encrypt.iter().map(|encrypted| &encrypted.directory))
            .map(|path| resolve(&base.absolute(path)).path);
        view.private_tmp = Some(PrivateTmp::new(resolve(Path::new("/tmp")).path, id, needed));
    }
    Ok(view)
}

/// Returns a view with only the job's rules for paths.
pub fn rules_only(options: &ViewOptions, settings: &Settings, base: &PathBase) -> Result<View, Failure> {
    let [read_only, hide, allow] = paths(options, settings, base)?;
    Ok(View {
        rules: vec![
            protection(&read_only, &[]),
            visibility(&hide, &allow, base.directory()),
            settings.protected(),
        ],
        ..View::default()
    })
}

/// Returns the paths that are read-only, hidden and allowed.
fn paths(options: &ViewOptions, settings: &Settings, base: &PathBase) -> Result<[Vec<PathBuf>; 3], Failure> {
    Ok([
        merge(
            "--read-only",
            &options.read_only,
            &settings.layers.read_only,
            base,
        )?,
        merge("--hide", &options.hide, &settings.layers.hide, base)?,
        merge("--allow", &options.allow, &settings.layers.allow, base)?,
    ])
}

/// Merges the paths `given` to an option such as `--hide` with those from the configuration. Fails if a path
/// in `given` does not exist, since a typo would leave the intended file unprotected.
fn merge(
    option: &str,
    given: &[PathBuf],
    configured: &[ConfiguredPath],
    base: &PathBase,
) -> Result<Vec<PathBuf>, Failure> {
    let existing = |path: &PathBuf| {
        // A shell does not expand `--hide=~/x`.
        let path = base.expand(path);
        let absolute = base.try_absolute(&path).and_then(|absolute| {
            match absolute.symlink_metadata() {
                // Only the relative path leads into a working directory whose ancestor is not searchable.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => path.symlink_metadata(),
                found => found,
            }
            .map(|_| absolute)
        });
        absolute.map_err(about(format!("{option} {}", path.display())))
    };
    given
        .iter()
        .map(existing)
        .chain(configured.iter().map(|path| Ok(path.0.clone())))
        .collect()
}

/// Sets the job's `TMPDIR` to a directory at home that untrusted nodes may access. Does nothing unless one of
/// the job's `nodes` is configured as untrusted (`restrict = true`).
pub fn share_temporary<'a>(
    settings: &Settings,
    mut nodes: impl Iterator<Item = &'a Place>,
) -> Result<(), Failure> {
    if nodes.any(|place| settings.grant(place).is_some()) {
        let directory = temporary_directory(settings.runtime().path()).map_err(|error| {
            failure!(
                "temporary directory for restricted nodes: {}; set TMPDIR",
                error_text(&error)
            )
        })?;
        sys::process::set_variable("TMPDIR", directory);
    }
    Ok(())
}

/// Creates a sandbox for the processes that a `--spread` job runs at home. Returns `None` if all `nodes` have
/// full access to home.
///
/// A node with restricted access can still change files that these processes execute. Without the sandbox,
/// the node could use that to escape its restrictions.
pub fn jail(settings: &Settings, nodes: &[NamedNode], command: &[OsString]) -> Result<Option<Jail>, Failure> {
    let grants: Vec<_> = nodes
        .iter()
        .filter_map(|node| settings.grant(&node.place))
        .collect();
    if grants.is_empty() {
        return Ok(None);
    }
    // Mounts can only hide or grant files that exist.
    let runtime = settings.runtime();
    runtime.prepare().map_err(Failure::internal)?;
    Identity::load_or_make(&settings.key())?;
    for directory in [&settings.state, &settings.contents_directory.value] {
        // If this fails, the job cannot create the directory either.
        let _ = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory);
    }
    let variables = std::env::vars_os();
    let origin = Origin {
        environment: variables
            .map(|(name, value)| [name, value].join(std::ffi::OsStr::new("=")).into_encoded_bytes())
            .collect(),
        program: command.first().map(Into::into),
        ..Origin::of_process(Pid::current())
    };
    let mut view = View::default();
    for grant in &grants {
        grant.restrict(&mut view, Some(&origin));
    }
    let jail = Jail::create(view, runtime.path()).map_err(about(runtime.path().display()))?;
    jail.predict_denials(&origin)
        .into_iter()
        .for_each(afield_proto::print_notice);
    Ok(Some(jail))
}
