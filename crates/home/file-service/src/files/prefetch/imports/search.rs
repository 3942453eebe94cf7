//! Resolves module names as Python does, and adds their files to a round.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;

use afield_link::contents::{CHUNK_BYTES, chunk_count};
use afield_loader::startup::{Operation, Process};
use rustix::fs::{Mode, OFlags};

use super::PENDING_MAX;
use super::layout::{self, BYTECODE_CACHE, ENTRY_POINTS, Form, Installation, METADATA_SUFFIX};
use super::statements::{self, Name};
use crate::files::inodes::stat_descriptor;
use crate::files::lock_memory::open_unleased;
use crate::files::prefetch::packages::BYTES_MAX;
use crate::files::prefetch::round::{ATTRIBUTES_MAX, Round};
use crate::files::prefetch::traces::{Program, TraceEntry, TracedOperation};
use crate::files::prefetch::{DEPTH_MAX, Prefetcher, TRACES};
use crate::files::{CachePolicy, quiet};

/// Maximum size of the files that one search has the node get. It leaves room for the node's own read-ahead.
const FETCHED_BYTES_MAX: u64 = 12 << 20;

/// Maximum number of names that one search tries. Most are attributes, which cost only a lookup in a table.
const TRIED_MAX: usize = 1 << 15;

/// The size up to which a file is fetched whole. Of a larger library, the loader's first read brings more.
const WHOLE_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of a file that is hashed on a guess.
const HASHED_BYTES_MAX: u64 = 32 << 20;

/// The size of the beginning of a source in which imports are sought.
const SOURCE_BYTES_MAX: u64 = 256 << 10;

/// Maximum size of a package's listing.
const LISTING_BYTES_MAX: usize = 256 << 10;

/// The number of entries up to which a root is listed with attributes. Each saves a wait if a program imports that module.
const ROOT_ENTRIES_MAX: usize = 512;

/// A package, or a root.
struct Directory {
    path: String,
    inode: u64,
    /// The entries that may be packages.
    packages: HashSet<Box<str>>,
    /// The file of each module.
    modules: HashMap<Box<str>, (Form, Box<str>)>,
}

/// The files of a module.
struct Module {
    /// The one that Python opens.
    file: u64,
    path: String,
    /// The inode ID and the path of its source. An extension module has none.
    source: Option<(u64, String)>,
}

pub(super) struct Search<'a> {
    pub(super) round: Round<'a>,
    pub(super) installation: Installation,
    /// The names to try, with the next at the end.
    pub(super) pending: Vec<Name>,
    prefetcher: &'a Prefetcher,
    program: &'a Program,
    tried: HashSet<Name>,
    /// The directories by path, or `None` for what is none.
    directories: HashMap<String, Option<Rc<Directory>>>,
    process: Process,
    fetched_bytes: u64,
}

/// Opens the regular file behind `descriptor`, if reading it leaves its atime unchanged.
fn open_unnoticed(cache: &CachePolicy, descriptor: impl AsFd) -> Option<File> {
    let (descriptor, stat) = (descriptor.as_fd(), stat_descriptor(descriptor.as_fd()).ok()?);
    (u32::from(stat.stx_mode) & libc::S_IFMT == libc::S_IFREG).then_some(())?;
    let plain = || {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let is_stable = cache.is_atime_stable(&stat);
        is_stable.then(|| open_unleased(descriptor, flags).ok())?
    };
    quiet::reopen(descriptor).or_else(plain).map(File::from)
}

fn entry(path: &[u8], operation: TracedOperation) -> TraceEntry {
    let path = path.into();
    TraceEntry { path, operation }
}

impl<'a> Search<'a> {
    pub(super) fn new(
        round: Round<'a>,
        program: &'a Program,
        installation: Installation,
        pending: Vec<Name>,
    ) -> Self {
        Self {
            prefetcher: round.prefetcher,
            round,
            installation,
            pending,
            program,
            tried: HashSet::new(),
            directories: HashMap::new(),
            process: Process::default(),
            fetched_bytes: 0,
        }
    }

