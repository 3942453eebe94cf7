//! Finds the node's GPUs through `/proc` and `/sys`. This is needed where no Container Device Interface (CDI)
//! file describes them.
//!
//! NVIDIA's libraries must match the kernel module's version, so guests get the node's copies. Mesa, ROCm and
//! Intel's runtimes use stable kernel interfaces, so guests use home's copies.

use std::fs;
use std::path::{Path, PathBuf};

use crate::catalog::Definition;
use crate::edits::{Bind, Edits, may_open};
use crate::linker_cache::{self, LinkerCache};
use crate::{entries, link_name, name_of};

const AMD_VENDOR_ID: &str = "0x1002";

/// Directories that are searched for NVIDIA's libraries, after those in the dynamic linker's cache.
const LIBRARY_DIRECTORIES: [&str; 5] = [
    afield_linux::arch::MULTIARCH_DIRECTORY,
    "/usr/lib64",
    "/usr/lib",
    "/usr/local/nvidia/lib64",
    "/run/opengl-driver/lib",
];

/// Prefixes of those NVIDIA libraries whose names do not contain the driver's version.
const UNVERSIONED_LIBRARIES: [&str; 3] = ["libnvidia-egl-", "libnvidia-api.so", "libnvidia-nvvm70.so"];

/// Directories with the configuration files that tell OpenCL, Vulkan and EGL about NVIDIA's driver.
const LOADER_DIRECTORIES: [&str; 7] = [
    "/etc/OpenCL/vendors",
    "/etc/vulkan/icd.d",
    "/etc/vulkan/implicit_layer.d",
    "/usr/share/vulkan/icd.d",
    "/usr/share/vulkan/implicit_layer.d",
    "/usr/share/glvnd/egl_vendor.d",
    "/usr/share/egl/egl_external_platform.d",
];

/// Detects the node's GPUs and gives them Container Device Interface (CDI) names such as `amd.com/gpu=0`.
pub(crate) fn gpus() -> Vec<Definition> {
    let mut found = nvidia();
    for node in entries("/sys/class/drm") {
        let device = node.join("device");
        let driver = link_name(device.join("driver"));
        if !name_of(&node).starts_with("renderD") || driver == "nvidia" {
            continue;
        }
        // amdgpu creates a platform device without a vendor for every partition that a GPU could have.
        let vendor = match link_name(&device).starts_with("amdgpu_xcp") {
            true if is_in_kfd_topology(name_of(&node)) => AMD_VENDOR_ID.to_owned(),
            true => continue,
            false => text_of(device.join("vendor")),
        };
        let mut common = Edits::default();
        let kind = match vendor.as_str() {
            AMD_VENDOR_ID => {
                common
                    .device_files
                    .extend(Some(Bind::in_place("/dev/kfd")).filter(|kfd| kfd.source.exists()));
                "amd.com/gpu"
            }
            "0x8086" => "intel.com/gpu",
            _ => "kernel.org/gpu",
        };
        let mut own = Edits::default();
        own.device_files
            .push(Bind::in_place(Path::new("/dev/dri").join(name_of(&node))));
        own.merge(&drm_files(&device));
        let index = found.iter().filter(|other| other.kind() == kind).count();
        let description = format!("{driver} {}", link_name(&device)).trim().to_owned();
        found.push(Definition::new(
            format!("{kind}={index}"),
            description,
            &common,
            &own,
        ));
    }
    let mut groups: Vec<Definition> = Vec::new();
    for gpu in &found {
        match groups.iter_mut().find(|group| group.kind() == gpu.kind()) {
            Some(group) => group.edits.merge(&gpu.edits),
            None => groups.push(Definition {
                name: format!("{}=all", gpu.kind()),
                description: String::new(),
                ..gpu.clone()
            }),
        }
    }
    found.extend(groups);
    found
}

/// Returns true if AMD's compute driver (KFD) lists a GPU or GPU partition for `render_node`. This is a
/// device name such as `renderD129`.
fn is_in_kfd_topology(render_node: &str) -> bool {
    let property = render_node.replace("renderD", "drm_render_minor ");
    entries("/sys/class/kfd/kfd/topology/nodes").iter().any(|node| {
        text_of(node.join("properties"))
            .lines()
            .any(|line| line == property)
    })
}

