//! Knows how Python names the files of installed modules.

use super::statements::{Name, is_name};

/// The directory of the standard library's extension modules.
const EXTENSIONS: &str = "lib-dynload";
pub(super) const BYTECODE_CACHE: &str = "__pycache__";
pub(super) const METADATA_SUFFIX: &str = ".dist-info";
pub(super) const ENTRY_POINTS: &str = "entry_points.txt";

/// The modules that the interpreter contains, although they have files too.
const FROZEN: &[&str] = &[
    "_collections_abc",
    "abc",
    "codecs",
    "genericpath",
    "importlib._bootstrap",
    "importlib._bootstrap_external",
    "io",
    "ntpath",
    "os",
    "posixpath",
    "site",
    "stat",
    "zipimport",
];

/// Where one interpreter finds installed modules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Installation {
    /// The directories that are searched, in order.
    pub(super) roots: Vec<String>,
    /// The part of file names that tells the version, such as `cpython-313`.
    tag: String,
}

/// The kind of a module's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Source,
    Bytecode,
    Extension,
}

/// Returns the `13` of `python3.13` or `python3.13t`.
fn minor_version(name: &str) -> Option<&str> {
    let minor = name.strip_prefix("python3.")?.trim_end_matches('t');
    minor.parse::<u8>().is_ok().then_some(minor)
}

pub(super) fn last_part(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(super) fn is_interpreter(program: &str) -> bool {
    last_part(program).starts_with("python")
}

pub(super) fn is_frozen(name: &str) -> bool {
    FROZEN.contains(&name)
}

/// Splits `path` into the directory in which it is installed, and the rest.
pub(super) fn split_root(path: &str) -> Option<(&str, &str)> {
    let is_root = |root: &str| {
        let (above, name) = root.rsplit_once('/').unwrap_or_default();
        matches!(name, "site-packages" | "dist-packages" | EXTENSIONS)
            || minor_version(name).is_some() && matches!(last_part(above), "lib" | "lib64")
    };
    let mut splits = path
        .rmatch_indices('/')
        .map(|(at, _)| (&path[..at], &path[at + 1..]));
    splits.find(|(root, _)| is_root(root))
}

impl Installation {
    /// Guesses the search path of the interpreter `program`, which uses a file in `root`.
    pub(super) fn of(program: &str, root: &str) -> Option<Self> {
        let (directory, name) = program.rsplit_once('/')?;
        let minor = minor_version(name).or_else(|| root.rsplit('/').find_map(minor_version))?;
        let library = root
            .strip_suffix(EXTENSIONS)
            .map_or(root, |above| above.trim_end_matches('/'));
        let with_extensions = |library: String| [format!("{library}/{EXTENSIONS}"), library];

        let roots = match (minor_version(last_part(library)), directory.strip_suffix("/bin")) {
            (Some(_), _) => with_extensions(library.into()).into(),
            // A virtual environment's own copy of the program has no version in its name.
            (None, Some(prefix)) if minor_version(name).is_some() => {
                let libraries = ["lib", "lib64"].map(|lib| with_extensions(format!("{prefix}/{lib}/{name}")));
                libraries.into_iter().flatten().chain([root.into()]).collect()
            }
            (None, _) => vec![root.into()],
        };
        let tag = format!("cpython-3{minor}");
        Some(Self { roots, tag })
    }

    /// Returns the module that a file of this name holds, and in which form.
    pub(super) fn classify<'a>(&self, file: &'a str) -> Option<(&'a str, Form)> {
        let (stem, suffix) = file.split_once('.')?;
        let form = match (suffix, suffix.strip_prefix(&self.tag)) {
            ("py", _) => Form::Source,
            (_, Some(".pyc")) => Form::Bytecode,
            ("so" | "abi3.so", _) => Form::Extension,
            (_, Some(platform)) if platform.starts_with(['-', 't']) && platform.ends_with(".so") => {
                Form::Extension
            }
            _ => return None,
        };
        is_name(stem).then_some((stem, form))
    }

    /// Like [`classify`](Self::classify), for a path below a root. Returns the absolute name.
    pub(super) fn module_at(&self, path: &str) -> Option<(Name, Form)> {
        let mut parts: Vec<&str> = path.split('/').collect();
        let (stem, form) = self.classify(parts.pop()?)?;
        if form == Form::Bytecode {
            parts.pop_if(|last| *last == BYTECODE_CACHE)?;
        }
        parts.extend(Some(stem).filter(|stem| *stem != "__init__"));
        let name = parts.join(".");
        (is_name(&name) && !parts.iter().any(|part| part.contains('.'))).then(|| (name.into(), form))
    }

    /// Returns the path of the bytecode for the source `stem` in `directory`.
    pub(super) fn bytecode(&self, directory: &str, stem: &str) -> String {
        format!("{directory}/{BYTECODE_CACHE}/{stem}.{}.pyc", self.tag)
    }
}

/// Returns whether Python accepts the bytecode with this `header` for a source with that mtime and size (PEP 552).
pub(super) fn is_current(header: &[u8; 16], seconds: i64, size: u64) -> bool {
    let word = |index: usize| u32::from_le_bytes(header.as_chunks().0[index]);
    let has_hash = word(1) & 1 != 0;
    has_hash || [word(2), word(3)] == [seconds as u32, size as u32]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module(program: &str, path: &str) -> Option<(Name, Form)> {
        let (root, rest) = split_root(path)?;
        Installation::of(program, root)?.module_at(rest)
    }

    #[test]
    fn paths_give_modules() {
        let site = "/p/.venv/lib/python3.13/site-packages";
        for (path, expected) in [
            ("a/b.py", Some(("a.b", Form::Source))),
            (
                "a/__pycache__/__init__.cpython-313.pyc",
                Some(("a", Form::Bytecode)),
            ),
            (
                "a/b.cpython-313t-x86_64-linux-gnu.so",
                Some(("a.b", Form::Extension)),
            ),
            ("b.abi3.so", Some(("b", Form::Extension))),
            ("a/__pycache__/b.cpython-312.pyc", None),
            ("a/__pycache__/b.cpython-313.pyc.1234", None),
            ("a/b.cpython-313.pyc", None),
            ("a.libs/libb.so", None),
            ("__init__.py", None),
        ] {
            let found = module("/p/.venv/bin/python", &format!("{site}/{path}"));
            assert_eq!(found, expected.map(|(name, form)| (name.into(), form)), "{path}");
        }
        assert_eq!(module("/usr/bin/python3.13", "/p/python3.13/a.py"), None);
    }

    #[test]
    fn the_standard_library_is_searched_first_and_imports_nothing_else() {
        let roots = |root| Installation::of("/usr/bin/python3.13", root).unwrap().roots;
        let library = ["/usr/lib/python3.13/lib-dynload", "/usr/lib/python3.13"];
        assert!(library.iter().all(|root| roots(root) == library));
        let all = roots("/usr/lib/python3/dist-packages");
        assert!(all[..2] == library && all[4] == "/usr/lib/python3/dist-packages");
    }
}
