//! Parses specs of the Container Device Interface (CDI), in JSON or YAML.
//!
//! | field | treatment |
//! |---|---|
//! | `deviceNodes` | mounted; `permissions` must include `rw`. An NVIDIA GPU's files in `/dev/dri`, and the `cardN` of any GPU with a render node, are left out if they are missing or inaccessible |
//! | `mounts` | bind mounts only; sockets are left out |
//! | `env` | overrides the job's variables |
//! | `additionalGids` | apply to the node's files if the daemon runs as root; otherwise the groups of its user do. `id` shows home's groups |
//! | `hooks` | never executed, because they would write into home's root directory. NVIDIA's `create-symlinks` and `update-ldcache` are interpreted; unknown hooks are reported |
//! | `netDevices` | makes the device unusable |
//! | `intelRdt`, `annotations` | ignored |

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::catalog::Definition;
use crate::edits::{Bind, Edits, check_path};
use crate::{describe, entries, hooks, name_of};

/// Maximum size of a Container Device Interface (CDI) file. One that describes eight GPUs has about 30 KiB.
const SPEC_BYTES_MAX: u64 = 4 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a CDI spec")]
struct Spec {
    cdi_version: String,
    kind: String,
    devices: Vec<Device>,
    container_edits: Option<ContainerEdits>,
    #[serde(rename = "annotations")]
    _annotations: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a device")]
struct Device {
    name: String,
    container_edits: ContainerEdits,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "container edits")]
struct ContainerEdits {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<DeviceNode>>,
    mounts: Option<Vec<Mount>>,
    hooks: Option<Vec<Hook>>,
    #[serde(alias = "additionalGIDs")]
    additional_gids: Option<Vec<u32>>,
    net_devices: Option<IgnoredAny>,
    #[serde(rename = "intelRdt")]
    _intel_rdt: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a device node with a `path`")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    #[serde(default)]
    permissions: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a mount")]
struct Mount {
    host_path: PathBuf,
    container_path: PathBuf,
    #[serde(rename = "type")]
    kind: Option<String>,
    options: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(expecting = "a hook")]
struct Hook {
    path: PathBuf,
    args: Option<Vec<String>>,
}

/// Returns the directories to search for Container Device Interface (CDI) files. Later ones take precedence.
pub(crate) fn directories() -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(list) = variable("AFIELD_CDI_DIRS") {
        return std::env::split_paths(&list).collect();
    }
    let own = afield_linux::xdg::Base::Config.find();
    ["/etc/cdi".into(), "/var/run/cdi".into()]
        .into_iter()
        .chain(own.map(|own| own.join("cdi")))
        .collect()
}

/// Returns the devices defined by the Container Device Interface (CDI) files in `directories`. An invalid
/// file adds a warning and does not affect the others.
pub(crate) fn load(directories: &[PathBuf], warnings: &mut Vec<String>) -> Vec<Definition> {
    let mut all: Vec<Definition> = Vec::new();
    for path in directories.iter().flat_map(entries) {
        if ![".json", ".yaml", ".yml"]
            .iter()
            .any(|suffix| name_of(&path).ends_with(suffix))
        {
            continue;
        }
        let definitions = read(&path)
            .and_then(|text| parse(&path, &text, warnings))
            .unwrap_or_else(|why| {
                warnings.push(format!(
                    "the CDI spec {} is ignored until it is corrected: {why}",
                    path.display()
                ));
                Vec::new()
            });
        for mut definition in definitions {
            let Some(earlier) = all.iter_mut().find(|earlier| earlier.name == definition.name) else {
                all.push(definition);
                continue;
            };
            if let Some(other) = earlier
                .spec
                .as_ref()
                .filter(|other| other.parent() == path.parent())
            {
                let (other, path) = (other.display(), path.display());
                definition.edits.obstacle = Some(format!(
                    "both {other} and {path} define it; remove one definition"
                ));
            }
            *earlier = definition;
        }
    }
    all
}

fn read(path: &Path) -> Result<String, String> {
    let found = std::fs::metadata(path).map_err(|error| describe(&error))?;
    if !found.is_file() || found.len() > SPEC_BYTES_MAX {
        return Err(format!(
            "it is not a regular file of at most {} MiB",
            SPEC_BYTES_MAX >> 20
        ));
    }
    std::fs::read_to_string(path).map_err(|error| describe(&error))
}

