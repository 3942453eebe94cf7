//! Finds or builds the `afield` binary that the tests run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Returns the `afield` binary to test: `AFIELD_BIN`, or else that of this profile, which cargo updates if needed.
pub(crate) fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| match std::env::var_os("AFIELD_BIN") {
        Some(path) => PathBuf::from(&path)
            .canonicalize()
            .expect("AFIELD_BIN names a program"),
        None => build(),
    })
}

fn build() -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    // This test is TARGET/[TRIPLE/]PROFILE/build/PACKAGE/HASH/out/NAME.
    let test = std::env::current_exe().expect("a test knows its own path");
    let profile = test.ancestors().nth(5).expect("cargo's layout");
    let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let has_triple = profile.parent().is_some_and(|parent| parent.ends_with(&triple));
    let target = profile.ancestors().nth(1 + usize::from(has_triple));

    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // Remove the variables that describe this test's package. Build scripts that read them would rerun and
    // trigger rebuilds.
    let of_test = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(of_test) {
            command.env_remove(name);
        }
    }
    let status = command
        .current_dir(workspace)
        .args([
            "build",
            "--quiet",
            // Selects the same features as `cargo test`, so that nothing is compiled twice.
            "--workspace",
            "--bin",
            "afield",
            "--target-dir",
        ])
        .arg(target.expect("cargo's layout"))
        .args(has_triple.then(|| format!("--target={triple}")))
        .args(profile.ends_with("release").then_some("--release"))
        .status()
        .expect("cargo runs");
    assert!(status.success(), "cargo could not build afield");
    profile.join("afield")
}

/// Hard-links or copies the executable `file` into `folder`.
///
/// Copying is left to `cp`. If this process opened the copy for writing, a concurrent fork could inherit the
/// descriptor, and executing the copy would fail with `ETXTBSY`.
pub(crate) fn install(file: &Path, folder: &Path, name: impl AsRef<Path>) {
    let to = folder.join(name);
    if std::fs::hard_link(file, &to).is_err() {
        let status = Command::new("cp").arg(file).arg(&to).status().expect("cp runs");
        assert!(
            status.success(),
            "cannot copy {} to {}",
            file.display(),
            to.display()
        );
    }
}
