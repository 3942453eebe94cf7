//! `afield setup --apparmor`: profiles that exempt afield from Ubuntu's restriction of unprivileged user namespaces.

use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use afield_node::bridge;

use super::output;
use crate::failure::{Failure, plain};

/// Where a login copies this program by default, as an AppArmor pattern.
const COPIES_DIRECTORY: &str = "@{HOME}/.cache/afield";

/// Matches the copies of all versions.
const COPY_NAME: &str = "node-[0-9a-f]*";

/// Loads the profiles and installs them. With a prefix, only writes them below it.
pub fn install(prefix: Option<&Path>) -> Result<u8, Failure> {
    if prefix.is_none() && !rustix::process::geteuid().is_root() {
        return Err(Failure::own(
            "only root can load an AppArmor profile: run this command with sudo",
        ));
    }
    let program = std::env::current_exe().map_err(|error| Failure::own(plain(&error)))?;
    let directory = prefix.unwrap_or(Path::new("/")).join("etc/apparmor.d");
    for (name, text) in profiles(&program) {
        // A profile that the parser rejects must not be installed: it would fail apparmor.service at every boot.
        if prefix.is_none() {
            load(&text)?;
        }
        let path = directory.join(name);
        let written = std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&path, text));
        written.map_err(|error| Failure::own(format!("{}: {}", path.display(), plain(&error))))?;
        output(&format!("{}\n", path.display()))?;
    }
    Ok(0)
}

/// Returns the name and text of each profile. They are separate files, so running this from a login's copy keeps the profile of an
/// installed afield.
fn profiles(program: &Path) -> Vec<(&'static str, String)> {
    let mut profiles = vec![profile("afield-node", &format!("{COPIES_DIRECTORY}/{COPY_NAME}"))];
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    match program.parent() {
        Some(directory) if bridge::is_copy(&name) => {
            if !is_default_cache(directory) {
                let pattern = format!("{}/{COPY_NAME}", literal(directory));
                profiles.push(profile("afield-node-cache", &pattern));
            }
        }
        _ => profiles.push(profile("afield", &literal(program))),
    }
    profiles
}

/// Whether [`COPIES_DIRECTORY`] matches this directory with the stock value of `@{HOME}`. Two profiles must not match one program.
fn is_default_cache(directory: &Path) -> bool {
    let home = directory.ancestors().nth(2);
    directory.ends_with(".cache/afield")
        && home.is_some_and(|home| home == Path::new("/root") || home.parent() == Some(Path::new("/home")))
}

/// Escapes a path for AppArmor, so that no byte of it is taken for a pattern or for syntax.
fn literal(path: &Path) -> String {
    let escape = |&byte: &u8| match byte.is_ascii_alphanumeric() || b"/._-".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("\\x{byte:02x}"),
    };
    path.as_os_str().as_encoded_bytes().iter().map(escape).collect()
}

fn profile(name: &'static str, pattern: &str) -> (&'static str, String) {
    let text = format!(
        "# Written by `afield setup --apparmor`. Allows user namespaces and confines nothing.\n\
         abi <abi/4.0>,\n\
         include <tunables/global>\n\n\
         profile {name} {pattern} flags=(unconfined) {{\n  \
           userns,\n  \
           include if exists <local/{name}>\n\
         }}\n"
    );
    (name, text)
}

/// Loads a profile into the kernel, replacing one of the same name.
fn load(profile: &str) -> Result<(), Failure> {
    let run = || {
        let mut parser = Command::new("apparmor_parser")
            .args(["--replace", "--skip-cache"])
            .stdin(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = parser.stdin.take() {
            // If the parser does not read it, its status reports that.
            let _ = input.write_all(profile.as_bytes());
        }
        parser.wait()
    };
    let why = match run() {
        Ok(status) if status.success() => return Ok(()),
        Ok(_) => "apparmor_parser rejected the profile".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "apparmor_parser is not in PATH".to_owned(),
        Err(error) => format!("apparmor_parser: {}", plain(&error)),
    };
    Err(Failure::own(format!(
        "{why}: the profile needs AppArmor 4, and is of use only where kernel.apparmor_restrict_unprivileged_userns is 1"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attachments(program: &str) -> Vec<String> {
        let profiles = profiles(Path::new(program)).into_iter();
        let attachment = |(_, text): (_, String)| {
            assert!(text.contains("\n  userns,\n"), "{text}");
            let line = text.lines().find(|line| line.starts_with("profile "));
            line.unwrap().split(' ').nth(2).unwrap().to_owned()
        };
        profiles.map(attachment).collect()
    }

    #[test]
    fn profiles_cover_the_program_and_its_copies() {
        let copies = "@{HOME}/.cache/afield/node-[0-9a-f]*";
        assert_eq!(attachments("/opt/a b/afield"), [copies, "/opt/a\\x20b/afield"]);
        let copy = |directory| attachments(&format!("{directory}/afield/node-{:064}", 0));
        assert_eq!(copy("/home/me/.cache"), [copies]);
        assert_eq!(copy("/scratch"), [copies, "/scratch/afield/node-[0-9a-f]*"]);
    }
}
