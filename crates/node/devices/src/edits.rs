//! The device files, mounts, links and environment variables that a sandbox needs so that guests can use a
//! device of the node. They come from a Container Device Interface (CDI) file or from GPU detection.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::Access;

use crate::discovery::NVIDIA_GPUS;
use crate::{describe, name_of};

/// Device files that belong to a GPU driver rather than to one GPU. All its GPUs need them, so no job can
/// reserve them.
const CONTROL_FILES: [&str; 5] = [
    "kfd",
    "nvidiactl",
    "nvidia-modeset",
    "nvidia-uvm",
    "nvidia-uvm-tools",
];

/// A bind mount of a node's file or directory into a job's sandbox.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bind {
    pub target: PathBuf,
    pub source: PathBuf,
    pub is_writable: bool,
}

impl Bind {
    pub fn new(source: impl Into<PathBuf>, target: impl Into<PathBuf>) -> Self {
        Self {
            target: target.into(),
            source: source.into(),
            is_writable: false,
        }
    }

    /// Describes a read-only bind mount of the node's file `path` at the same path in the sandbox.
    pub fn in_place(path: impl AsRef<Path>) -> Self {
        Self::new(path.as_ref(), path.as_ref())
    }
}

/// The files, links and settings that a sandbox needs for one or more devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Edits {
    pub device_files: Vec<Bind>,
    pub mounts: Vec<Bind>,
    /// Symbolic links, each as its path and its target.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// Directories in the sandbox whose libraries belong in the dynamic linker's cache.
    pub library_directories: Vec<PathBuf>,
    /// The environment variables that guests need in order to use the devices, each as `NAME=VALUE`.
    pub environment: Vec<String>,
    /// The node's group IDs that a guest needs as supplementary groups in order to open the device files.
    pub groups: Vec<u32>,
    /// If set, the error message that explains why the device cannot be added to a sandbox.
    pub obstacle: Option<String>,
}

impl Edits {
    /// Adds the device files, mounts, links and other sandbox settings in `other` to `self`, skipping
    /// duplicates.
    pub fn merge(&mut self, other: &Self) {
        fn append<T: Clone + PartialEq>(list: &mut Vec<T>, more: &[T]) {
            for item in more {
                if !list.contains(item) {
                    list.push(item.clone());
                }
            }
        }
        append(&mut self.device_files, &other.device_files);
        append(&mut self.mounts, &other.mounts);
        append(&mut self.links, &other.links);
        append(&mut self.library_directories, &other.library_directories);
        append(&mut self.environment, &other.environment);
        append(&mut self.groups, &other.groups);
        self.obstacle = self.obstacle.take().or_else(|| other.obstacle.clone());
    }

    /// Omits optional `/dev/dri` files from the sandbox if the node's user cannot open them. Links to those
    /// files are omitted too. CUDA needs no file in `/dev/dri`, and other drivers need only the `renderD*`
    /// file.
    pub fn drop_inaccessible_drm_files(&mut self) {
        let has_prefix = |file: &Bind, prefix: &str| file.target.to_string_lossy().starts_with(prefix);
        let has = |prefix| self.device_files.iter().any(|file| has_prefix(file, prefix));
        let optional = if has("/dev/nvidia") {
            "/dev/dri/"
        } else if has("/dev/dri/renderD") {
            "/dev/dri/card"
        } else {
            return;
        };
        let is_dropped = |file: &mut Bind| has_prefix(file, optional) && !may_open(&file.source);
        for file in self.device_files.extract_if(.., is_dropped) {
            self.links
                .retain(|(_, target)| target.file_name() != file.target.file_name());
        }
    }

