//! Proposes the key `copy` for the outputs that an editor at home needs: the compilation database and generated headers.
//!
//! A build directory also holds the whole sources of fetched dependencies, which can have tens of thousands of headers. Of
//! those that CMake's FetchContent unpacks, only the public ones are proposed.

use std::path::Path;

/// The files of projects that are built with a C or C++ compiler.
const PROJECTS: [&str; 3] = ["CMakeLists.txt", "configure.ac", "meson.build"];

/// The volumes of other tools in such a project, besides hidden and shared ones.
const OTHER_VOLUMES: [&str; 2] = ["target", "node_modules"];

const HEAD: &str = "
# After each job, afield copies these files from the volume to this machine, so that your editor finds them.
# It does not if you also build in that directory on this machine.
# CMake writes compile_commands.json if you configure with -DCMAKE_EXPORT_COMPILE_COMMANDS=ON.
copy = [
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

/// Returns the key for the proposed `volumes` of the project in `root`, or nothing if it needs none.
pub fn propose<'a>(root: &Path, volumes: impl IntoIterator<Item = &'a str>) -> String {
    let is_compiled = PROJECTS.iter().any(|name| root.join(name).exists());
    let is_build = |volume: &&str| {
        is_compiled && !volume.starts_with(['~', '.', '!']) && !OTHER_VOLUMES.contains(volume)
    };

    let mut lines = String::new();
    for volume in volumes.into_iter().filter(is_build) {
        for (prefix, patterns, why) in LINES {
            let quote = |pattern: &&str| toml::Value::from(format!("{prefix}{volume}/{pattern}")).to_string();
            let entries = Vec::from_iter(patterns.iter().map(quote));
            lines += &format!("    {}, # {why}\n", entries.join(", "));
        }
    }
    match lines.is_empty() {
        true => lines,
        false => format!("{HEAD}{lines}]\n"),
    }
}
