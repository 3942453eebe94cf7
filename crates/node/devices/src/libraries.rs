//! Finds the shared libraries among a driver's files. Each gets the name that `ldconfig` would enter in the
//! dynamic linker's cache.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use object::read::elf::{Dyn, FileHeader, ProgramHeader};
use object::{LittleEndian, ReadCache, ReadRef, elf};

use crate::edits::Edits;
use crate::{entries, name_of};

/// An entry for the dynamic linker's cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Library {
    /// The name by which programs load this shared library, such as `libcuda.so.1`.
    pub name: String,
    /// The path at which guests see this shared library.
    pub path: PathBuf,
}

/// Returns the shared libraries among a driver's files. `edits` lists the files to add to the sandbox. This
/// function removes the 32-bit libraries from it, and adds a symbolic link for each soname.
pub(crate) fn collect(edits: &mut Edits) -> Vec<Library> {
    // One distribution's directory for 32-bit libraries is another's for 64-bit ones, and jobs need only the latter.
    edits
        .mounts
        .retain(|mount| !(is_library_name(&mount.target) && is_32_bit(&mount.source)));
    let mut libraries = Vec::new();
    for mount in &edits.mounts {
        if is_library_name(&mount.target)
            && let Some(name) = soname(&mount.source, name_of(&mount.target))
        {
            let path = mount.target.with_file_name(&name);
            edits.links.push((path.clone(), name_of(&mount.target).into()));
            libraries.push(Library { name, path });
        }
        for directory in &edits.library_directories {
            let Ok(below) = directory.strip_prefix(&mount.target) else {
                continue;
            };
            for file in entries(mount.source.join(below))
                .iter()
                .filter(|file| is_library_name(file))
            {
                let Some(name) = soname(file, name_of(file)) else {
                    continue;
                };
                let path = directory.join(if file.with_file_name(&name).exists() {
                    name.as_str()
                } else {
                    name_of(file)
                });
                libraries.push(Library { name, path });
                if name_of(file).ends_with(".so") {
                    libraries.push(Library {
                        name: name_of(file).to_owned(),
                        path: directory.join(name_of(file)),
                    });
                }
            }
        }
    }
    // Links such as `libcuda.so`, which programs pass to `dlopen`.
    for (path, target) in edits.links.iter().filter(|(path, _)| is_library_name(path)) {
        let target = path.with_file_name(target);
        if libraries.iter().any(|library| library.path == target)
            || edits.mounts.iter().any(|mount| mount.target == target)
        {
            libraries.push(Library {
                name: name_of(path).to_owned(),
                path: path.clone(),
            });
        }
    }
    libraries.sort_by(|one, other| one.name.cmp(&other.name));
    libraries.dedup_by(|later, first| later.name == first.name);
    libraries
}

fn is_library_name(path: &Path) -> bool {
    name_of(path).starts_with("lib") && name_of(path).contains(".so")
}

fn open_regular(path: &Path) -> Option<File> {
    path.is_file().then(|| File::open(path).ok())?
}

fn is_32_bit(path: &Path) -> bool {
    let mut start = [0; 5];
    open_regular(path).is_some_and(|mut file| file.read_exact(&mut start).is_ok()) && start == *b"\x7fELF\x01"
}

/// Returns the `DT_SONAME` of a 64-bit shared library, or `fallback` if it has none.
fn soname(path: &Path, fallback: &str) -> Option<String> {
    let data = &ReadCache::new(open_regular(path)?);
    let header = elf::FileHeader64::<LittleEndian>::parse(data).ok()?;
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
    let Some(index) = value(elf::DT_SONAME) else {
        return Some(fallback.to_owned());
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
    let name = std::str::from_utf8(data.read_bytes_at_until(offset..data.len().ok()?, 0).ok()?).ok()?;
    (!name.is_empty() && name_of(Path::new(name)) == name).then(|| name.to_owned())
}
