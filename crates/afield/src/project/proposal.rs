//! Proposes an `afield.toml` from a project's files. None of its code or tools is run.
//!
//! A volume starts empty, always exists and hides home's files, so it is proposed only for large outputs that a tool makes by itself.
//! Everything else stays at home, where editors need it, and `own` names the whole checkout.
//!
//! | project | volumes | further entries of `own` |
//! |---|---|---|
//! | cargo | `target` | its [lock files](lock_files) |
//! | Go | `~/.cache/go-build` | |
//! | CMake, Autoconf | `build` | |
//! | Gradle | `build` of each module | its lock files |
//! | Maven | `target` of each module | |
//! | mypy | `.mypy_cache` | |
//!
//! mypy's cache consists of many databases, each of which it locks. It writes a `.gitignore` there after each run, so the volume
//! stays out of `git status`. pytest and Ruff do that only in a directory that they have created, and their caches get no volume.
//!
//! A comment in the file says why a directory is left out: git or Jujutsu tracks files there, a makefile has a rule for it, or it
//! seems to have sources.

use std::path::{Path, PathBuf};

use afield_link::resources::DIRECTORIES_MAX;
use afield_text::printable;

use super::git::tracked_in;
use super::{NAME, editor_outputs, lock_files, makefile, path_of, tracked};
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

/// Further signs of a project's top directory.
const OTHER_MARKS: [&str; 9] = [
    "package.json",
    "pnpm-workspace.yaml",
    "pom.xml",
    "Makefile",
    "configure",
    "meson.build",
    ".git",
    ".hg",
    ".jj",
];

/// The files that only a project with mypy has, and those that may name it.
const MYPY: [&str; 3] = ["mypy.ini", ".mypy.ini", ".mypy_cache"];
const PYTHON_TOOL_LISTS: [&str; 7] = [
    "pyproject.toml",
    "setup.cfg",
    "tox.ini",
    "noxfile.py",
    "requirements.txt",
    "requirements-dev.txt",
    ".pre-commit-config.yaml",
];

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

/// The most volumes. A job's options need room for further ones.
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

const OWN: &str = "
# Jobs change the files in these directories without waiting for this machine, which makes most tools much faster. The files
# stay here, and you can keep editing them and using git. The changes arrive a moment late, so you give up this:
# - If a job and a program here claim the same name at the same moment, such as a lock file, the job ends with status 125.
#   So it does if both change a file while the link is down. Both keep their data.
# - Programs that each write a file and then look for the other's may both find nothing, and nobody is told.
# - A job's file may appear with a time a moment in the past, which a running make or a loop around `find -newer` here can miss.
# Remove \".\" if a job coordinates with a program on this machine in such a way.
# A file that you list by itself, such as \"db.sqlite3\", is also locked without waiting. Its locks still exclude every other program.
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

