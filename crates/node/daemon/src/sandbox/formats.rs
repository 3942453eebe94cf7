//! Gives the sandbox home's `binfmt_misc` formats.
//!
//! Home does not see the programs in the node's directories, and a contained job's `execve` is not intercepted. Only the
//! node's kernel can therefore recognize them. If it failed with `ENOEXEC`, the caller would run them as shell scripts.
//!
//! A user namespace can have its own formats from Linux 6.7 on, if it maps user and group 0, who own the registry's files.
//!
//! # Differences from Linux
//!
//! The formats are those that home had when the job started. Only the flag `P` is kept, because the others would
//! give a home the node's files: `F` any interpreter, and `O` and `C` a program that may be executed but not read.

use std::io;
use std::os::fd::OwnedFd;

use afield_link::resources::{BinaryFormat, Signature};
use afield_link::wire::presentable;
use afield_linux::{Errno, proc};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use tracing::debug;

use super::{SandboxError, Step};

/// Limits the kernel memory that a home can claim.
const FORMATS_MAX: usize = 1024;

/// Separates the fields of a registration. The usual colon can be part of a path.
const DELIMITER: char = '\x01';

/// Registers `formats` in the caller's user namespace, if that is possible. They last until the result is closed.
pub(super) fn register(formats: &[BinaryFormat]) -> Result<Option<OwnedFd>, SandboxError> {
    if formats.len() > FORMATS_MAX {
        return Err(Errno::E2BIG).step("registering home's binfmt_misc formats");
    }
    // Even a registry that cannot be written would hide the formats of a node that shares home's kernel.
    if formats.is_empty() || !maps_root().step("reading the sandbox's ID maps")? {
        return Ok(None);
    }

    let registry = match open_registry() {
        Ok(registry) => registry,
        Err(error) => {
            debug!("the sandbox cannot have its own binfmt_misc: {error}");
            return Ok(None);
        }
    };
    for (index, format) in formats.iter().enumerate() {
        let interpreter = presentable(&format.interpreter);
        registration(index, format)
            .and_then(|line| Ok(rustix::io::write(&registry, line.as_bytes())?))
            .step(format!("registering home's binfmt_misc format for {interpreter}"))?;
    }
    Ok(Some(registry))
}

fn maps_root() -> io::Result<bool> {
    let maps = [proc::read("self/uid_map")?, proc::read("self/gid_map")?];
    let starts_at_root = |extent: &str| extent.split_whitespace().next() == Some("0");
    Ok(maps.iter().all(|map| map.lines().any(starts_at_root)))
}

/// Opens the file `register` in a detached mount, which no path leads to.
fn open_registry() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("binfmt_misc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    rustix::fs::openat(mount, "register", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
}

/// Returns the text that registers `format`. Fails if a field could add others, such as flags.
fn registration(index: usize, format: &BinaryFormat) -> io::Result<String> {
    let escaped = |bytes: &[u8]| Vec::from_iter(bytes.iter().map(|byte| format!("\\x{byte:02x}"))).concat();
    let (kind, offset, pattern, mask) = match &format.signature {
        Signature::Extension(extension) => ("E", String::new(), extension.clone(), String::new()),
        Signature::Magic { offset, magic, mask } => ("M", offset.to_string(), escaped(magic), escaped(mask)),
    };
    let flags = if format.preserves_name { "P" } else { "" };

    let name = index.to_string();
    let fields = [
        "",
        &name,
        kind,
        &offset,
        &pattern,
        &mask,
        &format.interpreter,
        flags,
    ];
    match fields.iter().any(|field| field.contains([DELIMITER, '\0'])) {
        true => Err(Errno::EINVAL.into()),
        false => Ok(fields.join(&DELIMITER.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_cannot_add_others() {
        let line = |extension: &str, interpreter: &str| {
            let format = BinaryFormat {
                signature: Signature::Extension(extension.to_owned()),
                interpreter: interpreter.to_owned(),
                preserves_name: true,
            };
            registration(7, &format)
                .ok()
                .map(|line| line.replace(DELIMITER, "|"))
        };

        assert_eq!(line("x", "/a:F").as_deref(), Some("|7|E||x||/a:F|P"));
        assert_eq!(line("x", "/a\x01F"), None);
        assert_eq!(line("x\x01\x01/a\x01F", ""), None);
        assert_eq!(line("x", "/a\0"), None);
    }
}
