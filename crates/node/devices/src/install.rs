//! Adds a node's devices and their drivers to a sandbox whose root is home's file tree.
//!
//! The sandbox's init process bind-mounts the node's files. It opens them with `open_tree` before changing
//! its root, and attaches them afterwards. Parent directories are resolved through home's symbolic links.
//!
//! Nothing is created at home. Mount points, links and missing directories exist only in the node's FUSE
//! server ([`afield_fuse_device::grafts`]).
//!
//! `/etc/ld.so.cache` is home's as of the job's start, plus the driver's libraries. `/dev` shows only the lent GPUs.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use afield_fuse_device::grafts::{Graft, GraftKind};
use afield_guests::sys::inodes::fuse_inode_of;
use afield_guests::sys::namespaces::{mount, unshare};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use crate::edits::{Bind, required_access};
use crate::libraries::Library;
use crate::linker_cache::{self, LinkerCache};
use crate::loan::Devices;
use crate::sys::{restrict_tree, set_attributes};
use crate::{Loan, compatibility};

/// Maximum number of bytes read from home's linker cache.
const CACHE_BYTES_MAX: u64 = 16 << 20;

const UNKNOWN_CACHE: &str = "afield does not know its format; run `ldconfig` at home, or upgrade afield";

const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// A device's file could not be added to the sandbox.
#[derive(Debug, thiserror::Error)]
#[error("cannot provide {} to the job", path.display())]
pub struct InstallError {
    pub path: PathBuf,
    pub source: io::Error,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> InstallError {
    |source| InstallError {
        path: path.to_owned(),
        source,
    }
}

/// Returns a detached bind mount of `path`, read-only unless `is_writable` is set. A read-only mount of a
/// device file still allows writes to the device, but prevents changes to the file's mode.
fn detach(path: &Path, is_writable: bool) -> io::Result<OwnedFd> {
    let tree = clone_tree(CWD, path)?;
    restrict_tree(&tree, is_writable)?;
    Ok(tree)
}

pub(crate) fn clone_tree(directory: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_EMPTY_PATH;
    Ok(rustix::mount::open_tree(directory, path, flags)?)
}

/// Recreates the device `files` with mode 0666, and returns them as detached mounts keyed by sandbox path.
/// This is needed when the node daemon runs as root, because its guests then have user IDs with no rights to
/// the originals.
pub(crate) fn copy_device_files(files: &[Bind]) -> io::Result<HashMap<PathBuf, OwnedFd>> {
    let originals = files
        .iter()
        .map(|file| fs::metadata(&file.source))
        .collect::<io::Result<Vec<_>>>()?;
    let copy = || -> io::Result<HashMap<PathBuf, OwnedFd>> {
        unshare(libc::CLONE_NEWNS)?;
        mount(c"", c"/", c"", libc::MS_REC | libc::MS_PRIVATE, c"")?;
        mount(c"afield", c"/tmp", c"tmpfs", 0, c"mode=700")?;
        let mut copies = HashMap::new();
        for (index, (file, original)) in files.iter().zip(&originals).enumerate() {
            let path = PathBuf::from(format!("/tmp/{index}"));
            rustix::fs::mknodat(
                CWD,
                &path,
                FileType::from_raw_mode(original.mode()),
                Mode::empty(),
                original.rdev(),
            )?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
            copies.insert(file.target.clone(), detach(&path, false)?);
        }
        Ok(copies)
    };
    // The mount namespace ends with the thread.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, copy)?;
        thread
            .join()
            .map_err(|_| io::Error::other("the thread panicked"))?
    })
}

/// The node's device and driver files that a job needs, held as detached bind mounts until they are attached
/// in its sandbox.
#[derive(Debug)]
pub struct Sources<'a> {
    loan: &'a Loan,
    /// The sandbox path and detached bind mount of each device or driver file. A directory comes before the
    /// files below it.
    trees: Vec<(&'a Path, OwnedFd)>,
}