pub fn propose(root: &Path) -> Result<String, Failure> {
    let has = |names: &[&str]| has_any(root, names);
    let volumes = outputs(root);
    if volumes.is_empty() && !(has(&PYTHON) || has(&GRADLE) || has(&OTHER_MARKS)) {
        return Err(Failure::internal(format!(
            "found no cargo, Python, Node.js, Go, Gradle, Maven, CMake or make project here, and no repository: run this in its top \
             directory, or write `contain = \"project\"` and `own = [\".\"]` to {NAME} first"
        )));
    }

    let workspace = root.ancestors().find(|above| above.join("Cargo.lock").exists());
    if let Some(workspace) = workspace.filter(|workspace| has(&["Cargo.toml"]) && *workspace != root) {
        return Err(Failure::internal(format!(
            "this seems to be part of the cargo workspace {}: run this there, or `cargo generate-lockfile` here first",
            workspace.display()
        )));
    }

    let (volumes, omitted_volumes) = select(root, volumes);
    Ok([
        HEAD,
        &list(VOLUMES, &volumes),
        &omitted_volumes,
        &editor_outputs::propose(root, volumes.iter().map(|(path, _)| path.as_str())),
        OWN,
        &own(root),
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
        (uses_mypy(root), ".mypy_cache", "mypy's cache"),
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

fn uses_mypy(root: &Path) -> bool {
    let names_it = |name: &&str| lock_files::text_of(&root.join(name)).contains("mypy");
    has_any(root, &MYPY) || has_any(root, &PYTHON) && PYTHON_TOOL_LISTS.iter().any(names_it)
}

/// Formats the key `own`.
fn own(root: &Path) -> String {
    let has = |names: &[&str]| has_any(root, names);
    let mut entries: Vec<Entry> = Vec::new();
    if has(&["Cargo.toml"]) {
        entries.extend(
            lock_files::of_cargo()
                .into_iter()
                .map(|path| (path, "cargo's locks")),
        );
    }
    if has(&GRADLE) {
        entries.extend(
            lock_files::of_gradle(root)
                .into_iter()
                .map(|path| (path, "Gradle's locks")),
        );
    }

    // The home directory has the caches and locks of unknown programs.
    let owns_checkout = !target_of("~".as_ref()).starts_with(root);
    let comment_sign = if owns_checkout { "" } else { "# " };
    if !owns_checkout && has(&["package.json"]) {
        entries.push((
            "node_modules".to_owned(),
            "packages, and the caches of Vite and others",
        ));
    }

    match entries.is_empty() {
        true => format!("{comment_sign}own = [\".\"]\n"),
        false => format!(
            "own = [\n    {comment_sign}\".\", # the whole checkout\n{}]\n",
            lines(&entries)
        ),
    }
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

/// Returns the candidates that may be volumes, and a comment on each of the others.
fn select(root: &Path, mut candidates: Vec<Entry>) -> (Vec<Entry>, String) {
    let mut seen = std::collections::HashSet::new();
    candidates.retain(|(name, _)| seen.insert(name.clone()));
    let surplus = candidates.split_off(candidates.len().min(ENTRIES_MAX));

    let locate = |(name, _): &Entry| path_of(root, name.as_ref());
    let paths: Vec<PathBuf> = candidates.iter().map(locate).collect();
    let found = tracked_in(root, &paths);

    let (mut chosen, mut comments) = (Vec::new(), Vec::new());
    for (position, (entry, path)) in candidates.into_iter().zip(&paths).enumerate() {
        let why = match found.as_ref().map(|found| &found[position]) {
            _ if path.is_symlink() || path.is_file() => Some("it is a symbolic link or a file".to_owned()),
            Err(error) => Some(format!("{} may track files there: {error}", error.tool)),
            Ok(Some(tracked)) => Some(format!("it {}", tracked::describe(tracked, root))),
            Ok(None) => objection_to_volume(root, path),
        };
        match why {
            Some(why) => comments.push(format!("`{}` is left out of `volumes`: {why}.", entry.0)),
            None => chosen.push(entry),
        }
    }
    if let Some((first, _)) = surplus.first() {
        comments.push(format!(
            "`{first}` and any later modules are left out of `volumes`: there are more than {ENTRIES_MAX}."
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

/// Formats a key with its entries, if there are any.
fn list(key: &str, entries: &[Entry]) -> String {
    match entries.is_empty() {
        true => String::new(),
        false => format!("\n{key} = [\n{}]\n", lines(entries)),
    }
}

/// Neighbours with the same purpose share a comment.
fn lines(entries: &[Entry]) -> String {
    let (mut lines, mut previous) = (String::new(), "");
    for (path, purpose) in entries {
        let path = toml::Value::from(path.as_str());
        lines += &match std::mem::replace(&mut previous, purpose) == *purpose {
            true => format!("    {path},\n"),
            false => format!("    {path}, # {purpose}\n"),
        };
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::ProjectFile;

    /// Returns the proposal for a project with these files, and its volumes. A file has the text after its `=`.
    fn proposal(files: &str) -> (String, String) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_owned();
        for file in files.split(' ') {
            let (name, text) = file.split_once('=').unwrap_or((file, "build:"));
            std::fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            std::fs::write(root.join(name), text).unwrap();
        }

        let text = propose(&root).unwrap();
        let bytes = text.clone().into();
        let project = ProjectFile { root, bytes }.parse().unwrap();
        assert_eq!(project.contain, crate::project::Contain::Project);

        let paths = project
            .volumes
            .iter()
            .map(|path| path.get_ref().to_str().unwrap());
        (text, paths.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn own_names_the_checkout_and_lock_files() {
        assert!(proposal("setup.py").0.contains("\nown = [\".\"]\n"));

        let wrapper = "gradle/wrapper/gradle-wrapper.properties=distributionUrl=/gradle-8.5-bin.zip";
        let (text, _) = proposal(&format!("build.gradle {wrapper}"));
        assert!(text.contains("\n    \".\", #"), "{text}");
        assert!(
            text.contains("\".gradle/8.5/fileHashes/fileHashes.lock\""),
            "{text}"
        );
        assert!(!proposal("build.gradle").0.contains("fileHashes"));
    }

    #[test]
    fn each_kind_of_project_gets_its_directories() {
        for (files, expected) in [
            ("Cargo.toml pyproject.toml", "target"),
            ("setup.py .pytest_cache/x .ruff_cache/x", ""),
            ("uv.lock tox.ini .mypy_cache/x", ".mypy_cache"),
            ("pyproject.toml=[tool.mypy]", ".mypy_cache"),
            ("package.json a/package.json", ""),
            ("Makefile", ""),
            ("go.mod", "~/.cache/go-build"),
            ("CMakeLists.txt", "build"),
            ("CMakeLists.txt build/CMakeCache.txt", "build"),
            ("CMakeLists.txt build.gradle src/x", "build"),
            (
                "settings.gradle.kts a/b/build.gradle.kts a/b/src/x z\"/build.gradle z\"/src/x",
                "z\"/build a/b/build",
            ),
            ("pom.xml src/x src/it/pom.xml src/it/src/x", "target"),
            ("pom.xml core/pom.xml core/src/x", "core/target"),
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
            assert_eq!(directories, "", "{files}");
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
