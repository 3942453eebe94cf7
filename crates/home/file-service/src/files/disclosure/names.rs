//! Tells from a file's name what it probably holds. A name that suggests a secret only ever withholds a file.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

/// Shell scripts and PHP are left out, since they often serve as configuration.
const SOURCE_SUFFIXES: &[&str] = &[
    "S", "asm", "c", "cc", "cjs", "clj", "cpp", "cs", "css", "cts", "cu", "cuh", "cxx", "dart", "erl", "ex",
    "f", "f90", "go", "h", "hh", "hpp", "hs", "hxx", "java", "jl", "js", "jsx", "kt", "lua", "mjs", "ml",
    "mli", "mts", "pl", "pm", "proto", "pxd", "py", "pyi", "pyx", "rb", "rs", "s", "scala", "scss", "svelte",
    "swift", "tcc", "ts", "tsx", "vue", "zig",
];

/// The outputs of compilers, with their lists of dependencies.
const COMPILED_SUFFIXES: &[&str] = &[
    "a", "class", "d", "gch", "jar", "node", "o", "pch", "rlib", "rmeta", "so", "wasm",
];

const SENSITIVE_WORDS: &[&str] = &[
    "account",
    "api_key",
    "apikey",
    "credential",
    "passw",
    "private",
    "secret",
    "token",
];
const SENSITIVE_SUFFIXES: &[&str] = &[
    "env", "jks", "kdbx", "key", "keystore", "p12", "pem", "pfx", "tfstate", "tfvars",
];

/// These make configuration of a file that is no code, and of a project's untracked source.
const CONFIGURATION_WORDS: &[&str] = &["activate", "auth", "conf", "settings"];
const CONFIGURATION_SUFFIXES: &[&str] = &["cfg", "cnf", "ini", "properties", "yaml", "yml"];
const CONFIGURATION_DIRECTORIES: &[&str] = &["conf", "conf.d", "config", "etc", "private", "secrets"];

/// The hidden names that installers make, and the ordinary files of installations that look like configuration.
const INSTALLERS_NAMES: &[&str] = &[
    ".bin",
    ".cargo-checksum.json",
    ".cargo-ok",
    ".libs",
    ".modules.yaml",
    ".package-lock.json",
    ".pnpm",
    "cacert.pem",
    "jvm.cfg",
    "package.json",
    "pyvenv.cfg",
    "tsconfig.json",
];

fn name(path: &Path) -> Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

fn has_suffix(path: &Path, suffixes: &[&str]) -> bool {
    path.extension()
        .is_some_and(|own| suffixes.iter().any(|suffix| own == *suffix))
}

fn has_word(path: &Path, words: &[&str]) -> bool {
    let name = name(path).to_ascii_lowercase();
    words.iter().any(|word| name.contains(word))
}

pub(super) fn has_hidden_part(path: &Path) -> bool {
    path.iter().any(|part| part.as_encoded_bytes().starts_with(b"."))
}

/// Returns whether a file is hidden, or has the name of a key or a password.
pub fn is_sensitive(path: &Path) -> bool {
    name(path).starts_with('.') || has_word(path, SENSITIVE_WORDS) || has_suffix(path, SENSITIVE_SUFFIXES)
}

/// Returns whether a file is a program's source, and unlike `local_settings.py` holds no configuration.
pub fn is_source(path: &Path) -> bool {
    let is_named = |stem: &str| path.file_stem().is_some_and(|own| own == stem);
    has_suffix(path, SOURCE_SUFFIXES)
        && !is_sensitive(path)
        && !has_word(path, CONFIGURATION_WORDS)
        && !["env", "keys"].into_iter().any(is_named)
}

pub(super) fn is_compiled(path: &Path) -> bool {
    has_suffix(path, COMPILED_SUFFIXES) || name(path).contains(".so.")
}

/// Returns the source of Python's bytecode, which has all of its constants.
pub(super) fn source_of_bytecode(path: &Path) -> Option<PathBuf> {
    let cache = path.parent().filter(|cache| cache.ends_with("__pycache__"))?;
    let module = path.file_prefix().filter(|_| has_suffix(path, &["pyc"]))?;
    Some(cache.with_file_name(module).with_added_extension("py"))
}

/// Returns whether a file may hold a user's settings. `inner` is its path within an installation or a checkout.
pub(super) fn is_configuration(inner: &Path) -> bool {
    let is_among = |part: &std::ffi::OsStr, names: &[&str]| names.iter().any(|name| part == *name);
    let is_hidden = |part| has_hidden_part(Path::new(part)) && !is_among(part, INSTALLERS_NAMES);
    if inner.iter().any(is_hidden) || has_word(inner, &["local_settings"]) {
        return true;
    }

    // Libraries have modules such as `secrets.py` and `config.js`.
    let is_code =
        has_suffix(inner, SOURCE_SUFFIXES) || has_suffix(inner, &["pyc", "map"]) || is_compiled(inner);
    if is_code || INSTALLERS_NAMES.contains(&&*name(inner)) {
        return false;
    }
    is_sensitive(inner)
        || has_word(inner, CONFIGURATION_WORDS)
        || has_suffix(inner, CONFIGURATION_SUFFIXES)
        || name(inner).ends_with("rc")
        || inner.iter().any(|part| is_among(part, CONFIGURATION_DIRECTORIES))
}
