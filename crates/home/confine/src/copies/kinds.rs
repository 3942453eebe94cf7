//! Tells by a file's path in its volume what it is for.

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The extensions of C and C++ headers and sources.
const SOURCES: &str = "h hh hpp hxx h++ H inc inl ipp tcc tpp txx moc cuh c cc cpp cxx c++ C cppm ixx cu";

/// clangd enters the directory of each command, and CMake writes the last of these to all of those.
const DATABASES: &str = "compile_commands.json compile_flags.txt cmake_install.cmake";

/// The extensions of what compilers, linkers and the generators of makefiles write.
const OUTPUTS: &str = "o obj lo la a so ko d gch pch pcm gcm mod rlib rmeta exe elf wasm ninja make";

/// The files that mark a configured build.
const CONFIGURATIONS: &str = "CMakeCache.txt config.status coredata.dat";

const SCRIPTS: &str = "sh bash py pl";

/// The ends of the paths at which editors and language servers keep their own files. No build reads those.
const EDITOR_CACHES: [&str; 8] = [
    ".cache/clangd",
    ".clangd",
    ".ccls-cache",
    ".qtc_clangd",
    ".cmake/api/v1/query",
    ".idea",
    ".vscode",
    ".DS_Store",
];

pub(super) fn is_among(word: Option<&std::ffi::OsStr>, words: &str) -> bool {
    word.is_some_and(|word| words.split(' ').any(|known| word == known))
}

/// Returns whether a file is copied for the editor. Any other is a result.
pub(super) fn is_for_editor(path: &Path) -> bool {
    let is_below = |name: &str| {
        path.parent()
            .is_some_and(|above| above.iter().any(|part| part == name))
    };
    // Headers such as `Eigen/Dense` have no extension, and `afield init` proposes all of a dependency's `include`.
    let is_included = is_below("include") && (path.extension().is_none() || is_below("_deps"));

    is_included || is_among(path.extension(), SOURCES) || is_among(path.file_name(), DATABASES)
}

/// Returns whether a build may have made a file.
pub(super) fn is_build_output(path: &Path, status: &Metadata) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_program = match path.extension() {
        // This includes `Makefile`, but not `README`.
        None => name.iter().any(u8::is_ascii_lowercase) || status.mode() & 0o111 != 0,
        script if is_among(script, SCRIPTS) => false,
        Some(_) => status.is_file() && status.mode() & 0o111 != 0,
    };

    is_program && !name.starts_with(b".")
        || is_among(path.extension(), OUTPUTS)
        || is_among(path.file_name(), CONFIGURATIONS)
        || is_for_editor(path)
}

/// Returns whether an editor keeps its own data at a path.
pub(super) fn is_editor_cache(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_swap_file = name.starts_with(b".") && matches!(name, [.., b'.', b's', b'w', _]);
    // rust-analyzer has these at the top of cargo's directory. Further down, they could be a build's outputs.
    let top = path.iter().next().unwrap_or_default().as_bytes();

    is_swap_file
        || name.starts_with(b".#")
        || top == b"rust-analyzer"
        || top
            .strip_prefix(b"flycheck")
            .is_some_and(|rest| rest.iter().all(u8::is_ascii_digit))
        || path
            .ancestors()
            .any(|above| EDITOR_CACHES.iter().any(|known| above.ends_with(known)))
}
