//! Proposes an `afield.toml` from a project's files. None of its code or tools is run.
//!
//! A volume starts empty, always exists and hides home's files, so it is proposed only for large outputs that a tool makes by itself.
//! Installed trees stay at home, where editors need them, and get `own`.
//!
//! | project | volumes | own |
//! |---|---|---|
//! | cargo | `target` | |
//! | Go | `~/.cache/go-build` | |
//! | CMake, Autoconf | `build` | |
//! | Gradle, Maven | `build` or `target` of each module | |
//! | Python, uv | | `.tox` and `.nox`, if they are in use |
//! | Node.js, pnpm | | `node_modules`, also of each package of a pnpm workspace |
//!
//! The caches of pytest and Ruff get neither. These tools write a `.gitignore` only into a directory that they have created. A volume
//! would save a repeated pytest two waits, and `own` saves it none. Editors run mypy, and any import at home writes bytecode to
//! `.venv`, which would end a job that holds those directories.
//!
//! A comment in the file says why a directory is left out: git or Jujutsu tracks files there, a makefile has a rule for it, or it
//! seems to have sources.

use std::path::{Path, PathBuf};

use afield_link::resources::DIRECTORIES_MAX;
use afield_text::printable;

use super::git::tracked_in;
use super::{CACHES, NAME};
use super::{editor_outputs, makefile, tracked};
use crate::config::node_directories::target_of;
use crate::failure::{Failure, error_text};

const PYTHON: [&str; 7] = [
    "pyproject.toml",
    "setup.py",
    "setup.cfg",
    "requirements.txt",
    "pytest.ini",
    "tox.ini",
    "uv.lock",
];

const GRADLE: [&str; 4] = [
    "build.gradle",
    "build.gradle.kts",
    "settings.gradle",
    "settings.gradle.kts",
];

const PNPM_WORKSPACE: &str = "pnpm-workspace.yaml";

/// The entries that CMake, Autoconf and Gradle leave in a build directory.
const BUILD_MARKS: [&str; 6] = [
    "CMakeCache.txt",
    "config.status",
    "classes",
    "intermediates",
    "reports",
    "tmp",
];

/// How far below the project its modules are sought, and the directories that have none.
const MODULE_DEPTH_MAX: usize = 3;
const WITHOUT_MODULES: [&str; 4] = ["src", "build", "target", "node_modules"];

/// The most directories of one key. A job's options need room for further volumes.
const ENTRIES_MAX: usize = DIRECTORIES_MAX * 3 / 4;

const HEAD: &str = "\
# Options for `afield run` in this directory and below. After a change, approve them with `afield init`.

# Run jobs in a container on the node. They use this machine's files, but have the container's pids, localhost
# and TMPDIR, so they seldom wait for this machine. With `\"project\"`, all jobs of this project share one
# container, and can use each other's servers. With `true`, each job gets its own.
contain = \"project\"
";

const VOLUMES: &str = "\
# These directories stay on the node. They start empty, and jobs see them instead of the ones on this machine.
# `afield node volumes NODE --copy PATH` copies files from them to this machine.
volumes";

const OWN: &str = "\
# You promise that no other program changes these directories while a job runs. The job can then create and
# change files there without waiting for this machine each time.
own";

const UV: &str = "
# `.venv` is not listed in `own`, because Python on this machine writes its bytecode there.
# While no program on this machine uses `.venv`, `afield run --own .venv uv sync` installs much faster.
";

const PORTS: &str = "
# Make these ports of a job's servers reachable at localhost on this machine, like `docker run -p`.
# Other local users can connect to them too.
# publish = [8888]
# Or do so for all of its servers, whatever their ports:
# publish = \"auto\"

# Let jobs connect to these localhost ports of this machine, for example to use a database that runs here.
# home_ports = [5432]
";

