//! Decides which of the node's devices a home may use. The node's owner lists them with the `devices=` option
//! in `authorized_homes`.

use std::path::Path;

use crate::catalog::Definition;

/// The devices that a node's owner lets one home use. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceGrant {
    patterns: Vec<String>,
}

impl DeviceGrant {
    /// Returns permission for a home to use every device that the node daemon's user can open, as with
    /// `devices=all`.
    pub fn all() -> Self {
        Self {
            patterns: vec!["all".to_owned()],
        }
    }

    /// Allows the home to use the devices that match `value`, the argument of one `devices=` option in
    /// `authorized_homes`.
    ///
    /// # Errors
    /// If `value` is malformed, returns a message that lists the valid forms.
    pub fn add(&mut self, value: &str) -> Result<(), String> {
        let stem = value.strip_suffix('*').unwrap_or(value);
        match value.to_ascii_lowercase().as_str() {
            "none" => {}
            keyword @ ("all" | "gpus") => self.patterns.push(keyword.to_owned()),
            _ if stem.contains('/') && !stem.contains(['*', ' ']) => self.patterns.push(value.to_owned()),
            _ => {
                return Err(format!(
                    "`devices` must be all, gpus, none, a name such as nvidia.com/gpu=0 or a path such as /dev/kvm, not `{value}`"
                ));
            }
        }
        Ok(())
    }

    /// Builds the start of an `afield trust limit` command that allows `home` another device. The caller
    /// appends the device's name and suggests the command to the user. The command repeats the devices
    /// already allowed, because it replaces the whole list.
    pub(crate) fn command(&self, home: &str) -> String {
        let start = format!("afield trust limit {home} devices=");
        self.patterns
            .iter()
            .fold(start, |text, pattern| format!("{text}{pattern},devices="))
    }

    /// Returns true if a `devices=` option matches the name of `device`. These options, in
    /// `authorized_homes`, list the devices that a home may use.
    ///
    /// An option's value is a full name (`nvidia.com/gpu=0`), a kind (`nvidia.com/gpu`), a prefix followed by
    /// `*`, or the word `gpus` or `all`.
    fn covers_name(&self, device: &Definition) -> bool {
        !device.name.starts_with('/')
            && self
                .patterns
                .iter()
                .any(|pattern| match pattern.strip_suffix('*') {
                    Some(prefix) => device.name.starts_with(prefix),
                    None if pattern == "gpus" => device.vendor().is_some(),
                    None => ["all", device.name.as_str(), device.kind()].contains(&pattern.as_str()),
                })
    }

    /// Returns true if a `devices=` option matches the device file `path` or one of its parent directories.
    /// These options, in `authorized_homes`, list the devices that a home may use.
    fn covers_path(&self, path: &Path) -> bool {
        self.patterns
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => path.to_string_lossy().starts_with(prefix),
                None if pattern.starts_with('/') => {
                    path.starts_with(std::fs::canonicalize(pattern).unwrap_or_else(|_| pattern.into()))
                }
                None => pattern == "all",
            })
    }

    /// Returns true if a home may use `device`, according to the node's `devices=` options for that home.
    /// `all` lists the node's devices.
    ///
    /// An unlisted device is allowed if it gives access to nothing beyond the listed devices. For example, a
    /// GPU listed by index may also be requested by UUID.
    pub(crate) fn allows(&self, device: &Definition, all: &[Definition]) -> bool {
        if self.covers_name(device) {
            return true;
        }
        let named: Vec<&Definition> = all.iter().filter(|other| self.covers_name(other)).collect();
        let has_file = |path: &Path| {
            self.covers_path(path)
                || named
                    .iter()
                    .flat_map(|other| &other.edits.device_files)
                    .any(|file| file.source == path)
        };
        let has_unit = |unit: &String| {
            self.covers_path(Path::new(unit)) || named.iter().any(|other| other.units.contains(unit))
        };
        let edits = &device.edits;
        edits.device_files.iter().all(|file| has_file(&file.source))
            && (device.name.starts_with('/') || device.units.iter().all(has_unit))
            && edits
                .mounts
                .iter()
                .all(|mount| named.iter().any(|other| other.edits.mounts.contains(mount)))
            && edits
                .groups
                .iter()
                .all(|group| named.iter().any(|other| other.edits.groups.contains(group)))
    }
}