impl<'a> Sources<'a> {
    /// Creates a detached bind mount for each device and driver file in `loan`. The caller must have its own
    /// mount namespace, in which the node's files are still visible.
    pub fn open(loan: &'a Loan) -> Result<Self, InstallError> {
        let edits = &loan.devices.edits;
        let mut binds: Vec<&Bind> = edits.device_files.iter().chain(&edits.mounts).collect();
        binds.sort();
        binds.dedup_by(|later, first| later.target == first.target);
        let mut trees = Vec::new();
        for bind in binds {
            let tree = match loan.copies.get(&bind.target) {
                Some(copy) => copy.try_clone(),
                None => detach(&bind.source, bind.is_writable),
            };
            trees.push((bind.target.as_path(), tree.map_err(at(&bind.source))?));
        }
        for directory in &loan.directories {
            trees.push((
                directory.request.target(),
                directory.detach().map_err(at(&directory.source))?,
            ));
        }
        Ok(Self { loan, trees })
    }

    /// Returns the descriptors that must stay open until [`install`](Self::install) is called.
    pub fn descriptors(&self) -> Vec<RawFd> {
        self.trees.iter().map(|(_, tree)| tree.as_raw_fd()).collect()
    }

    /// Mounts the node's device and driver files in the sandbox, which must be the caller's root directory.
    ///
    /// `scratch` is a node-local directory for generated files. `register` asks the FUSE server to add a
    /// directory entry, such as a mount point.
    pub fn install(
        self,
        scratch: &Path,
        register: &mut dyn FnMut(Graft) -> io::Result<()>,
    ) -> Result<Parents, InstallError> {
        let Devices {
            edits,
            libraries,
            overrides,
            upgradable,
            ..
        } = &*self.loan.devices;
        let mut tree = Tree {
            is_layer: self.loan.is_detached,
            ..Tree::new(register)
        };
        let (mut links, mut files) = (edits.links.clone(), overrides.files.clone());
        if !libraries.is_empty() {
            let mut cache = match read_cache().filter(|bytes| !bytes.is_empty()) {
                // Replacing an unknown format would hide home's libraries.
                Some(bytes) => LinkerCache::parse(&bytes)
                    .ok_or_else(|| io::Error::other(UNKNOWN_CACHE))
                    .map_err(at(Path::new(linker_cache::PATH)))?,
                None => LinkerCache::default(),
            };
            let newer = upgradable.as_ref().map_or_default(compatibility::replacements);
            let is_replaced = |library: &&Library| newer.iter().any(|it| it.name == library.name);
            for library in libraries.iter().filter(|library| !is_replaced(library)) {
                // `LD_LIBRARY_PATH` or a run path could still lead to home's version of the library.
                let others = cache
                    .paths_of(&library.name)
                    .into_iter()
                    .filter(|path| crate::edits::check_path(path).is_ok());
                links.extend(others.take(4).map(|path| (path, library.path.clone())));
                cache.insert(library);
            }
            newer.iter().for_each(|library| cache.insert(library));
            files.push((linker_cache::PATH.into(), cache.encode()));
        }
        for path in overrides
            .directories
            .iter()
            .filter(|path| self.trees.iter().all(|(target, _)| *target != path.as_path()))
        {
            tree.add(path, GraftKind::Placeholder(libc::S_IFDIR))
                .map_err(at(path))?;
        }
        // Volumes that others may replace come last, so that the drivers' entries can stay.
        let late = if self.loan.is_replaceable() {
            self.loan.directories.len()
        } else {
            0
        };
        let (trees, volumes) = self.trees.split_at(self.trees.len() - late);
        for (path, source) in trees {
            tree.attach(path, source).map_err(at(path))?;
        }
        for (index, (path, contents)) in files.iter().enumerate() {
            let file = scratch.join(format!("generated-{index}"));
            fs::write(&file, contents)
                .and_then(|()| tree.attach(path, &detach(&file, false)?))
                .map_err(at(path))?;
        }
        for (path, target) in &links {
            tree.add(path, GraftKind::Link(target.as_os_str().as_bytes().to_vec()))
                .map_err(at(path))?;
        }
        for path in &overrides.hidden {
            tree.add(path, GraftKind::Absent).map_err(at(path))?;
        }
        for Bind { target, source, .. } in &edits.device_files {
            rustix::fs::access(target, required_access(source))
                .map_err(io::Error::from)
                .map_err(at(target))?;
        }
        Ok(Parents {
            _lasting: tree.into_descriptors(),
            of_volumes: install_volumes(volumes, register)?,
        })
    }
}

/// The directories in which a loan is mounted. They must stay open for as long as their mounts are needed.
#[derive(Debug, Default)]
pub struct Parents {
    _lasting: Vec<OwnedFd>,
    /// Those of the volumes that others may replace.
    pub of_volumes: Vec<OwnedFd>,
}

