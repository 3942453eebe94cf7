//! Reads the build directories, and the paths that must stay out of a volume, from CMake's presets, as `cmake-presets(7)` describes them.
//!
//! Projects exclude the presets for other systems by conditions. One that depends on a regular expression excludes nothing.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::text_of;

const FILES: [&str; 2] = ["CMakeUserPresets.json", "CMakePresets.json"];

/// Limits on hostile or circular input. Whatever exceeds them is not followed.
const FILES_MAX: usize = 64;
const PRESETS_MAX: usize = 512;
const NESTING_MAX: usize = 8;
const MACROS_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 4096;

/// From this version of a file on, its `${fileDir}` is its own directory, even in another file's preset.
const OWN_DIRECTORY_VERSION: u64 = 12;

struct Preset {
    fields: Value,
    /// The directory of the file that defines it.
    file_directory: PathBuf,
    file_version: u64,
}

/// The paths in the presets that can be used on Linux.
#[derive(Default)]
pub(super) struct Paths {
    pub builds: Vec<PathBuf>,
    pub installations: Vec<PathBuf>,
    /// The files that configuring reads: those with presets, and toolchains.
    pub inputs: Vec<PathBuf>,
}

pub(super) fn paths(root: &Path) -> Paths {
    let (presets, inputs) = read(root);
    let mut paths = Paths {
        inputs,
        ..Paths::default()
    };

    for own in presets.iter().filter(|preset| preset.fields["hidden"] != true) {
        let preset = Resolved::new(root, own, &presets);
        if preset.is_enabled() {
            paths.builds.extend(preset.path("binaryDir", ""));
            paths
                .installations
                .extend(preset.path("installDir", "CMAKE_INSTALL_PREFIX"));
            paths
                .inputs
                .extend(preset.path("toolchainFile", "CMAKE_TOOLCHAIN_FILE"));
        }
    }
    paths
}

/// Also returns the files.
fn read(root: &Path) -> (Vec<Preset>, Vec<PathBuf>) {
    let mut presets = Vec::new();
    let mut files = FILES.map(|name| root.join(name)).to_vec();
    for next in 0..FILES_MAX {
        let Some(path) = files.get(next) else { break };
        let file: Value = serde_json::from_str(&text_of(path)).unwrap_or_default();
        let file_directory = path.parent().unwrap_or(root).to_owned();
        let preset = |fields| Preset {
            fields,
            file_directory: file_directory.clone(),
            file_version: file["version"].as_u64().unwrap_or(0),
        };

        let own = preset(Value::Null);
        let macros = Resolved::new(root, &own, &[]);
        for name in strings(&file["include"]).filter_map(|name| macros.expand(name, &own, NESTING_MAX)) {
            let included = file_directory.join(name);
            if !files.contains(&included) && files.len() < FILES_MAX {
                files.push(included);
            }
        }

        let defined = file["configurePresets"].as_array().into_iter().flatten();
        presets.extend(defined.take(PRESETS_MAX - presets.len()).cloned().map(preset));
    }
    (presets, files)
}

/// Returns a string, or those of an array.
fn strings(value: &Value) -> impl DoubleEndedIterator<Item = &str> {
    let items = value.as_array().into_iter().flatten();
    items.chain([value]).filter_map(Value::as_str)
}

/// A preset with those from which it inherits.
struct Resolved<'a> {
    root: &'a Path,
    own: &'a Preset,
    /// In the order of their precedence, beginning with `own`.
    lineage: Vec<&'a Preset>,
    macros_left: Cell<usize>,
}

impl<'a> Resolved<'a> {
    fn new(root: &'a Path, own: &'a Preset, all: &'a [Preset]) -> Self {
        let (mut lineage, mut pending) = (Vec::<&Preset>::new(), vec![own]);
        while let Some(preset) = pending.pop() {
            if !lineage.iter().any(|known| std::ptr::eq(*known, preset)) {
                lineage.push(preset);
                let parents = strings(&preset.fields["inherits"]).rev();
                pending.extend(parents.filter_map(|name| all.iter().find(|it| it.fields["name"] == name)));
            }
        }
        Self {
            root,
            own,
            lineage,
            macros_left: MACROS_MAX.into(),
        }
    }