    /// Starts at the module that a guest has missed. Returns false if the file that it has `opened` is not the one that an import
    /// reads, as when it prints a traceback.
    pub(super) fn begin(&mut self, name: &Name, opened: Option<u64>) -> bool {
        let is_foreseen = !self.pending.is_empty();
        let found = self
            .find(name)
            .and_then(|(directory, stem)| Some((self.module(&directory, &stem)?, directory)));
        let Some((module, directory)) = found.filter(|(it, _)| opened.is_none_or(|file| file == it.file))
        else {
            return false;
        };

        self.tried.insert(name.clone());
        self.prefetcher.note_unfollowed(module.file);
        self.follow(name, &module);
        let is_package = !self.installation.roots.contains(&directory.path);
        if is_package && !is_foreseen && self.prefetcher.imports.lock().miss(directory.inode) {
            self.send_neighbors(&directory);
        }
        true
    }

    /// Tries the next name. Returns false if there is none, or a limit is reached.
    pub(super) fn step(&mut self) -> bool {
        let has_room = self.prefetcher.has_room(&self.round)
            && self.fetched_bytes < FETCHED_BYTES_MAX
            && self.tried.len() < TRIED_MAX;
        let Some(name) = self.pending.pop_if(|_| has_room) else {
            return false;
        };

        if !layout::is_frozen(&name)
            && self.tried.insert(name.clone())
            && let Some((directory, stem)) = self.find(&name)
            && let Some(module) = self.module(&directory, &stem)
        {
            self.follow(&name, &module);
        }
        true
    }

    /// Returns the directory with the file of the module `name`, and that file's stem.
    fn find(&mut self, name: &str) -> Option<(Rc<Directory>, Box<str>)> {
        let mut parts = name.split('.');
        let mut stem = parts.next()?;
        let roots = self.installation.roots.clone();
        let mut roots = roots.into_iter().filter_map(|root| self.directory(root));
        let mut directory = roots.find(|it| it.packages.contains(stem) || it.modules.contains_key(stem))?;
        for part in parts {
            directory = self.package(&directory, stem)?;
            stem = part;
        }

        let package = self.package(&directory, stem);
        match package.filter(|package| package.modules.contains_key("__init__")) {
            Some(package) => Some((package, "__init__".into())),
            None => Some((directory, stem.into())),
        }
    }

    fn package(&mut self, parent: &Directory, name: &str) -> Option<Rc<Directory>> {
        let name = parent.packages.get(name)?;
        self.directory(format!("{}/{name}", parent.path))
    }

    fn directory(&mut self, path: String) -> Option<Rc<Directory>> {
        if let Some(known) = self.directories.get(&path) {
            return known.clone();
        }
        let directory = self.read_directory(&path).map(Rc::new);
        self.directories.insert(path, directory.clone());
        directory
    }

    /// Reads a directory, and sends what Python needs to search it.
    fn read_directory(&mut self, path: &str) -> Option<Directory> {
        let inode = self.resolve(path.as_bytes())?;
        let names = self.round.names(inode, LISTING_BYTES_MAX)?;
        if !self.is_open(inode) {
            self.prefetcher
                .enter_again(&mut self.round, Some(self.program), inode);
        }
        let is_root = self.installation.roots.iter().any(|root| root == path);
        if is_root && self.prefetcher.imports.lock().listed_roots.insert(inode) {
            self.round
                .list_within(inode, ATTRIBUTES_MAX + 1..=ROOT_ENTRIES_MAX);
        }

        let mut directory = Directory {
            path: path.into(),
            inode,
            packages: HashSet::new(),
            modules: HashMap::new(),
        };
        for name in names.iter().filter_map(|name| str::from_utf8(name).ok()) {
            match self.installation.classify(name) {
                None if !name.contains('.') => _ = directory.packages.insert(name.into()),
                // Python prefers an extension module to a source.
                Some((stem, form @ Form::Extension)) => {
                    _ = directory.modules.insert(stem.into(), (form, name.into()))
                }
                Some((stem, form @ Form::Source)) => {
                    _ = directory
                        .modules
                        .entry(stem.into())
                        .or_insert((form, name.into()))
                }
                None | Some((_, Form::Bytecode)) => {}
            }
        }
        Some(directory)
    }

