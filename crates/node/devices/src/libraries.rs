//! Finds the shared libraries among a driver's files. Each gets the name that `ldconfig` would enter in the
//! dynamic linker's cache.

use std::path::{Path, PathBuf};

use crate::edits::Edits;
use crate::elf::{is_32_bit, soname};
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
            libraries.extend(in_directory(&mount.source.join(below), directory));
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

/// Returns the libraries in `source`, which guests see at `directory`.
pub(crate) fn in_directory(source: &Path, directory: &Path) -> Vec<Library> {
    let mut libraries = Vec::new();
    for file in entries(source).iter().filter(|file| is_library_name(file)) {
        let Some(name) = soname(file, name_of(file)) else {
            continue;
        };
        let path = directory.join(match file.with_file_name(&name).exists() {
            true => name.as_str(),
            false => name_of(file),
        });
        libraries.push(Library { name, path });
        if name_of(file).ends_with(".so") {
            libraries.push(Library {
                name: name_of(file).to_owned(),
                path: directory.join(name_of(file)),
            });
        }
    }
    libraries
}

fn is_library_name(path: &Path) -> bool {
    name_of(path).starts_with("lib") && name_of(path).contains(".so")
}
