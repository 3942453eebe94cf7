//! Predicts the startup requests of a program that has no recorded earlier run, using its ELF file: the
//! interpreter, the libraries, and the paths that the loader will search.
//!
//! The result is only a guess. Whatever the files contain, the worst outcome is useless prefetching.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use afield_linux::arch::LINKER_CACHE_FLAGS;
use object::read::elf::{Dyn, FileHeader, ProgramHeader};
use object::{LittleEndian, ReadCache, ReadRef, elf};

/// Maximum number of path components that are followed, and of directories in a search path.
const DEPTH_MAX: usize = 64;

/// The first file that the dynamic loader checks.
const PRELOADED: &[u8] = b"/etc/ld.so.preload";

/// The dynamic loader's cache of library paths.
const CACHE: &[u8] = b"/etc/ld.so.cache";

/// Maximum size of the dynamic loader's `ld.so.cache`. A larger file is not used to find libraries to
/// prefetch.
const CACHE_BYTES_MAX: u64 = 4 << 20;

/// Directories that the dynamic loader searches for a library that is not in `ld.so.cache`.
const DIRECTORIES: [&[u8]; 4] = [b"/lib", b"/usr/lib", b"/lib64", b"/usr/lib64"];

/// Maximum number of shared libraries prefetched for one program.
const LIBRARIES_MAX: usize = 64;

/// Maximum size of an ELF dynamic section that is parsed to find a program's libraries. Each entry takes 16
/// bytes.
const DYNAMIC_BYTES_MAX: u64 = 64 << 10;

/// A predicted use of a path.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Access {
    pub path: Vec<u8>,
    pub operation: Operation,
}

/// What the kernel or the loader does with a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Looks up its last component.
    Name,
    /// Reads it as a symbolic link.
    Link,
    /// Opens the file, for `execve` if `executes`.
    Open { executes: bool },
    /// Reads or maps the file.
    Read,
}

/// The dependencies declared by an ELF file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Dependencies {
    interpreter: Option<Vec<u8>>,
    libraries: Vec<Vec<u8>>,
    /// Library search path, from `DT_RUNPATH` and `DT_RPATH`.
    directories: Vec<Vec<u8>>,
}

/// Predicts the file requests made when `program` starts.
pub fn predict_requests(program: &[u8]) -> Vec<Access> {
    let Some(needs) = dependencies(program) else {
        return Vec::new();
    };
    let mut process = Process::default();
    process.asks.file(program, true);

    if let Some(interpreter) = &needs.interpreter {
        process.asks.file(interpreter, true);
        process.asks.add(PRELOADED, Operation::Name);
        process.asks.file(CACHE, false);
        process.load(needs, open);
    }
    process.asks.list
}

/// Predicts the requests of a program that looks for the files `found`, and reads the files `read`.
pub fn predict_uses(found: &[String], read: &[String]) -> Vec<Access> {
    let mut asks = RequestList::default();
    for path in found {
        asks.resolve(path.as_bytes());
    }
    for path in read {
        asks.file(path.as_bytes(), false);
    }
    asks.list
}

/// The libraries that one process is expected to have loaded.
#[derive(Debug, Default)]
pub struct Process {
    asks: RequestList,
    libraries: HashSet<Vec<u8>>,
    /// The loader's cache, once it has been needed.
    cache: Option<HashMap<Vec<u8>, Vec<u8>>>,
}

impl Process {
    /// Predicts the requests for the further libraries that a `dlopen` of `path` brings. Files are read only through `open`.
    pub fn predict_dlopen(&mut self, path: &[u8], open: impl Fn(&[u8]) -> Option<File>) -> Vec<Access> {
        if let Some(needs) = open(path).and_then(|file| parse_dependencies(path, file)) {
            self.load(needs, open);
        }
        std::mem::take(&mut self.asks.list)
    }

    fn load(&mut self, needs: Dependencies, open: impl Fn(&[u8]) -> Option<File>) {
        let cache = self.cache.get_or_insert_with(|| read_cache().unwrap_or_default());
        let count_max = self.libraries.len() + LIBRARIES_MAX;
        let mut wanted = VecDeque::from([needs]);
        while let Some(needs) = wanted.pop_front() {
            for library in needs.libraries {
                if self.libraries.len() < count_max
                    && self.libraries.insert(library.clone())
                    && let Some(path) = find(&library, &needs.directories, cache, &mut self.asks)
                    && let Some(canonical) = self.asks.file(&path, false)
                {
                    wanted.extend(open(&canonical).and_then(|file| parse_dependencies(&canonical, file)));
                }
            }
        }
    }
}

