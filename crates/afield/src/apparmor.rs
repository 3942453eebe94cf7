//! Exempts afield from Ubuntu's restriction of unprivileged user namespaces.
//!
//! AppArmor grants the exemption by path. If a user could write to that path, any program could gain the
//! exemption. `afield setup --apparmor` therefore copies the afield binary to a directory that only root can
//! write. When afield needs a user namespace, it re-executes itself from that directory.

use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use afield_linux::atomic_file::{self, Options, TemporaryName};

use crate::failure::{Failure, at, error_text};
use crate::output::output;

/// Directory for the copies of afield that AppArmor allows to create user namespaces, with one subdirectory
/// per build.
const COPIES: &str = "/opt/afield/apparmor";

const PROFILES: &str = "/etc/apparmor.d";

const HEADER: &str = "# Written by `afield setup --apparmor`. Allows user namespaces and confines nothing.\n";

/// AppArmor profiles installed by earlier afield versions, which matched paths that users can write.
const OBSOLETE_PROFILES: [&str; 2] = ["afield-node", "afield-node-cache"];

fn profile() -> String {
    format!(
        "{HEADER}\
         abi <abi/4.0>,\n\
         include <tunables/global>\n\n\
         profile afield {COPIES}/*/afield flags=(unconfined) {{\n  \
           userns,\n  \
           include if exists <local/afield>\n\
         }}\n"
    )
}

/// Returns the path at which to install the afield binary so that AppArmor lets it create user namespaces.
///
/// The path includes a hash of `program`, the binary's contents. The hash need not be cryptographic, since
/// only root installs files there.
fn copy_of(program: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(program);
    format!("{COPIES}/{:016x}/afield", hasher.finish())
}

/// Re-executes afield from its AppArmor-exempt copy, with the same arguments. That copy is allowed to create
/// user namespaces. Returns if the copy does not exist, or if this process already runs it.
pub fn use_exempt_copy() {
    if is_exempt_copy() || !Path::new(COPIES).exists() {
        return;
    }
    if let (Ok(path), Ok(program)) = (std::env::current_exe(), fs::read("/proc/self/exe")) {
        let copy = copy_of(&program);
        // Even a failed `exec` resets the disposition of SIGPIPE.
        if Path::new(&copy).exists() {
            // On failure, the error that the restriction causes names the remedy.
            let _ = Command::new(copy)
                .arg0(path)
                .args(std::env::args_os().skip(1))
                .exec();
        }
    }
}

fn is_exempt_copy() -> bool {
    fs::canonicalize(COPIES)
        .is_ok_and(|copies| std::env::current_exe().is_ok_and(|path| path.starts_with(copies)))
}

/// Returns the path of the binary that the user started, even after [`use_exempt_copy`] has executed a copy
/// of it.
pub fn original_program() -> io::Result<PathBuf> {
    match std::env::args_os().next() {
        Some(path) if is_exempt_copy() => Ok(path.into()),
        _ => std::env::current_exe(),
    }
}

/// Installs a root-owned copy of afield and an AppArmor profile that lets it create user namespaces, and
/// loads the profile. With a prefix, only writes the files below it.
pub fn install(prefix: Option<&Path>) -> Result<(), Failure> {
    let program = fs::read("/proc/self/exe").map_err(Failure::io)?;
    let copy = copy_of(&program);
    if prefix.is_none() {
        if !rustix::process::geteuid().is_root() {
            bail!("only root can load an AppArmor profile: run this command with sudo");
        }
        check_owners(Path::new(&copy))?;
        // A profile that the parser rejects must not be installed: it would fail apparmor.service at every boot.
        run_parser("--replace", &profile())?;
        remove_obsolete_profiles()?;
    }
    // All users must be able to reach the copy.
    rustix::process::umask(0o022.into());
    for (path, contents, mode) in [
        (copy, program, 0o755),
        (format!("{PROFILES}/afield"), profile().into_bytes(), 0o644),
    ] {
        let path = prefix
            .unwrap_or(Path::new("/"))
            .join(path.trim_start_matches('/'));
        replace(&path, &contents, mode).map_err(at(&path))?;
        output(&format!("{}\n", path.display()))?;
    }
    Ok(())
}

/// Fails if a user other than root could put a program at `path`, or if afield's AppArmor profile would not
/// match that path.
fn check_owners(path: &Path) -> Result<(), Failure> {
    // A symbolic link has mode 0777.
    let is_open = |part: &&Path| {
        fs::symlink_metadata(part).is_ok_and(|found| found.uid() != 0 || found.mode() & 0o022 != 0)
    };
    match path.ancestors().find(is_open) {
        Some(part) => Err(failure!(
            "{} must belong to root, be writable only by root, and not be a symbolic link: the profile exempts programs by their path",
            part.display()
        )),
        None => Ok(()),
    }
}

/// Writes a file atomically, since a node may be executing it.
fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;

    // AppArmor would load a leftover in its directory, unless that is hidden.
    atomic_file::replace_with(path, Options::PLAIN.through(TemporaryName::Reused), |file| {
        file.write_all(contents)?;
        file.set_permissions(Permissions::from_mode(mode))
    })
}

fn remove_obsolete_profiles() -> Result<(), Failure> {
    for name in OBSOLETE_PROFILES {
        let path = Path::new(PROFILES).join(name);
        if let Ok(text) = fs::read_to_string(&path)
            && text.starts_with(HEADER)
        {
            // This fails if the profile is not loaded.
            let _ = run_parser("--remove", &text);
            fs::remove_file(&path).map_err(at(&path))?;
        }
    }
    Ok(())
}

/// Loads a profile into the kernel, or removes it.
fn run_parser(action: &str, profile: &str) -> Result<(), Failure> {
    let run = || {
        let mut parser = Command::new("apparmor_parser")
            .args([action, "--skip-cache"])
            .stdin(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = parser.stdin.take() {
            // If the parser does not read the profile, its exit status reports the failure.
            let _ = input.write_all(profile.as_bytes());
        }
        parser.wait()
    };
    let why = match run() {
        Ok(status) if status.success() => return Ok(()),
        Ok(_) => "apparmor_parser rejected the profile".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "apparmor_parser is not in PATH".to_owned(),
        Err(error) => format!("apparmor_parser: {}", error_text(&error)),
    };
    Err(failure!(
        "{why}: the profile needs AppArmor 4, and is of use only where kernel.apparmor_restrict_unprivileged_userns is 1"
    ))
}