    /// Returns the canonical paths of the device files that stand for reservable hardware, such as one GPU.
    /// Control files shared by all of a driver's devices are left out.
    pub fn units(&self) -> Vec<String> {
        // The partitions of one NVIDIA GPU (MIG) share its device file, and differ in these.
        let is_partition = |file: &Bind| file.target.starts_with("/dev/nvidia-caps");
        let has_partitions = self.device_files.iter().any(is_partition);
        let identify = |file: &Bind| {
            // Specs for simulated hardware use a memory device such as `/dev/null` for every unit.
            let is_stand_in =
                fs::metadata(&file.source).is_ok_and(|found| rustix::fs::major(found.rdev()) == 1);
            let path = if is_stand_in { &file.target } else { &file.source };
            fs::canonicalize(path)
                .unwrap_or_else(|_| path.clone())
                .display()
                .to_string()
        };
        self.device_files
            .iter()
            .filter(|file| {
                is_partition(file) == has_partitions && !CONTROL_FILES.contains(&name_of(&file.target))
            })
            .map(identify)
            .collect()
    }

    /// Checks that the files needed for a device exist on the node, and that the caller may open the device
    /// files. `remedy` is advice appended to the error message for a missing file.
    pub fn check(&self, remedy: &str) -> Result<(), String> {
        if let Some(obstacle) = &self.obstacle {
            return Err(obstacle.clone());
        }
        let inspect = |path: &Path| {
            let is_on_demand =
                path.parent() == Some(Path::new("/dev")) && name_of(path).starts_with("nvidia");
            let remedy = match name_of(path) {
                name if name.starts_with("nvidia-uvm") => "run `nvidia-modprobe -u -c 0` on the node",
                _ if is_on_demand && Path::new(NVIDIA_GPUS).exists() => {
                    "the driver is loaded, but has not made this file: install nvidia-modprobe on the node, or run `nvidia-smi` there as root"
                }
                _ => remedy,
            };
            fs::metadata(path).map_err(|error| format!("{}: {}; {remedy}", path.display(), describe(&error)))
        };
        for Bind { source, .. } in &self.device_files {
            let found = inspect(source)?;
            if !is_device(source) {
                return Err(format!("{} is not a device file", source.display()));
            }
            if !may_open(source) {
                let remedy = match found.mode() & 0o060 == 0o060 && found.gid() != 0 {
                    true => format!(
                        "if jobs need it, add that user to the group {} and restart afield there",
                        group_name(found.gid())
                    ),
                    false => "allow it with a udev rule or `setfacl`".to_owned(),
                };
                return Err(format!(
                    "the node's user may not open {}; {remedy}",
                    source.display()
                ));
            }
        }
        self.mounts
            .iter()
            .try_for_each(|mount| inspect(&mount.source).map(drop))
    }
}

pub(crate) fn is_device(path: &Path) -> bool {
    fs::metadata(path)
        .is_ok_and(|found| found.file_type().is_char_device() || found.file_type().is_block_device())
}

/// Checks the permissions of a device without opening it, which could start the hardware.
pub(crate) fn may_open(path: &Path) -> bool {
    rustix::fs::access(path, required_access(path)).is_ok()
}

/// Returns the access needed to use one of the node's device files. NVIDIA's capability files, which select MIG
/// partitions, have mode 0444 and are only opened for reading.
pub(crate) fn required_access(path: &Path) -> Access {
    match path.starts_with("/dev/nvidia-caps") {
        true => Access::READ_OK,
        false => Access::READ_OK | Access::WRITE_OK,
    }
}

/// Fails unless `path` is absolute, is not the root directory, and has no `..`.
pub(crate) fn check_path(path: &Path) -> Result<(), String> {
    let is_plain = path.is_absolute()
        && path.file_name().is_some()
        && !path.as_os_str().as_encoded_bytes().contains(&0)
        && path
            .components()
            .all(|component| component != Component::ParentDir);
    match is_plain {
        true => Ok(()),
        false => Err(format!(
            "`{}` must be an absolute path below / without `..`",
            path.display()
        )),
    }
}

fn group_name(id: u32) -> String {
    let (groups, id) = (
        String::from_utf8_lossy(&fs::read("/etc/group").unwrap_or_default()).into_owned(),
        id.to_string(),
    );
    let line = groups
        .lines()
        .find(|line| line.split(':').nth(2) == Some(id.as_str()));
    line.and_then(|line| line.split(':').next())
        .map_or(id, str::to_owned)
}