/// Returns a detached mount of a volume's files. The caller must have its own mount namespace, with the node's files.
pub fn detach_volume(path: &Path) -> io::Result<OwnedFd> {
    let tree = detach(path, true)?;
    set_attributes(&tree, libc::MOUNT_ATTR_NODEV, None)?;
    Ok(tree)
}

/// Like [`Sources::install`], for detached mounts and their paths in the sandbox.
pub fn install_volumes(
    volumes: &[(impl AsRef<Path>, OwnedFd)],
    register: &mut dyn FnMut(Graft) -> io::Result<()>,
) -> Result<Vec<OwnedFd>, InstallError> {
    let mut tree = Tree::new(register);
    for (path, source) in volumes {
        let path = path.as_ref();
        tree.attach(path, source).map_err(at(path))?;
    }
    Ok(tree.into_descriptors())
}

fn read_cache() -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::metadata(linker_cache::PATH)
        .ok()
        .filter(fs::Metadata::is_file)?;
    fs::File::open(linker_cache::PATH)
        .ok()?
        .take(CACHE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .ok()?;
    Some(bytes)
}

/// Adds mount points, directories and symbolic links for devices to the sandbox's file tree.
struct Tree<'a> {
    register: &'a mut dyn FnMut(Graft) -> io::Result<()>,
    /// The sandbox directories opened so far in order to add device and driver files. Maps each path to the
    /// directory's descriptor and its path with symbolic links resolved.
    directories: HashMap<PathBuf, (OwnedFd, PathBuf)>,
    /// The paths added to the sandbox so far, with symbolic links in their parent directories resolved. Used
    /// to skip duplicates.
    taken: HashSet<PathBuf>,
    /// Whether `register` creates each entry by its path, as in a detached job.
    is_layer: bool,
}

impl<'a> Tree<'a> {
    fn new(register: &'a mut dyn FnMut(Graft) -> io::Result<()>) -> Self {
        Self {
            register,
            directories: HashMap::new(),
            taken: HashSet::new(),
            is_layer: false,
        }
    }

    fn into_descriptors(self) -> Vec<OwnedFd> {
        let directories = self.directories.into_values();
        directories.map(|(directory, _)| directory).collect()
    }

    /// Opens the sandbox directory `path` and stores it in `directories`. If it or an ancestor is missing at
    /// home, it is created in the sandbox only.
    fn enter(&mut self, path: &Path) -> io::Result<()> {
        if !self.directories.contains_key(path) {
            let open = || rustix::fs::open(path, PATH_ONLY | OFlags::DIRECTORY, Mode::empty());
            let directory = match open() {
                Err(Errno::NOENT | Errno::ACCESS) => {
                    self.add(path, GraftKind::Placeholder(libc::S_IFDIR))?;
                    open()?
                }
                result => result?,
            };
            self.directories
                .insert(path.to_owned(), (directory, fs::canonicalize(path)?));
        }
        Ok(())
    }

    /// Adds a directory entry at `path` that exists only in the sandbox. Returns false if it was already
    /// added, possibly by another path, as with `/lib/x` and `/usr/lib/x`.
    fn add(&mut self, path: &Path, kind: GraftKind) -> io::Result<bool> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        self.enter(parent)?;
        let (directory, resolved) = &self.directories[parent];
        let path = resolved.join(name);
        if !self.taken.insert(path.clone()) {
            return Ok(false);
        }
        // An entry that the kernel has cached, such as one of home's mount points, stays and is mounted over.
        let is_cached = rustix::fs::openat2(
            directory,
            name,
            PATH_ONLY | OFlags::NOFOLLOW,
            Mode::empty(),
            ResolveFlags::CACHED,
        )
        .is_ok();
        let served = fuse_inode_of(directory.as_fd()).filter(|_| !is_cached);
        if let Some(parent) = served.map(|it| it.inode).or(self.is_layer.then_some(0)) {
            (self.register)(Graft {
                parent,
                name: name.as_bytes().to_vec(),
                path: path.into(),
                kind,
            })?;
        }
        Ok(true)
    }

    fn attach(&mut self, path: &Path, source: &OwnedFd) -> io::Result<()> {
        if self.add(
            path,
            GraftKind::Placeholder(rustix::fs::fstat(source)?.st_mode & libc::S_IFMT),
        )? {
            rustix::mount::move_mount(source, c"", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        }
        Ok(())
    }
}
