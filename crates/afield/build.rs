//! Records the commit for `--version`, and links the binary statically however it is built, so that a copy
//! runs on any node.
//!
//! `cargo install --git` does not read the repository's `.cargo/config.toml`,
//! and a build script cannot set `target-feature=+crt-static`. It can pass linker arguments, so this
//! script adds a directory, searched before the system ones, in which the names of the shared system
//! libraries resolve to the static archives.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The C library components and the unwinder that rustc passes to the linker.
const LIBRARIES: [&str; 7] = ["c", "m", "dl", "rt", "util", "pthread", "gcc_s"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    record_commit();
    link_statically();
    pack_relocations();
}

/// Stores the relocations in 1% of their usual space. The program applies them all whenever it starts, which
/// in a spread build is once per compilation. Before version 2.36, glibc would ignore them and crash.
fn pack_relocations() {
    // Only then is `cc` known to use the C library that gets linked.
    let is_native = std::env::var("HOST").is_ok_and(|host| std::env::var("TARGET") == Ok(host));
    let macros = Command::new("cc")
        .args(["-E", "-dM", "-include", "features.h", "-xc", "/dev/null"])
        .output();
    let minor_version = macros.ok().and_then(|macros| {
        let text = String::from_utf8(macros.stdout).ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix("#define __GLIBC_MINOR__ ")?.parse::<u32>().ok())
    });
    if is_native && std::env::var_os("RUSTC_LINKER").is_none() && minor_version >= Some(36) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

/// Sets `SOURCE_COMMIT` if the source is a Git checkout.
fn record_commit() {
    // An unpacked archive may lie inside an unrelated repository.
    let is_tracked = git(&["ls-files", "--error-unmatch", "build.rs"]).is_some();
    let Some(commit) = git(&["rev-parse", "--short=10", "HEAD"]).filter(|_| is_tracked) else {
        return;
    };
    println!("cargo::rustc-env=SOURCE_COMMIT={commit}");

    // A packed branch has no file, and Cargo would treat a missing one as changed in every build.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Returns the output of a Git command, or `None` if Git is missing or the command fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    output.status.success().then_some(text)
}

fn link_statically() {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let is_static = variable("CARGO_CFG_TARGET_FEATURE")
        .split(',')
        .any(|feature| feature == "crt-static");
    if is_static || variable("CARGO_CFG_TARGET_OS") != "linux" || variable("CARGO_CFG_TARGET_ENV") != "gnu" {
        return;
    }
    let directory = Path::new(&variable("OUT_DIR")).join("static");
    match redirect(&directory) {
        Ok(()) => {
            println!("cargo::rustc-link-arg-bins=-L{}", directory.display());
            println!("cargo::rustc-link-arg-bins=-static-pie");
        }
        Err(why) => println!(
            "cargo::warning=the program will be linked dynamically, and cannot be copied to nodes by ssh: {why}"
        ),
    }
}

/// Creates a `libNAME.so` in `directory` for each system library. Each file is a linker script that makes the
/// linker use the static archives instead.
fn redirect(directory: &Path) -> Result<(), String> {
    let group = ["libc.a", "libgcc_eh.a", "libgcc.a"]
        .map(find)
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    let group: Vec<String> = group
        .iter()
        .map(|path| format!("\"{}\"", path.display()))
        .collect();
    let script = format!("GROUP ( {} )\n", group.join(" "));
    std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
    for name in LIBRARIES {
        let text = match name {
            // `libm.a` is itself a linker script that names further archives.
            "m" => format!("INPUT ( \"{}\" )\n", find("libm.a")?.display()),
            _ => script.clone(),
        };
        std::fs::write(directory.join(format!("lib{name}.so")), text).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Returns the path at which the linker finds the archive `name`.
fn find(name: &str) -> Result<PathBuf, String> {
    let linker = std::env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let output = Command::new(&linker)
        .arg(format!("-print-file-name={name}"))
        .output()
        .map_err(|error| format!("{linker}: {error}"))?;
    let path = PathBuf::from(String::from_utf8_lossy(&output.stdout).trim());
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(format!(
            "there is no {name} (install the C library's static files: glibc-static, libc6-dev)"
        ))
    }
}
