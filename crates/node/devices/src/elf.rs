//! Reads the headers of a driver's libraries and programs. A file that is not a valid 64-bit one has none.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use object::elf::{self, FileHeader64};
use object::read::elf::{Dyn, FileHeader, ProgramHeader, SectionHeader};
use object::{LittleEndian, ReadCache, ReadRef};

use crate::name_of;

const SECTION_BYTES_MAX: u64 = 64 << 10;

fn open_regular(path: &Path) -> Option<File> {
    path.is_file().then(|| File::open(path).ok())?
}

pub(crate) fn is_32_bit(path: &Path) -> bool {
    let mut start = [0; 5];
    open_regular(path).is_some_and(|mut file| file.read_exact(&mut start).is_ok()) && start == *b"\x7fELF\x01"
}

/// Returns the `DT_SONAME` of a shared library, or `fallback` if it has none.
pub(crate) fn soname(path: &Path, fallback: &str) -> Option<String> {
    let name = dynamic_string(path, elf::DT_SONAME)?.unwrap_or_else(|| fallback.to_owned());
    (!name.is_empty() && name_of(Path::new(&name)) == name).then_some(name)
}

/// Returns a program's interpreter, and the directories in which that looks for libraries first.
pub(crate) fn loader_paths(path: &Path) -> Vec<PathBuf> {
    let lists = [elf::DT_RUNPATH, elf::DT_RPATH].map(|kind| dynamic_string(path, kind).flatten());
    let directories = lists
        .iter()
        .flatten()
        .flat_map(|list| list.split(':').map(PathBuf::from));
    interpreter(path).into_iter().chain(directories).collect()
}

fn interpreter(path: &Path) -> Option<PathBuf> {
    let data = &ReadCache::new(open_regular(path)?);
    let segments = FileHeader64::parse(data)
        .ok()?
        .program_headers(LittleEndian, data)
        .ok()?;
    let name = segments
        .iter()
        .find_map(|it| it.interpreter(LittleEndian, data).ok()?)?;
    Some(str::from_utf8(name).ok()?.into())
}

/// Returns the contents of a small section.
pub(crate) fn section(path: &Path, name: &str) -> Option<Vec<u8>> {
    let data = &ReadCache::new(open_regular(path)?);
    let sections = FileHeader64::parse(data)
        .ok()?
        .sections(LittleEndian, data)
        .ok()?;
    let (_, section) = sections.section_by_name(LittleEndian, name.as_bytes())?;
    let is_small = section.sh_size(LittleEndian) <= SECTION_BYTES_MAX;
    is_small.then(|| Some(section.data(LittleEndian, data).ok()?.to_vec()))?
}

/// Returns `Some(None)` for a valid file without that tag.
fn dynamic_string(path: &Path, kind: elf::DynamicTag) -> Option<Option<String>> {
    let data = &ReadCache::new(open_regular(path)?);
    let header = FileHeader64::<LittleEndian>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let segments = header.program_headers(endian, data).ok()?;
    let tags = segments
        .iter()
        .find_map(|segment| segment.dynamic(endian, data).ok()?)?;
    let value = |kind| {
        tags.iter()
            .find(|tag| tag.d_tag(endian) == kind)
            .map(|tag| tag.d_val(endian))
    };
    let Some(index) = value(kind) else {
        return Some(None);
    };

    let address = value(elf::DT_STRTAB)?.checked_add(index)?;
    let offset = segments
        .iter()
        .filter(|segment| segment.p_type(endian) == elf::PT_LOAD)
        .find_map(|segment| {
            let within = address.checked_sub(segment.p_vaddr(endian))?;
            let (start, size) = segment.file_range(endian);
            start.checked_add(within).filter(|_| within < size)
        })?;
    let text = str::from_utf8(data.read_bytes_at_until(offset..data.len().ok()?, 0).ok()?).ok()?;
    Some(Some(text.to_owned()))
}
