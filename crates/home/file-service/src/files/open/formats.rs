//! Recognizes the programs that only home's kernel can start.
//!
//! # Differences from Linux
//!
//! If the guest cannot move home, `execve` fails with `ENOEXEC` for a 32-bit program, `EACCES` for an
//! unreadable one, and `EOPNOTSUPP` for a snap or a format of `binfmt_misc`.
//!
//! Entries of `binfmt_misc` for scripts and native programs are ignored. The others apply to home's files and
//! links. A link's extension can count for all names of its file. A program of such a format fails with `ENOEXEC`
//! if the node has executed the file and then overwritten it in place.
//!
//! Home sees neither the files nor the links in a directory of the node, so a job with such directories takes
//! [the entries](formats_for_node) along.

use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::resources::{BinaryFormat, Signature};
use afield_linux::Pid;
use afield_loader::alignment;
use afield_programs::{SNAP_ADVICE, starts_snaps};
use rustix::io::Errno;

use super::{Inode, InodeIdentity, Result, Tree};
use crate::chain::Handle;

const REGISTRY: &str = "/proc/sys/fs/binfmt_misc";

/// The kernel's `BINPRM_BUF_SIZE`.
const HEAD_BYTES: usize = 256;

/// After `ENOEXEC` a shell would interpret the file, and after `EACCES` it would try the next one in `PATH`.
const NEEDS_HOME: Errno = Errno::OPNOTSUPP;

/// Fails if a node must not execute `file`. Returns whether a new link to it could change that.
pub(super) fn check(tree: &Tree, inode: &Inode, file: &dyn Handle, path: Result<PathBuf>) -> Result<bool> {
    let head: [u8; HEAD_BYTES] = read_head(file)?;
    // A path can exceed `PATH_MAX`.
    let path = path.unwrap_or_default();
    let path = path.as_os_str().as_bytes();

    let is_elf = head.starts_with(b"\x7fELF\x02");
    let is_native =
        is_elf && head[18..20] == afield_linux::arch::ELF_MACHINE.to_le_bytes() || head.starts_with(b"#!");
    let entries = if is_native { Some(Vec::new()) } else { registry() };
    let all = || entries.iter().flatten();
    let is_registered = |name: &[u8]| all().any(|entry| matches(entry, &head, name));
    let goes_by_name = all().any(|entry| matches!(entry.signature, Signature::Extension(_)));
    let is_foreign = match entries {
        Some(_) => is_registered(path) || goes_by_name && has_name(tree, inode, is_registered),
        // A container does not show the formats that apply to it.
        None => is_elf || head.starts_with(b"MZ"),
    };

    if head.starts_with(b"\x7fELF\x01") {
        // The sandbox's filter would reject its system calls.
        Err(Errno::NOEXEC)
    } else if starts_snaps(path) || is_foreign {
        Err(NEEDS_HOME)
    } else {
        Ok(goes_by_name)
    }
}

/// Fails if a node with pages of `page_bytes` cannot load `file`.
pub(super) fn check_alignment(file: &dyn Handle, page_bytes: u64) -> Result<()> {
    if alignment::is_stricter(page_bytes) {
        let head: [u8; alignment::HEAD_BYTES] = read_head(file)?;
        if alignment::is_misaligned(&head, page_bytes) {
            return Err(Errno::LIBBAD);
        }
    }
    Ok(())
}

fn read_head<const N: usize>(file: &dyn Handle) -> Result<[u8; N]> {
    let mut head = [0; N];
    match file.contents() {
        Some(contents) => contents.read(&mut head, 0),
        None => rustix::io::pread(file, &mut head, 0),
    }?;
    Ok(head)
}

/// Returns whether the node knows a link to `inode` whose name `is_wanted`. The kernel goes by the name that `execve` was given,
/// which the request lacks.
fn has_name(tree: &Tree, inode: &Inode, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
    let is_named = |inode: &Inode| {
        inode.name().is_some_and(|name| is_wanted(name.as_bytes()))
            || inode
                .other_names
                .lock()
                .iter()
                .any(|name| is_wanted(name.to_bytes()))
    };
    let leads_here = |link: &Inode| {
        let target = tree.resolve(
            Pid::NONE,
            tree.shown_path(link.id, None).as_os_str().as_bytes(),
            true,
        );
        target
            .and_then(|file| tree.layers().stat(&file))
            .is_ok_and(|stat| InodeIdentity::of(&stat) == inode.identity)
    };
    is_named(inode)
        || tree
            .inodes
            .symbolic_links()
            .iter()
            .any(|link| is_named(link) && leads_here(link))
}

