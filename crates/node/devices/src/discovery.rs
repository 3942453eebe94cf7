//! Finds the node's GPUs through `/proc` and `/sys`. This is needed where no Container Device Interface (CDI)
//! file describes them.
//!
//! NVIDIA's libraries must match the kernel module's version, so guests get the node's copies. Mesa, ROCm and
//! Intel's runtimes use stable kernel interfaces, so guests use home's copies.

use std::fs;
use std::path::{Path, PathBuf};

use crate::catalog::Definition;
use crate::edits::{Bind, Edits, check_path, may_open};
use crate::linker_cache::{self, LinkerCache};
use crate::{elf, entries, link_name, name_of, tools};

const AMD_VENDOR_ID: &str = "0x1002";

pub(crate) const NVIDIA_GPUS: &str = "/proc/driver/nvidia/gpus";

const MINOR_FIELD: &str = "Device Minor:";

/// The directories in which NixOS and Guix keep their packages.
const STORES: [&str; 2] = ["/nix/store", "/gnu/store"];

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
            true if kfd_nodes().any(|(_, name)| name == name_of(&node)) => AMD_VENDOR_ID.to_owned(),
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

/// Returns the directory of each GPU or partition that AMD's compute driver (KFD) lists, and a name such as `renderD129`.
pub(crate) fn kfd_nodes() -> impl Iterator<Item = (PathBuf, String)> {
    entries("/sys/class/kfd/kfd/topology/nodes")
        .into_iter()
        .filter_map(|node| {
            let properties = text_of(node.join("properties"));
            let minor = properties
                .lines()
                .find_map(|line| line.strip_prefix("drm_render_minor "))?;
            Some((node, format!("renderD{minor}")))
        })
}

pub(crate) fn text_of(path: impl AsRef<Path>) -> String {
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

fn field_of<'a>(information: &'a str, name: &str) -> Option<&'a str> {
    information
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .map(str::trim)
}

/// Has NVIDIA's setuid helper make the missing device files, as its libraries do. Without a display, none exist until then.
pub(crate) fn make_nvidia_files() {
    let texts = entries(NVIDIA_GPUS)
        .into_iter()
        .map(|gpu| text_of(gpu.join("information")));
    let minors = Vec::from_iter(texts.filter_map(|text| field_of(&text, MINOR_FIELD)?.parse::<u8>().ok()));
    if minors.is_empty() {
        return;
    }

    let gpus = minors
        .iter()
        .map(|minor| (format!("nvidia{minor}"), format!("-c {minor}")));
    let controls = [("nvidiactl", "-c 255"), ("nvidia-uvm", "-u -c 0")];
    let files = gpus.chain(controls.map(|(name, options)| (name.to_owned(), options.to_owned())));
    for (_, options) in files.filter(|(name, _)| !Path::new("/dev").join(name).exists()) {
        let arguments = Vec::from_iter(options.split(' ').map(String::from));
        if let Some(Err(error)) = tools::find("nvidia-modprobe").map(|helper| tools::run(&helper, &arguments))
        {
            return tracing::warn!("nvidia-modprobe {options}: {error}");
        }
    }
}

/// Lists the node's NVIDIA GPUs. Each GPU is listed under its index, and again under its UUID if that is
/// known. The indices follow the order of the PCI addresses.
fn nvidia() -> Vec<Definition> {
    let directories = entries(NVIDIA_GPUS);
    if directories.is_empty() {
        return Vec::new();
    }
    let (common, mut found) = (nvidia_driver(), Vec::new());
    for (index, directory) in directories.iter().enumerate() {
        let information = text_of(directory.join("information"));
        let field = |name| field_of(&information, name);
        let Some(minor) = field(MINOR_FIELD) else {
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
    if !libraries
        .iter()
        .any(|library| name_of(library).starts_with("libcuda.so"))
    {
        edits.obstacle = Some(format!(
            "libcuda{suffix} is missing; install the libraries of the loaded driver, or reboot the node after an upgrade"
        ));
    }
    edits
        .links
        .extend(libraries.iter().filter_map(|library| link_to(library, &suffix)));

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

    for tool in ["nvidia-smi", "nvidia-debugdump"] {
        if let Some(source) = tools::find(tool) {
            let packages = elf::loader_paths(&source)
                .into_iter()
                .filter_map(|path| package_of(&path));
            let mut mounts = Vec::from_iter(packages.filter(|it| it.is_dir()).map(Bind::in_place));
            mounts.push(Bind::new(source, Path::new("/usr/bin").join(tool)));
            edits.merge(&Edits {
                mounts,
                ..Edits::default()
            });
        }
    }
    edits
}

/// Returns the link other than its soname by which programs find a library whose name ends in `suffix`. They link with `-lcuda` to
/// compile kernels at run time, and pass names such as `libnvidia-ml.so` to `dlopen`.
fn link_to(library: &Path, suffix: &str) -> Option<(PathBuf, PathBuf)> {
    let name = match name_of(library).strip_suffix(suffix)? {
        "libGLX_nvidia" => "libGLX_indirect.so.0".to_owned(),
        stem => format!("{stem}.so"),
    };
    Some((library.with_file_name(name), name_of(library).into()))
}

/// Returns the package in a [store](STORES) that has `path`. Its programs need their own interpreter and libraries, which home lacks.
pub(crate) fn package_of(path: &Path) -> Option<PathBuf> {
    let is_package = |above: &&Path| {
        STORES
            .iter()
            .any(|store| above.parent() == Some(Path::new(store)))
    };
    let package = path.ancestors().find(is_package);
    package.filter(|it| check_path(it).is_ok()).map(Path::to_owned)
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
