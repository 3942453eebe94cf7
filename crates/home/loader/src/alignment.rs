//! Recognizes ELF files that were linked for smaller pages than a node's.
//!
//! The kernel notices that only after it has replaced the caller of `execve`, which then dies of `SIGSEGV`.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use object::read::elf::{FileHeader, ProgramHeader};
use object::{LittleEndian, elf};

/// The start of a file in which its program headers are sought.
pub const HEAD_BYTES: usize = 4096;

/// Returns whether a node with such pages may be unable to load a file that home can.
pub fn is_stricter(page_bytes: u64) -> bool {
    page_bytes > afield_linux::arch::page_bytes()
}

/// Returns whether a node can load `program`, and the libraries that its headers lead to.
pub fn can_start(program: &[u8], page_bytes: u64) -> bool {
    let is_loadable = |path: &Vec<u8>| {
        let mut head = [0; HEAD_BYTES];
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
            .open(OsStr::from_bytes(path));
        file.and_then(|file| file.read_at(&mut head, 0)).is_ok() && !is_misaligned(&head, page_bytes)
    };
    !is_stricter(page_bytes) || crate::startup::startup_files(program).iter().all(is_loadable)
}

/// Returns whether `head` starts an ELF file with a segment that cannot be mapped, or would replace the end of another.
pub fn is_misaligned(head: &[u8], page_bytes: u64) -> bool {
    let endian = LittleEndian;
    let headers = elf::FileHeader64::<LittleEndian>::parse(head)
        .and_then(|header| header.program_headers(endian, head));
    let mut segments = headers
        .unwrap_or_default()
        .iter()
        .filter(|segment| segment.p_type(endian) == elf::PT_LOAD);

    let mut previous_end = 0;
    segments.any(|segment| {
        let address = segment.p_vaddr(endian);
        let within = address % page_bytes;
        let overlaps = address - within < previous_end;
        previous_end = address.saturating_add(segment.p_memsz(endian));
        segment.p_align(endian) < page_bytes && (overlaps || within != segment.p_offset(endian) % page_bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_needs_pages_that_keep_its_segments_apart() {
        let shell = std::fs::read("/bin/sh").unwrap();
        assert!(!is_misaligned(&shell, afield_linux::arch::page_bytes()));
        assert!(is_misaligned(&shell, 1 << 30) && !can_start(b"/bin/sh", 1 << 30));

        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let mut head = shell[..random.usize(1..HEAD_BYTES)].to_vec();
            let place = random.usize(..head.len().min(512));
            head[place..].iter_mut().take(8).for_each(|byte| *byte = !*byte);
            assert!(!is_misaligned(&head, 1 << 30) || head.starts_with(b"\x7fELF"));
        }
    }
}