/// Predicts the files that are opened when `program` starts.
pub fn startup_files(program: &[u8]) -> Vec<Vec<u8>> {
    let requests = predict_requests(program).into_iter();
    requests
        .filter(|entry| matches!(entry.operation, Operation::Open { .. }))
        .map(|entry| entry.path)
        .collect()
}

/// The file requests predicted for a program's startup, in order and without duplicates.
#[derive(Debug, Default)]
struct RequestList {
    list: Vec<Access>,
    known: HashSet<Access>,
}

impl RequestList {
    fn add(&mut self, path: &[u8], what: Operation) {
        let ask = Access {
            path: path.into(),
            operation: what,
        };
        if self.known.insert(ask.clone()) {
            self.list.push(ask);
        }
    }

    /// Predicts that a starting program will look up, open and read `path`, and records those requests for
    /// prefetching. Returns the file's canonical path, or `None` if the file does not exist.
    fn file(&mut self, path: &[u8], executes: bool) -> Option<Vec<u8>> {
        let canonical = self.resolve(path)?;
        self.add(&canonical, Operation::Open { executes });
        self.add(&canonical, Operation::Read);
        Some(canonical)
    }

    /// Predicts the lookups and symlink reads that a node will request to resolve `path`. Adds them to the
    /// requests to prefetch, and returns the canonical path.
    fn resolve(&mut self, path: &[u8]) -> Option<Vec<u8>> {
        let mut done = Vec::new();
        let mut left: VecDeque<Vec<u8>> = names(path).collect();

        for _ in 0..DEPTH_MAX {
            let Some(name) = left.pop_front() else {
                return Some(done);
            };
            match &name[..] {
                b".." => {
                    let at = done.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
                    done.truncate(at);
                    continue;
                }
                _ => {
                    done.push(b'/');
                    done.extend_from_slice(&name);
                }
            }
            self.add(&done, Operation::Name);
            let found = std::fs::symlink_metadata(path_of(&done)).ok()?;
            if !found.is_symlink() {
                continue;
            }
            self.add(&done, Operation::Link);
            let target = std::fs::read_link(path_of(&done))
                .ok()?
                .into_os_string()
                .into_vec();
            match target.first() {
                Some(b'/') => done.clear(),
                _ => done.truncate(done.iter().rposition(|byte| *byte == b'/').unwrap_or(0)),
            }
            names(&target).rev().for_each(|name| left.push_front(name));
        }
        None
    }
}

fn path_of(path: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(path))
}

fn names(path: &[u8]) -> impl DoubleEndedIterator<Item = Vec<u8>> {
    let names = path.split(|byte| *byte == b'/');
    names
        .filter(|name| !matches!(*name, b"" | b"."))
        .map(<[u8]>::to_vec)
}

/// Returns the path at which the loader will find a library.
fn find(
    library: &[u8],
    directories: &[Vec<u8>],
    cache: &HashMap<Vec<u8>, Vec<u8>>,
    asks: &mut RequestList,
) -> Option<Vec<u8>> {
    if library.contains(&b'/') {
        return library.starts_with(b"/").then(|| library.to_vec());
    }
    let within = |directory: &[u8]| [directory, b"/", library].concat();
    let is_there = |path: &Vec<u8>| path_of(path).exists();
    for directory in directories {
        let path = within(directory);
        if is_there(&path) {
            return Some(path);
        }
        asks.resolve(&path);
    }
    let cached = cache.get(library).filter(|path| is_there(path)).cloned();
    cached.or_else(|| DIRECTORIES.into_iter().map(within).find(is_there))
}

/// Parses a file's dependencies. Returns `None` unless it is a supported ELF file.
fn dependencies(path: &[u8]) -> Option<Dependencies> {
    parse_dependencies(path, open(path)?)
}

/// Opens a regular file. The path comes from a guest and may be a device, or a FIFO that blocks on open.
fn open(path: &[u8]) -> Option<File> {
    let is_file = |metadata: Metadata| metadata.is_file();
    std::fs::metadata(path_of(path))
        .is_ok_and(is_file)
        .then_some(())?;

    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY);
    let file = options.open(path_of(path)).ok()?;
    file.metadata().is_ok_and(is_file).then_some(file)
}