    /// Sends the lookups on the way to `path`. Returns its inode ID, unless it is on a shared file system.
    fn resolve(&mut self, path: &[u8]) -> Option<u64> {
        let inode = self.round.resolve(path, DEPTH_MAX)?;
        (!self.round.files.tree.inodes.get(inode).ok()?.is_shared()).then_some(inode)
    }

    /// Sends the lookups with which Python chooses the file of the module `stem`.
    fn module(&mut self, directory: &Directory, stem: &str) -> Option<Module> {
        let (form, name) = directory.modules.get(stem)?;
        let path = format!("{}/{name}", directory.path);
        let file = self.resolve(path.as_bytes())?;
        let source = (*form == Form::Source).then(|| (file, path.clone()));

        if source.is_some() && directory.packages.contains(BYTECODE_CACHE) {
            let path = self.installation.bytecode(&directory.path, stem);
            let bytecode = self.resolve(path.as_bytes());
            if let Some(file) = bytecode.filter(|bytecode| self.is_current(*bytecode, file) == Some(true)) {
                return Some(Module { file, path, source });
            }
        }
        Some(Module { file, path, source })
    }

    fn is_current(&self, bytecode: u64, source: u64) -> Option<bool> {
        let (tree, mut header) = (&self.round.files.tree, [0; 16]);
        let source = tree.stat(&tree.inodes.get(source).ok()?).ok()?;
        self.open(bytecode)?.read_exact(&mut header).ok()?;
        Some(layout::is_current(
            &header,
            source.stx_mtime.tv_sec,
            source.stx_size,
        ))
    }

    fn open(&self, inode: u64) -> Option<File> {
        let files = self.round.files;
        open_unnoticed(&files.cache, &*files.tree.descriptor(inode).ok()?)
    }

    fn is_open(&self, inode: u64) -> bool {
        self.round
            .files
            .tree
            .inodes
            .get(inode)
            .is_ok_and(|inode| inode.is_open())
    }

    /// Sends a module, and queues what it imports. If the node has it open, that has happened already.
    fn follow(&mut self, name: &str, module: &Module) -> Option<()> {
        let is_unfollowed = self.prefetcher.imports.lock().unfollowed.remove(&module.file);
        if !self.send_module(module) && !is_unfollowed {
            return None;
        }

        let Some((source, path)) = &module.source else {
            return self.is_open(module.file).then(|| self.send_libraries(module));
        };
        let mut text = Vec::new();
        self.open(*source)?
            .take(SOURCE_BYTES_MAX)
            .read_to_end(&mut text)
            .ok()?;
        let package = match path.ends_with("/__init__.py") {
            true => name,
            false => name.rsplit_once('.').map_or("", |(package, _)| package),
        };

        let mut names = statements::imports(&text, package);
        names.retain(|name| !self.tried.contains(name));
        names.truncate(PENDING_MAX.saturating_sub(self.pending.len()));
        self.pending.extend(names.into_iter().rev());
        Some(())
    }

    fn send_module(&mut self, module: &Module) -> bool {
        let source = module.source.iter().filter(|(source, _)| *source != module.file);
        let lookup = source.map(|(_, path)| entry(path.as_bytes(), TracedOperation::Name));
        let lookup: Vec<_> = lookup.collect();
        let is_bytecode = !lookup.is_empty();
        let is_sent = self
            .send_file(module.file, module.path.as_bytes(), lookup)
            .is_some();

        // Python and the loader examine these files again after reading them. The node asks for that if a read may change the atime.
        let files = self.round.files;
        let is_stable = || {
            files
                .tree
                .inodes
                .get(module.file)
                .is_ok_and(|it| files.cache.has_stable_atime(&it))
        };
        if is_sent && !is_bytecode && !is_stable() {
            self.round.attributes(module.file);
        }
        is_sent
    }