/// Returns a function that explains, given a program's path, why opening it for `execve` has failed with `errno`.
pub(super) fn reason(errno: i32) -> Option<fn(&Path) -> &'static str> {
    match errno {
        libc::EACCES => {
            Some(|_| "may be executed but not read, and a node has to read what it executes (EACCES)")
        }
        libc::ENOEXEC => Some(|_| "is a 32-bit program, and nodes execute 64-bit ones (ENOEXEC)"),
        libc::ELIBBAD => Some(
            |_| "was linked for smaller pages than the node has; `-z max-page-size=65536` suits all (ELIBBAD)",
        ),
        _ if errno == NEEDS_HOME.raw_os_error() => {
            Some(|path| match starts_snaps(path.as_os_str().as_bytes()) {
                true => SNAP_ADVICE,
                false => "has a format that needs an interpreter from home's binfmt_misc",
            })
        }
        _ => None,
    }
}

/// Returns the formats for a node's kernel, oldest first.
pub fn formats_for_node() -> Vec<BinaryFormat> {
    // An emulated home has a format for afield's own architecture, which the node executes directly.
    let mut own_head = [0; HEAD_BYTES];
    if let Err(error) = fs::File::open("/proc/self/exe").and_then(|mut own| own.read_exact(&mut own_head)) {
        tracing::debug!("cannot read afield's own header: {error}");
    }

    let newest_first = registry().into_iter().flatten();
    newest_first
        .filter(|format| !matches(format, &own_head, b""))
        .rev()
        .collect()
}

/// Returns the enabled formats in the order in which the kernel tries them, or `None` if they cannot be listed.
fn registry() -> Option<Vec<BinaryFormat>> {
    let is_enabled = fs::read(Path::new(REGISTRY).join("status"))
        .ok()?
        .starts_with(b"enabled");

    let mut formats = Vec::new();
    for entry in fs::read_dir(REGISTRY).ok()?.filter(|_| is_enabled) {
        // `register` is not readable.
        let text = match entry.ok()?.path() {
            path if path.ends_with("register") => continue,
            path => afield_linux::proc::empty_if_gone(fs::read(path)).ok()?,
        };
        formats.extend(parse(&String::from_utf8_lossy(&text)));
    }
    Some(formats)
}

/// Parses an entry of the registry. Returns `None` if it is disabled or malformed.
fn parse(entry: &str) -> Option<BinaryFormat> {
    let entry = entry.strip_prefix("enabled\n")?;
    let field = |name: &str| entry.lines().find_map(|line| line.strip_prefix(name));
    let bytes = |digits: &str| -> Option<Vec<u8>> {
        let byte = |start: usize| u8::from_str_radix(digits.get(start..start + 2)?, 16).ok();
        (0..digits.len()).step_by(2).map(byte).collect()
    };

    let signature = match field("extension .") {
        Some(extension) => Signature::Extension(extension.to_owned()),
        None => Signature::Magic {
            offset: field("offset ")?.parse().ok()?,
            magic: bytes(field("magic ")?)?,
            mask: bytes(field("mask ").unwrap_or_default())?,
        },
    };
    Some(BinaryFormat {
        signature,
        interpreter: field("interpreter ")?.to_owned(),
        preserves_name: field("flags:")?.contains('P'),
    })
}

/// Returns whether the program at `path`, which starts with `head`, has `format`.
fn matches(format: &BinaryFormat, head: &[u8], path: &[u8]) -> bool {
    match &format.signature {
        Signature::Extension(extension) => path
            .strip_suffix(extension.as_bytes())
            .is_some_and(|stem| stem.ends_with(b".")),
        Signature::Magic { offset, magic, mask } => magic.iter().enumerate().all(|(index, wanted)| {
            head.get(usize::from(*offset) + index)
                .is_some_and(|byte| (byte ^ wanted) & mask.get(index).unwrap_or(&0xff) == 0)
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_match_the_masked_bytes_at_their_offset() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let (offset, magic, mask, flipped) = (
                random.usize(..9),
                random.u16(..),
                random.u16(..),
                1 << random.u8(..16),
            );
            let entry = format!(
                "enabled\ninterpreter /init\nflags: P\noffset {offset}\nmagic {magic:04x}\nmask {mask:04x}\n"
            );
            let head = [&vec![0; offset][..], &u16::to_be_bytes(magic ^ flipped)].concat();

            let format = parse(&entry).unwrap();
            assert_eq!(matches(&format, &head, b""), mask & flipped == 0, "{entry}");
            assert_eq!(parse(&entry.replace("enabled", "disabled")), None);
            assert!(!matches(&format, &head[..random.usize(..head.len())], b""));
        }
    }
}