fn parse_dependencies(path: &[u8], file: File) -> Option<Dependencies> {
    let data = &ReadCache::new(file);
    let header = elf::FileHeader64::<LittleEndian>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    // Tables are read into memory, so their sizes must be bounded. `PN_XNUM` announces a 32-bit count.
    if header.e_phnum(endian) == elf::PN_XNUM {
        return None;
    }
    let segments = header.program_headers(endian, data).ok()?;
    let of_type = |kind| {
        segments
            .iter()
            .filter(move |segment| segment.p_type(endian) == kind)
    };
    let end = data.len().ok()?;
    let text_at = |offset: u64| Some(data.read_bytes_at_until(offset..end, 0).ok()?.to_vec());

    let mut needs = Dependencies::default();
    if let Some(interpreter) = of_type(elf::PT_INTERP).next() {
        needs.interpreter =
            Some(text_at(interpreter.p_offset(endian))?).filter(|text| text.starts_with(b"/"));
    }

    let tags = match of_type(elf::PT_DYNAMIC).next() {
        Some(segment) if segment.p_filesz(endian) <= DYNAMIC_BYTES_MAX => {
            segment.dynamic(endian, data).ok()??
        }
        _ => &[],
    };
    let values = |kind| {
        let tags = tags.iter().filter(move |tag| tag.d_tag(endian) == kind);
        tags.map(move |tag| tag.d_val(endian))
    };
    // `DT_STRTAB` holds a virtual address, not a file offset.
    let table = values(elf::DT_STRTAB).next().and_then(|address| {
        of_type(elf::PT_LOAD).find_map(|segment| {
            let within = address.checked_sub(segment.p_vaddr(endian))?;
            let (offset, size) = segment.file_range(endian);
            offset.checked_add(within).filter(|_| within < size)
        })
    });
    let Some(table) = table else { return Some(needs) };

    let text = |value: u64| text_at(table.checked_add(value)?);
    needs.libraries = values(elf::DT_NEEDED)
        .filter_map(text)
        .take(LIBRARIES_MAX)
        .collect();
    let lists = values(elf::DT_RUNPATH)
        .chain(values(elf::DT_RPATH))
        .filter_map(text);
    let at = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
    needs.directories = lists
        .flat_map(|list| {
            let each = list
                .split(|byte| *byte == b':')
                .map(|each| origin(each, &path[..at]));
            each.collect::<Vec<_>>()
        })
        .filter(|directory| directory.starts_with(b"/"))
        .take(DEPTH_MAX)
        .collect();
    Some(needs)
}

/// Expands a leading `$ORIGIN` in a search path entry.
fn origin(directory: &[u8], origin: &[u8]) -> Vec<u8> {
    for token in [&b"$ORIGIN"[..], b"${ORIGIN}"] {
        if let Some(rest) = directory.strip_prefix(token) {
            return [origin, rest].concat();
        }
    }
    directory.to_vec()
}

/// Reads the first path of each library from the loader's cache.
///
/// The `glibc-ld.so.cache1.1` format has a 48-byte header, in which a 32-bit entry count follows the 20-byte
/// magic and version. Each 24-byte entry starts with flags and the file offsets of the name and path.
fn read_cache() -> Option<HashMap<Vec<u8>, Vec<u8>>> {
    if std::fs::metadata(path_of(CACHE)).ok()?.len() > CACHE_BYTES_MAX {
        return None;
    }
    parse_cache(&std::fs::read(path_of(CACHE)).ok()?)
}