    /// Returns the first value that `select` finds, and the preset that has it.
    fn inherited(&self, select: impl Fn(&'a Value) -> Option<&'a Value>) -> Option<(&'a Value, &'a Preset)> {
        let mut lineage = self.lineage.iter();
        lineage.find_map(|preset| Some((select(&preset.fields)?, *preset)))
    }

    /// Returns the path in a field, or else in the cache variable with the same meaning.
    fn path(&self, key: &str, variable: &str) -> Option<PathBuf> {
        let (value, source) = self
            .inherited(|fields| fields.get(key))
            .or_else(|| self.inherited(|fields| fields["cacheVariables"].get(variable)))?;
        let text = value.get("value").unwrap_or(value).as_str()?;
        Some(self.root.join(self.expand(text, source, NESTING_MAX)?))
    }

    fn is_enabled(&self) -> bool {
        // A null condition enables only its own preset.
        let condition = self.inherited(|fields| {
            let is_own = std::ptr::eq(fields, &self.own.fields);
            fields.get("condition").filter(|it| is_own || !it.is_null())
        });
        condition.and_then(|(condition, source)| self.evaluate(condition, source)) != Some(false)
    }

    /// Returns `None` if the result is unknown. The JSON parser limits the depth.
    fn evaluate(&self, condition: &Value, source: &Preset) -> Option<bool> {
        let text = |value: &Value| self.expand(value.as_str()?, source, NESTING_MAX);
        match condition["type"].as_str() {
            Some(kind @ ("equals" | "notEquals")) => {
                Some((text(&condition["lhs"])? == text(&condition["rhs"])?) == (kind == "equals"))
            }
            Some(kind @ ("inList" | "notInList")) => {
                let list = Option::<Vec<_>>::from_iter(condition["list"].as_array()?.iter().map(text))?;
                Some(list.contains(&text(&condition["string"])?) == (kind == "inList"))
            }
            Some(kind @ ("anyOf" | "allOf")) => {
                let (decisive, parts) = (kind == "anyOf", condition["conditions"].as_array()?.iter());
                let results = Vec::from_iter(parts.map(|it| self.evaluate(it, source)));
                match results.contains(&Some(decisive)) {
                    true => Some(decisive),
                    false => (!results.contains(&None)).then_some(!decisive),
                }
            }
            Some("not") => self.evaluate(&condition["condition"], source).map(|it| !it),
            Some("const") => condition["value"].as_bool(),
            _ => condition.as_bool(),
        }
    }

    /// Returns `None` if `text`, which is written in `source`, has an unknown macro.
    fn expand(&self, text: &str, source: &Preset, nesting: usize) -> Option<String> {
        let (mut expanded, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once('$') {
            self.macros_left.set(self.macros_left.get().checked_sub(1)?);
            expanded += before;

            let call = after.split_once('{');
            if let Some((namespace @ ("" | "env" | "penv" | "vendor"), call)) = call {
                let (name, after) = call.split_once('}')?;
                expanded += &self.value_of(namespace, name, source, nesting)?;
                rest = after;
            } else {
                expanded.push('$');
                rest = after;
            }
            if text.len().max(expanded.len()) > TEXT_BYTES_MAX {
                return None;
            }
        }
        Some(expanded + rest)
    }

    fn value_of(&self, namespace: &str, name: &str, source: &Preset, nesting: usize) -> Option<String> {
        let value = match (namespace, name) {
            ("", "sourceDir") => self.root.to_str(),
            ("", "sourceParentDir") => self.root.parent()?.to_str(),
            ("", "sourceDirName") => self.root.file_name()?.to_str(),
            ("", "fileDir") if source.file_version >= OWN_DIRECTORY_VERSION => source.file_directory.to_str(),
            ("", "fileDir") => self.own.file_directory.to_str(),
            ("", "presetName" | "configurePresetName") => self.own.fields["name"].as_str(),
            ("", "generator") => self
                .inherited(|fields| fields.get("generator"))
                .map_or(Some(""), |(value, _)| value.as_str()),
            ("", "hostSystemName") => Some("Linux"),
            ("", "dollar") => Some("$"),
            ("", "pathListSep") => Some(":"),
            ("env", _)
                if let Some((Value::String(value), source)) =
                    self.inherited(|it| it["environment"].get(name)) =>
            {
                return self.expand(value, source, nesting.checked_sub(1)?);
            }
            ("env" | "penv", _) => return std::env::var_os(name).unwrap_or_default().into_string().ok(),
            _ => None,
        };
        value.map(str::to_owned)
    }
}
