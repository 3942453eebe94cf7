//! Selects the parts of the node's `/proc`, `/sys` and `/dev` needed for device discovery.
//!
//! Libraries in the sandbox read these parts to find a device. The rest of these trees comes from home, since
//! a job's network interfaces and disks are at home.
//!
//! With an NVIDIA GPU, `/dev/char` and `/dev/nvidia-caps` are read-only and have none of home's entries,
//! because NVIDIA's libraries create files there when they run as root.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::edits::{Bind, Edits};
use crate::{entries, link_name, name_of};

/// The sandbox directory in which the node's sysfs device tree is mounted. `/sys/devices` itself shows home's
/// hardware, which differs at the same PCI addresses.
const NODE_SYSFS: &str = "/sys/.node";

const NVIDIA_PARAMETERS: &str = "/proc/driver/nvidia/params";

/// Maximum number of GPUs that NVIDIA's driver supports. The sandbox hides home's `/dev/nvidiaN` for every N
/// below this, so that a job sees only its assigned GPUs.
const NVIDIA_GPUS_MAX: u32 = 32;

/// The driver's settings that limit EGL and Vulkan to some GPUs, under the name that NVIDIA's container toolkit uses.
const NVIDIA_PROFILE: &str = "/etc/nvidia/nvidia-application-profiles-rc.d/10-container.conf";

/// The kinds of NVIDIA's Vulkan manifests, each as its directory and the names that distributions give it.
const VULKAN_MANIFESTS: [(&str, &[&str]); 2] = [
    (
        "vulkan/icd.d",
        &[
            "nvidia_icd.json",
            "nvidia_icd.x86_64.json",
            "nvidia_icd.aarch64.json",
        ],
    ),
    ("vulkan/implicit_layer.d", &["nvidia_layers.json"]),
];

/// The parts of home's `/dev`, `/sys` and `/proc` to hide or replace in a sandbox. GPU libraries must find
/// the node's devices there, not home's.
#[derive(Debug, Default)]
pub(crate) struct Overrides {
    /// Sandbox directories, such as `/dev/dri`, in which home's entries are hidden and only those added by
    /// the node appear.
    pub directories: Vec<PathBuf>,
    /// Paths, such as `/dev/nvidia0`, at which home's file is hidden from guests. The node may still provide
    /// its own file there.
    pub hidden: Vec<PathBuf>,
    /// Files that the node generates for the sandbox, each as its path and contents.
    pub files: Vec<(PathBuf, Vec<u8>)>,
}

#[derive(Default)]
struct Collector {
    edits: Edits,
    overrides: Overrides,
}

/// Adds to `edits` the `/sys`, `/proc` and `/dev` entries through which libraries discover devices. `edits`
/// lists the node's files to add to a sandbox, and must already include the device files. Returns the paths
/// at which the sandbox must hide or replace home's files.
pub(crate) fn collect(edits: &mut Edits) -> Overrides {
    let mut collector = Collector::default();
    for file in &edits.device_files {
        collector.sysfs_device(&file.source);
        collector.driver(&file.source);
    }
    // ROCm probes the render nodes of all GPUs, including those that are not lent.
    if edits
        .device_files
        .iter()
        .any(|file| file.target.starts_with("/dev/dri") || file.target == Path::new("/dev/kfd"))
    {
        collector
            .overrides
            .directories
            .extend(["/dev/dri", "/sys/class/drm"].map(PathBuf::from));
        // Intel's compute runtime finds its devices here.
        for link in entries("/dev/dri/by-path") {
            if fs::canonicalize(&link)
                .is_ok_and(|target| edits.device_files.contains(&Bind::in_place(target)))
            {
                collector.link(link);
            }
        }
    }
    if edits
        .device_files
        .iter()
        .any(|file| name_of(&file.target).starts_with("nvidia"))
    {
        collector.nvidia();
        collector.graphics(edits);
    }
    edits.merge(&collector.edits);
    collector.overrides
}

impl Collector {
    fn mount(&mut self, path: impl AsRef<Path>) {
        self.edits
            .mounts
            .extend(Some(Bind::in_place(path)).filter(|bind| bind.source.exists()));
    }

    /// Arranges for the node's symbolic link at `path`, if there is one, to be recreated in the sandbox.
    fn link(&mut self, path: PathBuf) {
        self.edits
            .links
            .extend(fs::read_link(&path).ok().map(|target| (path, target)));
    }