fn parse_cache(bytes: &[u8]) -> Option<HashMap<Vec<u8>, Vec<u8>>> {
    const NAME: &[u8] = b"glibc-ld.so.cache1.1";
    const HEAD_BYTES: usize = 48;
    const ENTRY_BYTES: usize = 24;

    let word = |at: usize| {
        let bytes = bytes.get(at..)?.first_chunk()?;
        Some(u32::from_ne_bytes(*bytes))
    };
    let text = |at: usize| bytes.get(at..)?.split(|byte| *byte == 0).next();
    if !bytes.starts_with(NAME) {
        return None;
    }

    let count = word(NAME.len())? as usize;
    let entries = bytes
        .get(HEAD_BYTES..)?
        .as_chunks::<ENTRY_BYTES>()
        .0
        .iter()
        .take(count);
    let mut found = HashMap::new();
    for number in 0..entries.len() {
        let at = HEAD_BYTES + number * ENTRY_BYTES;
        if word(at) != Some(LINKER_CACHE_FLAGS) {
            continue;
        }
        let (name, path) = (text(word(at + 4)? as usize)?, text(word(at + 8)? as usize)?);
        found.entry(name.to_vec()).or_insert_with(|| path.to_vec());
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(asks: &[Access], what: impl Fn(&Operation) -> bool) -> Vec<String> {
        let asks = asks.iter().filter(|ask| what(&ask.operation));
        asks.map(|ask| String::from_utf8_lossy(&ask.path).into_owned())
            .collect()
    }

    #[test]
    fn a_program_needs_its_loader_and_its_libraries() {
        let shell = std::fs::canonicalize("/bin/sh").unwrap();
        let asks = predict_requests(shell.as_os_str().as_bytes());
        let executed = paths(&asks, |what| *what == Operation::Open { executes: true });
        assert!(
            executed.len() == 2 && executed[1].contains("/ld-"),
            "{executed:?}"
        );
        let opened = paths(&asks, |what| *what == Operation::Open { executes: false });
        assert!(
            opened.iter().any(|path| path.contains("/libc.so.6")),
            "{opened:?}"
        );
        // All paths are canonical.
        for path in opened.iter().chain(&executed) {
            assert_eq!(std::fs::canonicalize(path).unwrap().as_os_str(), path.as_str());
        }
        assert!(self::predict_requests(b"/etc/passwd").is_empty());
        assert!(self::predict_requests(b"/nosuch").is_empty());
    }

    /// The dependency parser tolerates FIFOs, devices and ELF headers that claim huge sizes. This matters
    /// because a guest can name any file as a library.
    #[test]
    fn arbitrary_library_files_are_tolerated() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("library");
        let name = path.as_os_str().as_bytes();
        let (fifo, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR);
        rustix::fs::mknodat(rustix::fs::CWD, &path, fifo, mode, 0).unwrap();
        assert_eq!(dependencies(name), None);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(dependencies(b"/dev/zero"), None);

        const BYTES: u64 = 1 << 42;
        let mut program = std::fs::read("/bin/sh").unwrap();
        let header = elf::FileHeader64::<LittleEndian>::parse(&program[..]).unwrap();
        let segments = header.program_headers(LittleEndian, &program[..]).unwrap();
        let dynamic = segments
            .iter()
            .find(|segment| segment.p_type(LittleEndian) == elf::PT_DYNAMIC)
            .expect("a dynamic program");
        let at = (&raw const dynamic.p_filesz).addr() - program.as_ptr().addr();
        assert!(
            !dependencies(program_of(&path, &program, 0))
                .unwrap()
                .libraries
                .is_empty()
        );
        program[at..at + 8].copy_from_slice(&(BYTES - (1 << 30)).to_le_bytes());
        assert_eq!(
            dependencies(program_of(&path, &program, BYTES))
                .unwrap()
                .libraries,
            [] as [Vec<u8>; 0]
        );
    }

    /// Writes `program` to `path` and extends the file to at least `length` bytes.
    fn program_of<'a>(path: &'a Path, program: &[u8], length: u64) -> &'a [u8] {
        std::fs::write(path, program).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        file.set_len(length.max(program.len() as u64)).unwrap();
        path.as_os_str().as_bytes()
    }

    #[test]
    fn arbitrary_bytes_are_tolerated() {
        let good = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("program");
        for at in (0..4096).step_by(7) {
            let mut bad = good[..64 << 10].to_vec();
            for byte in &mut bad[at..at + 9] {
                *byte = byte.wrapping_mul(37).wrapping_add(91);
            }
            std::fs::write(&path, &bad).unwrap();
            let _ = dependencies(path.as_os_str().as_bytes());
        }
        std::fs::remove_file(&path).unwrap();
        let mut cache = b"glibc-ld.so.cache1.1".to_vec();
        cache.resize(200, 0xff);
        assert!(parse_cache(&cache).is_some_and(|found| found.is_empty()));
        assert!(parse_cache(b"").is_none());
    }
}
