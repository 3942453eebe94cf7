//! Proposes the key `copy` for the outputs that an editor at home needs: the compilation database and generated headers.
//!
//! A build directory also holds the whole sources of fetched dependencies, which can have tens of thousands of headers. Of
//! those that CMake's FetchContent unpacks, only the public ones are proposed.

use super::List;
use super::outputs::Output;

/// An editor reads one build tree, and the file takes only so many patterns.
const VOLUMES_MAX: usize = 8;

const COMMENT: &str = "
# After each job, afield copies these files from the volume for your editor,
# unless you also build in that directory on this machine. CMake writes
# compile_commands.json only with -DCMAKE_EXPORT_COMPILE_COMMANDS=ON.
";

/// Each line's prefix, its patterns below the volume, and what they are for.
const LINES: [(&str, &[&str], &str); 4] = [
    // clangd enters the directory of each command, and CMake writes the second file to all of those.
    (
        "",
        &["**/compile_commands.json", "**/cmake_install.cmake"],
        "the compilation database, and its directories",
    ),
    (
        "",
        &["**/*.h", "**/*.hh", "**/*.hpp", "**/*.hxx", "**/*.inc"],
        "generated headers",
    ),
    (
        "!",
        &["**/_deps", "**/vcpkg_installed", "**/*-prefix"],
        "but no dependencies,",
    ),
    (
        "",
        &[
            "**/_deps/*/include",
            "**/_deps/*/*/include",
            "**/_deps/*-build/**/*.h",
        ],
        "except for their public headers",
    ),
];

/// Returns the patterns for the proposed `volumes`, each of which is given with its entry.
pub(super) fn propose(volumes: &[(String, Output)]) -> List {
    // A pattern that begins with this sign is an exclusion.
    let builds = volumes
        .iter()
        .filter(|(entry, output)| output.has_headers && !entry.starts_with('!'));

    let mut lines = String::new();
    for (volume, _) in builds.take(VOLUMES_MAX) {
        for (prefix, patterns, why) in LINES {
            let quote = |pattern: &&str| toml::Value::from(format!("{prefix}{volume}/{pattern}")).to_string();
            let entries = Vec::from_iter(patterns.iter().map(quote));
            lines += &format!("    {}, # {why}\n", entries.join(", "));
        }
    }
    List {
        key: "copy",
        comment: COMMENT,
        lines,
    }
}
