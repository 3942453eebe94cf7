//! The afield executable, which is uploaded to nodes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::OnceLock;

use flate2::Compression;
use flate2::write::GzEncoder;
use object::read::elf::{FileHeader, ProgramHeader};
use object::{LittleEndian, elf};
use ring::digest::{Context, SHA256};

use super::{SCRIPT, Task};

/// Size and SHA-256 hash of the running executable.
#[derive(Clone)]
pub struct Executable {
    bytes: u64,
    hash: String,
}

impl Executable {
    pub fn own() -> io::Result<Self> {
        static OWN: OnceLock<Executable> = OnceLock::new();
        let own = OWN.get().cloned().map_or_else(Self::measure, Ok)?;
        Ok(OWN.get_or_init(|| own).clone())
    }

    fn measure() -> io::Result<Self> {
        let mut file = File::open("/proc/self/exe")?;
        let mut head = vec![0; 4096];
        let count = file.read(&mut head)?;
        head.truncate(count);
        if has_interpreter(&head) {
            return Err(io::Error::other(
                "this program is linked dynamically, so a copy may not run elsewhere: build it with `cargo \
                 build --release`, which links it statically",
            ));
        }
        let mut context = Context::new(&SHA256);
        context.update(&head);
        let mut bytes = head.len() as u64;
        let mut piece = vec![0; 256 << 10];
        loop {
            let count = file.read(&mut piece)?;
            if count == 0 {
                break;
            }
            context.update(&piece[..count]);
            bytes += count as u64;
        }
        let hash = afield_text::hexadecimal(context.finish().as_ref());
        Ok(Self { bytes, hash })
    }

    /// Reads the running afield executable, for uploading to a node. The result is in gzip format if
    /// `compressed` is set.
    pub fn read(&self, compressed: bool) -> io::Result<Vec<u8>> {
        let bytes = std::fs::read("/proc/self/exe")?;
        if !compressed {
            return Ok(bytes);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&bytes)?;
        encoder.finish()
    }

    /// Returns the shell command that starts afield on a node. It is a single line, so that any login shell
    /// accepts it.
    pub fn script(&self, task: Task, apart: &str) -> String {
        let task = match task {
            Task::Bridge(home, Some(locator)) => {
                format!(r#"exec "$f" node --bridge {home} {apart} --resume={locator}"#)
            }
            Task::Bridge(home, None) => format!(r#"exec "$f" node --bridge {home} {apart}"#),
            Task::Doctor => r#"say report; exec "$f" doctor --json"#.to_owned(),
            Task::Purge(home) => format!(r#"say report; exec "$f" node --purge {home}"#),
            Task::Detached(home) => format!(r#"say report; exec "$f" node --detached {home}"#),
        };
        let script = SCRIPT
            .replace("@TASK@", &task)
            .replace("@MACHINE@", afield_linux::arch::NAME)
            .replace("@HASH@", &self.hash)
            .replace("@SIZE@", &self.bytes.to_string());
        // Some shells other than sh reject newlines inside quotes.
        format!("exec sh -c '{}'", script.replace('\n', " "))
    }
}

/// Returns whether an ELF file needs a dynamic linker (`PT_INTERP`).
///
/// # References
/// elf(5)
fn has_interpreter(head: &[u8]) -> bool {
    elf::FileHeader64::<LittleEndian>::parse(head)
        .and_then(|header| header.program_headers(LittleEndian, head))
        .unwrap_or_default()
        .iter()
        .any(|segment| segment.p_type(LittleEndian) == elf::PT_INTERP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_executables_are_detected() {
        let mut head = std::fs::read("/bin/sh").unwrap()[..4096].to_vec();
        assert!(has_interpreter(&head));
        // With this `e_phnum`, only `PT_PHDR` remains.
        head[56] = 1;
        assert!(!has_interpreter(&head));
        assert!(!has_interpreter(b"\x7fELF"));
        assert!(!has_interpreter(&[0xff; 100]));
    }
}