fn text_of(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Returns those files in `/dev/dri` that belong to a sysfs device and that the node's user may open.
fn drm_files(device: &Path) -> Edits {
    let files = entries(device.join("drm"))
        .into_iter()
        .map(|entry| Path::new("/dev/dri").join(name_of(&entry)));
    Edits {
        device_files: files.filter(|file| may_open(file)).map(Bind::in_place).collect(),
        ..Edits::default()
    }
}

/// Lists the node's NVIDIA GPUs. Each GPU is listed under its index, and again under its UUID if that is
/// known. The indices follow the order of the PCI addresses.
fn nvidia() -> Vec<Definition> {
    let directories = entries("/proc/driver/nvidia/gpus");
    if directories.is_empty() {
        return Vec::new();
    }
    let (common, mut found) = (nvidia_driver(), Vec::new());
    for (index, directory) in directories.iter().enumerate() {
        let information = text_of(directory.join("information"));
        let field = |name: &str| {
            information
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        let Some(minor) = field("Device Minor:") else {
            continue;
        };
        let mut own = drm_files(&Path::new("/sys/bus/pci/devices").join(name_of(directory)));
        own.device_files
            .push(Bind::in_place(format!("/dev/nvidia{minor}")));
        // The driver prints question marks until the GPU has been used.
        let uuid = field("GPU UUID:").filter(|uuid| !uuid.contains('?'));
        for name in [index.to_string()].into_iter().chain(uuid.map(str::to_owned)) {
            let model = field("Model:").unwrap_or_default().to_owned();
            found.push(Definition::new(
                format!("nvidia.com/gpu={name}"),
                model,
                &common,
                &own,
            ));
        }
    }
    found
}

/// Lists the driver files that a sandbox needs for any NVIDIA GPU: control devices such as `/dev/nvidiactl`,
/// and the libraries and tools for the loaded kernel module.
fn nvidia_driver() -> Edits {
    let mut edits = Edits::default();
    let optional = ["/dev/nvidia-uvm-tools", "/dev/nvidia-modeset"]
        .into_iter()
        .filter(|file| may_open(Path::new(file)));
    edits.device_files.extend(
        ["/dev/nvidiactl", "/dev/nvidia-uvm"]
            .into_iter()
            .chain(optional)
            .map(Bind::in_place),
    );

    let banner = format!(
        "{} {}",
        text_of("/sys/module/nvidia/version"),
        text_of("/proc/driver/nvidia/version")
    );
    let is_version =
        |word: &&str| word.contains('.') && word.split('.').all(|part| part.parse::<u32>().is_ok());
    let suffix = format!(
        ".so.{}",
        banner.split_whitespace().find(is_version).unwrap_or_default()
    );
    let libraries = nvidia_libraries(&suffix);
    match libraries
        .iter()
        .find(|library| name_of(library).starts_with("libcuda.so"))
    {
        // Programs that compile kernels at run time link with `-lcuda`.
        Some(cuda) => edits
            .links
            .push((cuda.with_file_name("libcuda.so"), "libcuda.so.1".into())),
        None => {
            edits.obstacle = Some(format!(
                "libcuda{suffix} is missing; install the libraries of the loaded driver, or reboot the node after an upgrade"
            ));
        }
    }
    let registrations = LOADER_DIRECTORIES
        .into_iter()
        .flat_map(entries)
        .filter(|file| name_of(file).contains("nvidia"));
    let data = registrations
        .chain(entries("/usr/share/nvidia"))
        .filter(|file| file.is_file());
    edits
        .mounts
        .extend(libraries.into_iter().chain(data).map(Bind::in_place));

    let search = std::env::var_os("PATH").unwrap_or_default();
    for tool in ["nvidia-smi", "nvidia-debugdump"] {
        let target = Path::new("/usr/bin").join(tool);
        let candidates = std::env::split_paths(&search).map(|directory| directory.join(tool));
        let source = [target.clone()]
            .into_iter()
            .chain(candidates)
            .find(|file| file.is_absolute() && file.is_file());
        edits
            .mounts
            .extend(source.map(|source| Bind::new(source, target)));
    }
    edits
}

/// Finds the NVIDIA driver's shared libraries on the node. Most of their file names end in `suffix`, which
/// contains the driver's version.
fn nvidia_libraries(suffix: &str) -> Vec<PathBuf> {
    let cache = LinkerCache::parse(&fs::read(linker_cache::PATH).unwrap_or_default()).unwrap_or_default();
    // Debian keeps the files in a directory of their own, behind symbolic links.
    let cached = cache
        .paths_of("libcuda.so.1")
        .into_iter()
        .filter_map(|path| Some(fs::canonicalize(path).ok()?.parent()?.to_owned()));
    let mut libraries: Vec<PathBuf> = Vec::new();
    for file in cached
        .chain(LIBRARY_DIRECTORIES.map(PathBuf::from))
        .flat_map(entries)
    {
        let name = name_of(&file);
        let is_unversioned = UNVERSIONED_LIBRARIES
            .iter()
            .any(|prefix| name.starts_with(prefix))
            && !file.is_symlink();
        if (name.ends_with(suffix) || is_unversioned)
            && file.is_file()
            && libraries.iter().all(|other| name_of(other) != name)
        {
            libraries.push(file);
        }
    }
    libraries
}