/// Parses `text`, the contents of the Container Device Interface (CDI) file at `path`, and returns the
/// devices that it defines.
pub(crate) fn parse(path: &Path, text: &str, warnings: &mut Vec<String>) -> Result<Vec<Definition>, String> {
    let text = text.trim_start_matches('\u{feff}');
    let spec: Spec = match name_of(path).ends_with(".json") {
        true => serde_json::from_str(text).map_err(|error| error.to_string())?,
        false => serde_norway::from_str(text).map_err(|error| error.to_string())?,
    };
    if !matches!(
        spec.cdi_version.trim_start_matches('v').split_once('.'),
        Some(("0" | "1", _))
    ) {
        return Err(format!(
            "`cdiVersion` must be 0.x or 1.x, not `{}`",
            spec.cdi_version
        ));
    }
    if !spec
        .kind
        .split_once('/')
        .is_some_and(|(vendor, class)| is_name(vendor) && is_name(class))
    {
        return Err(format!("`kind` must be VENDOR/CLASS, not `{}`", spec.kind));
    }
    if spec.devices.is_empty() {
        return Err("`devices` is empty".to_owned());
    }
    let mut skipped_hooks = Vec::new();
    let common = spec
        .container_edits
        .unwrap_or_default()
        .convert(&mut skipped_hooks)?;
    let mut definitions = Vec::new();
    for Device {
        name,
        container_edits,
    } in spec.devices
    {
        if !is_name(&name) {
            return Err(format!("`{name}` is not a valid device name"));
        }
        let own = container_edits
            .convert(&mut skipped_hooks)
            .map_err(|why| format!("device `{name}`: {why}"))?;
        definitions.push(Definition {
            spec: Some(path.to_owned()),
            ..Definition::new(
                format!("{}={name}", spec.kind),
                path.display().to_string(),
                &common,
                &own,
            )
        });
    }
    skipped_hooks.sort();
    skipped_hooks.dedup();
    warnings.extend(skipped_hooks.iter().map(|hook| {
        format!(
            "the hook `{hook}` in {} is skipped, because it could change home's files",
            path.display()
        )
    }));
    Ok(definitions)
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_.:".contains(character))
}

impl ContainerEdits {
    fn convert(self, skipped_hooks: &mut Vec<String>) -> Result<Edits, String> {
        let mut edits = Edits {
            environment: self.env.unwrap_or_default(),
            // The CDI specification says to ignore group 0.
            groups: self
                .additional_gids
                .into_iter()
                .flatten()
                .filter(|id| ![0, u32::MAX].contains(id))
                .collect(),
            obstacle: self
                .net_devices
                .map(|_| "it has `netDevices`, but jobs use home's network".to_owned()),
            ..Edits::default()
        };
        if let Some(text) = edits
            .environment
            .iter()
            .find(|text| matches!(text.find('='), None | Some(0)) || text.contains('\0'))
        {
            return Err(format!("`env` needs NAME=VALUE, not `{text}`"));
        }
        for node in self.device_nodes.into_iter().flatten() {
            let permissions = &node.permissions;
            if !permissions.is_empty() && !"rw".chars().all(|right| permissions.contains(right)) {
                edits.obstacle = Some(format!(
                    "the permissions `{permissions}` of {} cannot be enforced; use `rw` in its spec",
                    node.path.display()
                ));
            }
            edits.device_files.push(Bind::new(node.source(), node.path));
        }
        for mount in self.mounts.into_iter().flatten() {
            // Jobs connect to sockets at home. NVIDIA's libraries work without those of their daemons.
            let is_socket = std::fs::metadata(&mount.host_path)
                .map_or(name_of(&mount.host_path) == "socket", |found| {
                    found.file_type().is_socket()
                });
            match mount.kind.as_deref() {
                _ if is_socket => {}
                None | Some("" | "none" | "bind" | "rbind") => edits.mounts.push(Bind {
                    is_writable: !mount
                        .options
                        .iter()
                        .flatten()
                        .any(|option| option == "ro" || option == "rro"),
                    ..Bind::new(mount.host_path, mount.container_path)
                }),
                Some(kind) => {
                    edits.obstacle = Some(format!(
                        "its spec mounts a `{kind}`; only bind mounts are supported"
                    ))
                }
            }
        }
        for Hook { path, args } in self.hooks.into_iter().flatten() {
            let arguments = args.unwrap_or_default();
            if !hooks::interpret(&arguments, &mut edits)? {
                let words = arguments.iter().skip(1).take(2);
                skipped_hooks
                    .push(words.fold(path.display().to_string(), |text, word| format!("{text} {word}")));
            }
        }
        let binds = edits.device_files.iter().chain(&edits.mounts);
        binds
            .flat_map(|bind| [&bind.source, &bind.target])
            .chain(edits.links.iter().map(|(path, _)| path))
            .try_for_each(|path| check_path(path))?;
        edits.drop_inaccessible_drm_files();
        Ok(edits)
    }
}

impl DeviceNode {
    /// Returns the node's path for a device file listed in a Container Device Interface (CDI) file. The
    /// listed path is preferred to the major and minor numbers, which can change at each boot.
    fn source(&self) -> PathBuf {
        let by_number = || {
            let class = if self.kind.as_deref() == Some("b") {
                "block"
            } else {
                "char"
            };
            let file = format!(
                "/sys/dev/{class}/{}:{}/uevent",
                self.major?,
                self.minor.unwrap_or(0)
            );
            let text = std::fs::read_to_string(file).ok()?;
            Some(Path::new("/dev").join(text.lines().find_map(|line| line.strip_prefix("DEVNAME="))?))
        };
        match &self.host_path {
            Some(path) if !path.as_os_str().is_empty() => path.clone(),
            _ if self.path.exists() || name_of(&self.path).starts_with("nvidia-uvm") => self.path.clone(),
            _ => by_number().unwrap_or_else(|| self.path.clone()),
        }
    }
}