    /// Adds a device's sysfs directory to the sandbox, given the device file. The symbolic links to that
    /// directory are added too.
    fn sysfs_device(&mut self, file: &Path) -> Option<()> {
        let found = fs::metadata(file).ok()?;
        let kind = if found.file_type().is_block_device() {
            "block"
        } else {
            "char"
        };
        let number = format!(
            "/sys/dev/{kind}/{}:{}",
            rustix::fs::major(found.rdev()),
            rustix::fs::minor(found.rdev())
        );
        let directory = fs::canonicalize(&number).ok()?;
        self.link(number.into());
        let mut hardware = fs::canonicalize(directory.join("device")).unwrap_or_else(|_| directory.clone());
        let module = fs::canonicalize(hardware.join("driver/module"));
        module.into_iter().for_each(|module| self.mount(module));
        // libdrm identifies a virtio device by its parent.
        if link_name(hardware.join("subsystem")) == "virtio" {
            hardware.pop();
        }
        for member in entries(Path::new("/sys/class").join(link_name(directory.join("subsystem")))) {
            if fs::canonicalize(&member).is_ok_and(|member| member.starts_with(&hardware)) {
                self.link(member);
            }
        }
        if link_name(hardware.join("subsystem")) == "pci" {
            self.pci_bus();
        }
        self.mount(hardware);
        Some(())
    }

    /// Adds the `/proc` and `/sys` entries of a device's kernel modules to the sandbox. Modules are matched
    /// by name: `/dev/kvm` selects `kvm_amd`, for example.
    fn driver(&mut self, file: &Path) {
        let stem = match name_of(file).trim_end_matches(|character: char| character.is_ascii_digit()) {
            "kfd" => "amdgpu",
            stem => stem,
        };
        for entry in ["/proc/driver", "/sys/module"].into_iter().flat_map(entries) {
            if name_of(&entry).split(['-', '_']).next() == Some(stem) {
                self.mount(entry);
            }
        }
        for list in ["/proc/devices", "/proc/misc", "/proc/modules"] {
            self.mount(list);
        }
    }

    /// Adds the mounts and links that make the node's PCI topology visible in the sandbox's `/sys`. NCCL and
    /// hwloc follow it from a GPU up to its CPU.
    fn pci_bus(&mut self) {
        for name in ["bus", "class", "devices", "module"] {
            let bind = Bind::new(Path::new("/sys").join(name), Path::new(NODE_SYSFS).join(name));
            self.edits
                .mounts
                .extend(Some(bind).filter(|bind| bind.source.exists()));
        }
        for name in ["bus/pci", "class/pci_bus"] {
            self.edits
                .links
                .push((Path::new("/sys").join(name), Path::new(NODE_SYSFS).join(name)));
        }
    }

    /// Makes EGL and Vulkan list each of the lent NVIDIA GPUs once, and no others.
    fn graphics(&mut self, edits: &Edits) {
        let minor = |file: &Bind| name_of(&file.target).strip_prefix("nvidia")?.parse::<u32>().ok();
        let bits = edits
            .device_files
            .iter()
            .filter_map(|file| 1u64.checked_shl(minor(file)?));
        if let Some(mask) = bits.reduce(|mask, bit| mask | bit) {
            // The driver's dialect of JSON has hexadecimal numbers.
            let profile =
                format!(r#"{{"name": "afield", "settings": ["EGLVisibleDGPUDevices", {mask:#x}]}}"#);
            let text =
                format!(r#"{{"profiles": [{profile}], "rules": [{{"pattern": [], "profile": "afield"}}]}}"#);
            self.overrides
                .files
                .push((NVIDIA_PROFILE.into(), text.into_bytes()));
        }

        // Vulkan's loader would load the driver once for the node's manifest, and again for home's.
        for (directory, names) in VULKAN_MANIFESTS {
            let places = ["/etc", "/usr/share"].map(|prefix| Path::new(prefix).join(directory));
            let paths = places
                .iter()
                .flat_map(|place| names.iter().map(|name| place.join(name)));
            let (lent, others): (Vec<_>, Vec<_>) =
                paths.partition(|path| edits.mounts.iter().any(|mount| mount.target == *path));
            if !lent.is_empty() {
                self.overrides.hidden.extend(others);
            }
        }
    }

    /// Adds to the sandbox the node's `/proc` and `/sys` files that NVIDIA's libraries read. They are listed
    /// explicitly because NVIDIA's device files have no entries in sysfs.
    fn nvidia(&mut self) {
        self.driver(Path::new("/dev/nvidia0"));
        self.pci_bus();
        self.mount("/sys/devices/system/memory");
        self.overrides
            .hidden
            .extend((0..NVIDIA_GPUS_MAX).map(|minor| PathBuf::from(format!("/dev/nvidia{minor}"))));
        // As root, the libraries create links and capability files in these directories, which must not be home's.
        self.overrides
            .directories
            .extend(["/dev/char", "/dev/nvidia-caps"].map(PathBuf::from));
        // The libraries would otherwise create missing device files, in home's `/dev`.
        if let Ok(text) = fs::read_to_string(NVIDIA_PARAMETERS) {
            let text = text.replace("ModifyDeviceFiles: 1", "ModifyDeviceFiles: 0");
            self.overrides
                .files
                .push((NVIDIA_PARAMETERS.into(), text.into_bytes()));
        }
    }
}
