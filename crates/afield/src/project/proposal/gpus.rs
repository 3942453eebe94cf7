//! Proposes the key `gpus` for a project whose environment has CUDA or ROCm.
//!
//! Only installed packages count. A lock file also lists those of other platforms, and of extras that the user has left out.

use std::path::Path;

use super::downloads::environments;
use super::{path_variable, subdirectories};

const KEY: &str = "
# This project's environment has CUDA or ROCm, so jobs get the node's GPUs.
# They share them with other jobs. On a node without a GPU, they run anyway
# and say so. A number gives them that many, and 0 none.
gpus = \"all\"
";

/// The beginnings of the names of Python distributions and conda packages, with `_` for `-`. NCCL is not among them, because
/// XGBoost depends on it even if it uses only CPUs.
const PREFIXES: [&str; 13] = [
    "nvidia_cuda_runtime",
    "nvidia_cublas",
    "cuda_cudart",
    "cudatoolkit",
    "cupy",
    "jax_cuda",
    "jax_rocm",
    "numba_cuda",
    "onnxruntime_gpu",
    "pycuda",
    "pytorch_triton_rocm",
    "rocm_sdk",
    "hip_runtime_amd",
];

/// Returns the key with its comment, or nothing.
pub(super) fn propose(root: &Path) -> &'static str {
    let found = environments(root, &path_variable);
    match found.iter().any(|it| uses_gpus(it)) {
        true => KEY,
        false => "",
    }
}

fn uses_gpus(environment: &Path) -> bool {
    let versions = subdirectories(&environment.join("lib")).into_iter();
    let lists = versions.map(|version| version.join("site-packages"));
    let mut entries = (lists.chain([environment.join("conda-meta")]))
        .flat_map(|list| list.read_dir().into_iter().flatten().flatten());
    entries.any(|entry| is_for_gpus(&entry.file_name().to_string_lossy()))
}

/// PyTorch's own index marks its builds with a local version, as in `torch-2.11.0+rocm7.2.dist-info`.
fn is_for_gpus(record: &str) -> bool {
    let name = record.to_ascii_lowercase().replace('-', "_");
    let is_marked = name.contains("+cu1") || name.contains("+rocm");
    (record.ends_with(".dist-info") || record.ends_with(".json"))
        && (is_marked || PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}
