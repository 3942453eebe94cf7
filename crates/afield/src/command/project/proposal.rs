//! Proposes an `afield.toml` from the names of a project's files. None of its code or tools is run.
//!
//! A volume starts empty and hides home's files, so only directories that a tool fills by itself are proposed. Neither
//! `.venv` nor `node_modules` is such a directory, and `npm ci` could not remove a volume inside the latter.
//!
//! | project | volumes | own |
//! |---|---|---|
//! | cargo | `target` | |
//! | Python | `.pytest_cache`; `.mypy_cache`, `.ruff_cache` and `.tox` if those tools are in use | |
//! | Node.js | | `node_modules` |
//! | Go | `~/.cache/go-build` | |
//! | CMake, Autoconf | `build`, unless it has files and is no build directory | |

use std::path::Path;

use afield_text::printable;

use crate::config::project::NAME;
use crate::failure::Failure;

const PYTHON: [&str; 6] = [
    "pyproject.toml",
    "setup.py",
    "setup.cfg",
    "requirements.txt",
    "pytest.ini",
    "tox.ini",
];

const HEAD: &str = "\
# Options for `afield run` in this directory and below. After a change, approve them with `afield init`.

# Jobs use this machine's files, but the node's pids, loopback and TMPDIR, so they seldom wait for this machine.
contain = true
";

const VOLUMES: &str = "\
# These directories stay on the node. They start empty, and hide the ones here.
# `afield node volumes NODE --copy PATH` copies files from them.
volumes";

const OWN: &str = "\
# You promise that nothing else changes these directories during a job, so its changes there need not wait.
own";

const PORTS: &str = "
# The ports of a job's servers that this machine can reach on its loopback.
# publish = [8888]

# The ports on this machine's loopback that a job can reach, such as a database's.
# home_ports = [5432]
";

/// A directory, and what it is for.
type Entry = (&'static str, &'static str);

pub fn propose(root: &Path) -> Result<String, Failure> {
    let has = |names: &[&str]| names.iter().any(|name| root.join(name).exists());
    let (cargo, python, node) = (has(&["Cargo.toml"]), has(&PYTHON), has(&["package.json"]));
    let (go, configured) = (
        has(&["go.mod", "go.work"]),
        has(&["CMakeLists.txt", "configure.ac"]),
    );
    if !(cargo || python || node || go || configured) {
        return Err(Failure::internal(format!(
            "found no cargo, Python, Node.js, Go, CMake or Autoconf project here: run this in its top directory, \
             or write `contain = true` to {NAME} first"
        )));
    }

    let workspace = root.ancestors().find(|above| above.join("Cargo.lock").exists());
    if let Some(workspace) = workspace.filter(|workspace| cargo && *workspace != root) {
        return Err(Failure::internal(printable(&format!(
            "this seems to be part of the cargo workspace {}: run this there, or `cargo generate-lockfile` here first",
            workspace.display()
        ))));
    }

    // Some projects keep sources in `build`.
    let is_output = has(&["build/CMakeCache.txt", "build/config.status"])
        || root
            .join("build")
            .read_dir()
            .map_or(!has(&["build"]), |mut entries| entries.next().is_none());
    let volumes = [
        (cargo, ("target", "cargo's outputs")),
        (python, (".pytest_cache", "pytest's cache")),
        (has(&[".mypy_cache"]), (".mypy_cache", "mypy's cache")),
        (has(&[".ruff_cache"]), (".ruff_cache", "Ruff's cache")),
        (has(&["tox.ini"]), (".tox", "tox's environments")),
        (
            go,
            ("~/.cache/go-build", "Go's outputs, which all projects share"),
        ),
        (
            configured && is_output,
            ("build", "the build directory; configure it once on each node"),
        ),
    ];
    let own = [(
        node,
        ("node_modules", "packages, and the caches of Vite and others"),
    )];
    Ok([
        HEAD,
        &list(VOLUMES, &volumes),
        &list(OWN, &own),
        PORTS,
        crate::config::ports::AUTO_OFFER,
    ]
    .concat())
}

/// Formats a key with the entries that apply, if there are any.
fn list(key: &str, entries: &[(bool, Entry)]) -> String {
    let chosen = entries.iter().filter(|(applies, _)| *applies);
    let lines: String = chosen
        .map(|(_, (path, why))| format!("    \"{path}\", # {why}\n"))
        .collect();
    match lines.is_empty() {
        true => lines,
        false => format!("\n{key} = [\n{lines}]\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::project::ProjectFile;

    #[test]
    fn each_kind_of_project_gets_its_directories() {
        for (files, expected) in [
            ("Cargo.toml pyproject.toml", "target .pytest_cache"),
            ("package.json", "node_modules"),
            ("go.mod", "~/.cache/go-build"),
            ("CMakeLists.txt", "build"),
            ("CMakeLists.txt build/CMakeCache.txt", "build"),
            ("CMakeLists.txt build/release.sh", ""),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path().to_owned();
            std::fs::create_dir(root.join("build")).unwrap();
            files
                .split(' ')
                .for_each(|name| std::fs::write(root.join(name), "").unwrap());

            let project = ProjectFile {
                bytes: propose(&root).unwrap().into(),
                root,
            }
            .parse()
            .unwrap();
            let paths = project.volumes.iter().chain(&project.own);
            let paths: Vec<_> = paths.map(|path| path.get_ref().to_str().unwrap()).collect();
            assert_eq!((project.contain, &*paths.join(" ")), (true, expected));
        }
    }
}