/// A directory as the file names it, and what it is for.
type Entry = (String, &'static str);

/// Returns why a key must not name a directory, given the project's and the directory's absolute paths.
type Objection = fn(&Path, &Path) -> Option<String>;

pub fn propose(root: &Path) -> Result<String, Failure> {
    let has = |names: &[&str]| has_any(root, names);
    let (volumes, own) = (outputs(root), installed_trees(root));
    if volumes.is_empty() && own.is_empty() && !(has(&PYTHON) || has(&GRADLE) || has(&["pom.xml"])) {
        return Err(Failure::internal(format!(
            "found no cargo, Python, Node.js, Go, Gradle, Maven, CMake or Autoconf project here: run this in its top directory, \
             or write `contain = \"project\"` to {NAME} first"
        )));
    }

    let workspace = root.ancestors().find(|above| above.join("Cargo.lock").exists());
    if let Some(workspace) = workspace.filter(|workspace| has(&["Cargo.toml"]) && *workspace != root) {
        return Err(Failure::internal(format!(
            "this seems to be part of the cargo workspace {}: run this there, or `cargo generate-lockfile` here first",
            workspace.display()
        )));
    }

    let (volumes, omitted_volumes) = select(root, volumes, "volumes", objection_to_volume);
    let (own, omitted_own) = select(root, own, "own", |_, _| None);
    Ok([
        HEAD,
        &list(VOLUMES, &volumes),
        &omitted_volumes,
        &editor_outputs::propose(root, volumes.iter().map(|(path, _)| path.as_str())),
        &list(OWN, &own),
        &omitted_own,
        if has(&["uv.lock"]) { UV } else { "" },
        PORTS,
    ]
    .concat())
}

fn has_any(directory: &Path, names: &[&str]) -> bool {
    names.iter().any(|name| directory.join(name).exists())
}

/// Returns the candidates for volumes.
fn outputs(root: &Path) -> Vec<Entry> {
    let has = |names: &[&str]| has_any(root, names);
    let mut entries = applicable(&[
        (has(&["Cargo.toml"]), "target", "cargo's outputs"),
        (
            has(&["go.mod", "go.work"]),
            "~/.cache/go-build",
            "Go's outputs, which all projects share",
        ),
        (
            has(&["CMakeLists.txt", "configure.ac"]),
            "build",
            "the build directory; configure it once on each node",
        ),
    ]);

    for (names, output, purpose) in [
        (
            &GRADLE[..],
            "build",
            "Gradle's outputs; `gradle clean` empties it and then fails, so run that by itself",
        ),
        (
            &["pom.xml"],
            "target",
            "Maven's outputs; `mvn clean` needs -Dmaven.clean.failOnError=false",
        ),
    ] {
        // A module without sources only groups others.
        let compiles = |module: &String| root.join(module).join("src").is_dir();
        let modules = modules(root, names, has(names)).into_iter().filter(compiles);
        entries.extend(modules.map(|module| (module + output, purpose)));
    }
    entries
}

/// Returns the candidates for `own`.
fn installed_trees(root: &Path) -> Vec<Entry> {
    let has = |names: &[&str]| has_any(root, names);
    let python = has(&PYTHON);
    let mut entries = applicable(&[
        (has(&["tox.ini"]), ".tox", "tox's environments"),
        (python && has(&["noxfile.py"]), ".nox", "Nox's environments"),
        (
            has(&["package.json", PNPM_WORKSPACE]),
            "node_modules",
            "packages, and the caches of Vite and others",
        ),
    ]);

    let packages = modules(root, &["package.json"], has(&[PNPM_WORKSPACE])).into_iter();
    entries.extend(packages.map(|package| (package + "node_modules", "pnpm's links to packages")));
    entries
}

fn applicable(entries: &[(bool, &str, &'static str)]) -> Vec<Entry> {
    let chosen = entries.iter().filter(|(applies, ..)| *applies);
    chosen
        .map(|&(_, path, purpose)| (path.to_owned(), purpose))
        .collect()
}

/// Returns the directories that have one of `names`, if the tool `is_used`. Each is a prefix for relative paths, and
/// the shallowest come first.
fn modules(root: &Path, names: &[&str], is_used: bool) -> Vec<String> {
    if !is_used {
        return Vec::new();
    }

    let (mut all, mut level) = (vec![String::new()], 0..1);
    for _ in 0..MODULE_DEPTH_MAX {
        let parents = all[level.clone()].iter();
        let mut children: Vec<String> = parents.flat_map(|parent| subdirectories(root, parent)).collect();
        children.sort();
        all.extend(children);
        level = level.end..all.len();
    }

    all.retain(|module| has_any(&root.join(module), names));
    all
}

/// A directory that cannot be listed, or has an unusual name, only goes without a proposal.
fn subdirectories(root: &Path, parent: &str) -> Vec<String> {
    let entries = root.join(parent).read_dir().into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| !name.starts_with(['.', '~']) && !WITHOUT_MODULES.contains(&name.as_str()))
        .filter(|name| printable(name) == *name)
        .map(|name| format!("{parent}{name}/"))
        .collect()
}

/// Returns the candidates that `key` may name, and a comment on each of the others.
fn select(root: &Path, mut candidates: Vec<Entry>, key: &str, objection: Objection) -> (Vec<Entry>, String) {
    let mut seen = std::collections::HashSet::new();
    candidates.retain(|(name, _)| seen.insert(name.clone()));
    let surplus = candidates.split_off(candidates.len().min(ENTRIES_MAX));

    let locate = |(name, _): &Entry| match Path::new(name).strip_prefix(CACHES) {
        Ok(inner) => target_of(CACHES.as_ref()).join(inner),
        Err(_) => root.join(name),
    };
    let paths: Vec<PathBuf> = candidates.iter().map(locate).collect();
    let found = tracked_in(root, &paths);

    let (mut chosen, mut comments) = (Vec::new(), Vec::new());
    for (position, (entry, path)) in candidates.into_iter().zip(&paths).enumerate() {
        let why = match found.as_ref().map(|found| &found[position]) {
            _ if path.is_symlink() || path.is_file() => Some("it is a symbolic link or a file".to_owned()),
            Err(error) => Some(format!("{} may track files there: {error}", error.tool)),
            Ok(Some(tracked)) => Some(format!("it {}", tracked::describe(tracked, root))),
            Ok(None) => objection(root, path),
        };
        match why {
            Some(why) => comments.push(format!("`{}` is left out of `{key}`: {why}.", entry.0)),
            None => chosen.push(entry),
        }
    }
    if let Some((first, _)) = surplus.first() {
        comments.push(format!(
            "`{first}` and any later modules are left out of `{key}`: there are more than {ENTRIES_MAX}."
        ));
    }

    let lines = comments.iter().map(|text| format!("\n# {}\n", printable(text)));
    (chosen, lines.collect())
}

fn objection_to_volume(root: &Path, path: &Path) -> Option<String> {
    for directory in path
        .ancestors()
        .skip(1)
        .take_while(|above| above.starts_with(root))
    {
        let inner = path.strip_prefix(directory).ok()?;
        match makefile::targets(directory) {
            Ok(targets) if !targets.contains(inner) => {}
            Ok(_) => {
                let why = "a Makefile has it as a target, and make would skip that rule, because a volume always exists";
                return Some(why.to_owned());
            }
            Err(error) => return Some(format!("a Makefile cannot be read: {}", error_text(&error))),
        }
    }

    // Some projects keep sources in `build`.
    let is_empty = path
        .read_dir()
        .map_or(!path.exists(), |mut entries| entries.next().is_none());
    (path.ends_with("build") && !is_empty && !has_any(path, &BUILD_MARKS))
        .then(|| "it has files, and does not seem to be a build directory".to_owned())
}

/// Formats a key with its entries, if there are any. Neighbours with the same purpose share a comment.
fn list(key: &str, entries: &[Entry]) -> String {
    let (mut lines, mut previous) = (String::new(), "");
    for (path, purpose) in entries {
        let path = toml::Value::from(path.as_str());
        lines += &match std::mem::replace(&mut previous, purpose) == *purpose {
            true => format!("    {path},\n"),
            false => format!("    {path}, # {purpose}\n"),
        };
    }

    match lines.is_empty() {
        true => lines,
        false => format!("\n{key} = [\n{lines}]\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::ProjectFile;

    /// Returns the proposal for a project with these files, and its directories: the volumes, a bar, and the others.
    fn proposal(files: &str) -> (String, String) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_owned();
        for name in files.split(' ') {
            std::fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            std::fs::write(root.join(name), "build:").unwrap();
        }

        let text = propose(&root).unwrap();
        let bytes = text.clone().into();
        let project = ProjectFile { root, bytes }.parse().unwrap();
        assert_eq!(project.contain, crate::project::Contain::Project);

        let lists = [&project.volumes, &project.own].map(|list| {
            let paths = list.iter().map(|path| path.get_ref().to_str().unwrap());
            paths.collect::<Vec<_>>().join(" ")
        });
        (text, lists.join("|"))
    }

    #[test]
    fn each_kind_of_project_gets_its_directories() {
        for (files, expected) in [
            ("Cargo.toml pyproject.toml", "target|"),
            ("setup.py .pytest_cache/x .ruff_cache/x", "|"),
            ("uv.lock tox.ini .mypy_cache/x", "|.tox"),
            ("requirements.txt .venv/pyvenv.cfg noxfile.py", "|.nox"),
            ("package.json a/package.json", "|node_modules"),
            (
                "package.json pnpm-workspace.yaml apps/a/package.json node_modules/b/package.json",
                "|node_modules apps/a/node_modules",
            ),
            ("go.mod", "~/.cache/go-build|"),
            ("CMakeLists.txt", "build|"),
            ("CMakeLists.txt build/CMakeCache.txt", "build|"),
            ("CMakeLists.txt build.gradle src/x", "build|"),
            (
                "settings.gradle.kts a/b/build.gradle.kts a/b/src/x z\"/build.gradle z\"/src/x",
                "z\"/build a/b/build|",
            ),
            ("pom.xml src/x src/it/pom.xml src/it/src/x", "target|"),
            ("pom.xml core/pom.xml core/src/x", "core/target|"),
        ] {
            assert_eq!(proposal(files).1, expected, "{files}");
        }
    }

    #[test]
    fn a_comment_says_why_a_directory_is_left_out() {
        for (files, why) in [
            ("CMakeLists.txt build/release.sh", "it has files"),
            ("CMakeLists.txt build", "it is a symbolic link or a file"),
            ("CMakeLists.txt Makefile", "a Makefile has it as a target"),
            ("configure.ac Makefile.am", "a Makefile has it as a target"),
            ("CMakeLists.txt .git/HEAD .git/index", "git may track files there"),
        ] {
            let (text, directories) = proposal(files);
            assert_eq!(directories, "|", "{files}");
            assert!(
                text.contains(&format!("# `build` is left out of `volumes`: {why}")),
                "{text}"
            );
        }
    }

    #[test]
    fn many_modules_leave_room_for_other_volumes() {
        let modules = (10..90).map(|number| format!(" m{number}/pom.xml m{number}/src/x"));
        let (text, directories) = proposal(&format!("pom.xml{}", modules.collect::<String>()));
        assert_eq!(directories.split(' ').count(), ENTRIES_MAX);
        assert!(text.contains("`m58/target` and any later modules are left out"));
    }
}
