//! Reads the build directories, and the paths that must stay out of a volume, from CMake's presets, as `cmake-presets(7)` describes them.
//!
//! Of the conditions, only comparisons are evaluated, which is how projects exclude the presets for other systems.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::text_of;

const FILES: [&str; 2] = ["CMakeUserPresets.json", "CMakePresets.json"];

/// Limits on hostile or circular input. Whatever exceeds them is not followed.
const FILES_MAX: usize = 64;
const PRESETS_MAX: usize = 512;
const NESTING_MAX: usize = 4;
const TEXT_BYTES_MAX: usize = 4096;

struct Preset {
    fields: Value,
    /// The directory of the file that defines it.
    file_directory: PathBuf,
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
        if !preset.field("condition").is_some_and(|it| preset.is_false(it)) {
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

        let own = Preset {
            fields: Value::Null,
            file_directory: file_directory.clone(),
        };
        let macros = Resolved::new(root, &own, &[]);
        for name in strings(&file["include"]).filter_map(|name| macros.expand(name, NESTING_MAX)) {
            let included = file_directory.join(name);
            if !files.contains(&included) && files.len() < FILES_MAX {
                files.push(included);
            }
        }

        let defined = file["configurePresets"].as_array().into_iter().flatten();
        presets.extend(defined.take(PRESETS_MAX - presets.len()).map(|fields| Preset {
            fields: fields.clone(),
            file_directory: file_directory.clone(),
        }));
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
        Self { root, own, lineage }
    }

    fn field(&self, key: &str) -> Option<&'a Value> {
        self.lineage.iter().find_map(|preset| preset.fields.get(key))
    }

    /// Returns the path in a field, or else in the cache variable with the same meaning.
    fn path(&self, key: &str, variable: &str) -> Option<PathBuf> {
        let mut caches = self.lineage.iter().map(|preset| &preset.fields["cacheVariables"]);
        let value = self
            .field(key)
            .or_else(|| caches.find_map(|cache| cache.get(variable)))?;
        let text = value.get("value").unwrap_or(value).as_str()?;
        Some(self.root.join(self.expand(text, NESTING_MAX)?))
    }

    fn is_false(&self, condition: &Value) -> bool {
        let side = |key: &str| self.expand(condition[key].as_str()?, NESTING_MAX);
        let are_equal = side("lhs").zip(side("rhs")).map(|(left, right)| left == right);
        match condition["type"].as_str() {
            Some("equals") => are_equal == Some(false),
            Some("notEquals") => are_equal == Some(true),
            Some("const") => condition["value"] == false,
            _ => *condition == false,
        }
    }

    /// Returns `None` if `text` has an unknown macro.
    fn expand(&self, text: &str, nesting: usize) -> Option<String> {
        let (mut expanded, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once('$') {
            let (call, after) = after.split_once('}')?;
            let (namespace, name) = call.split_once('{')?;
            expanded += before;
            expanded += &self.value_of(namespace, name, nesting)?;
            if text.len().max(expanded.len()) > TEXT_BYTES_MAX {
                return None;
            }
            rest = after;
        }
        Some(expanded + rest)
    }

    fn value_of(&self, namespace: &str, name: &str, nesting: usize) -> Option<String> {
        let mut environments = self.lineage.iter().map(|preset| &preset.fields["environment"]);
        let value = match (namespace, name) {
            ("", "sourceDir") => self.root.to_str(),
            ("", "sourceParentDir") => self.root.parent()?.to_str(),
            ("", "sourceDirName") => self.root.file_name()?.to_str(),
            ("", "fileDir") => self.own.file_directory.to_str(),
            ("", "presetName") => self.own.fields["name"].as_str(),
            ("", "generator") => self.field("generator")?.as_str(),
            ("", "hostSystemName") => Some("Linux"),
            ("", "dollar") => Some("$"),
            ("env", _) if let Some(value) = environments.find_map(|it| it.get(name)) => {
                // An empty value would let a few nested macros take very long.
                let value = self.expand(value.as_str()?, nesting.checked_sub(1)?);
                return value.filter(|value| !value.is_empty());
            }
            ("env" | "penv", _) => return std::env::var(name).ok().filter(|value| !value.is_empty()),
            _ => None,
        };
        value.filter(|value| !value.is_empty()).map(str::to_owned)
    }
}