    /// Sends the entry points of all distributions in `root`. A program that looks for plugins reads each.
    pub(super) fn send_entry_points(&mut self, root: &str) -> Option<()> {
        let inode = self.resolve(root.as_bytes())?;
        let mut names = self.round.names(inode, LISTING_BYTES_MAX)?;
        names.retain(|name| name.ends_with(METADATA_SUFFIX.as_bytes()));
        for name in names.into_iter().take(ROOT_ENTRIES_MAX) {
            let path = [root.as_bytes(), &name, ENTRY_POINTS.as_bytes()].join(&b'/');
            if !self.prefetcher.has_room(&self.round) {
                break;
            }
            if let Some(file) = self.resolve(&path) {
                self.send_file(file, &path, Vec::new());
            } else {
                TRACES
                    .lock()
                    .add(self.program, entry(&path, TracedOperation::Name));
            }
        }
        Some(())
    }

    /// Sends the open of a file that the node does not have open. `companions` join the trace with it.
    fn send_file(&mut self, inode: u64, path: &[u8], companions: Vec<TraceEntry>) -> Option<()> {
        if self.is_open(inode) || !self.prefetcher.has_room(&self.round) {
            return None;
        }

        let file = self.open(inode)?;
        let bytes = match file.metadata().ok()?.len() {
            size @ ..=WHOLE_BYTES_MAX => size,
            ..=HASHED_BYTES_MAX => CHUNK_BYTES as u64,
            _ => return None,
        };
        let pieces = chunk_count(bytes) as u32;
        let handle = self.round.open_by_hash(inode, &file, pieces)?;
        self.round.suspend(handle, inode);
        self.fetched_bytes += bytes;
        self.prefetcher
            .expect_open(Some(self.program), inode, path.into(), Some(pieces), companions);
        Some(())
    }

    /// Sends what the dynamic loader needs for an extension module.
    fn send_libraries(&mut self, module: &Module) {
        let cache = &self.round.files.cache;
        let open = |path: &[u8]| {
            let descriptor = rustix::fs::open(
                OsStr::from_bytes(path),
                OFlags::PATH | OFlags::CLOEXEC,
                Mode::empty(),
            );
            open_unnoticed(cache, descriptor.ok()?)
        };

        let mut lookups = Vec::new();
        for access in self.process.predict_dlopen(module.path.as_bytes(), open) {
            let path = &access.path[..];
            match (access.operation, self.resolve(path)) {
                (Operation::Name, _) => lookups.push(entry(path, TracedOperation::Name)),
                (Operation::Link, Some(link)) if self.round.read_link(link).is_some() => {
                    lookups.push(entry(path, TracedOperation::Link));
                }
                (Operation::Open { .. }, Some(file)) => {
                    _ = self.send_file(file, path, std::mem::take(&mut lookups))
                }
                _ => {}
            }
        }
    }

    /// Sends the smallest modules of a package that the node lacks. Their size bounds the loss, as for any other package.
    fn send_neighbors(&mut self, directory: &Directory) {
        let is_ordinary = |stem: &str| !stem.starts_with("__") && !stem.contains("test");
        let stems = directory
            .modules
            .keys()
            .filter(|stem| is_ordinary(stem))
            .take(ATTRIBUTES_MAX);
        let mut modules: Vec<Module> = stems.filter_map(|stem| self.module(directory, stem)).collect();
        modules.retain(|module| !self.is_open(module.file));

        let tree = &self.round.files.tree;
        let size = |module: &Module| Some(tree.stat(&tree.inodes.get(module.file).ok()?).ok()?.stx_size);
        let mut modules: Vec<_> = modules.iter().filter_map(|it| Some((size(it)?, it))).collect();
        modules.sort_unstable_by_key(|(size, module)| (*size, module.file));

        let limit = self.fetched_bytes + BYTES_MAX as u64;
        for (size, module) in modules {
            if self.fetched_bytes.saturating_add(size) <= limit && self.send_module(module) {
                self.prefetcher.note_unfollowed(module.file);
            }
        }
    }
}
