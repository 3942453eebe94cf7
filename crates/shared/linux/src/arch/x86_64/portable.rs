//! Environment variables that hide CPU features from common runtimes, for `afield run --portable`.
//!
//! Trapping the `CPUID` instruction would hide the features from every program. But most AMD CPUs and many
//! hypervisors do not support such traps.

use super::cpu::Features;

/// The environment variable that lists the CPU features disabled in a process's libraries. Migration reads
/// the variable because the target CPU need not support those features.
const HIDDEN: &str = "AFIELD_HIDDEN_CPU_FEATURES";

/// Follows the advice to use `--portable`.
pub const CONDITION: &str = "";

/// The names of each CPU feature in `/proc/cpuinfo`, `GLIBC_TUNABLES` and `GODEBUG`. A name is empty if glibc
/// or Go cannot disable the feature.
const NAMES: &[[&str; 3]] = &[
    ["ssse3", "SSSE3", "ssse3"],
    ["sse4_1", "SSE4_1", "sse41"],
    ["sse4_2", "SSE4_2", "sse42"],
    ["popcnt", "POPCNT", "popcnt"],
    ["movbe", "MOVBE", ""],
    ["aes", "", "aes"],
    ["pclmulqdq", "", "pclmulqdq"],
    ["xsave", "XSAVE", ""],
    ["xsavec", "XSAVEC", ""],
    ["avx", "AVX", "avx"],
    ["avx", "AVX_Fast_Unaligned_Load", ""],
    ["avx2", "AVX2", "avx2"],
    ["fma", "FMA", "fma"],
    ["fma4", "FMA4", ""],
    ["bmi1", "BMI1", "bmi1"],
    ["bmi2", "BMI2", "bmi2"],
    ["abm", "LZCNT", ""],
    ["adx", "", "adx"],
    ["rtm", "RTM", ""],
    ["sha_ni", "", "sha"],
    ["avx512f", "AVX512F", "avx512f"],
    ["avx512bw", "AVX512BW", "avx512bw"],
    ["avx512vl", "AVX512VL", "avx512vl"],
    ["avx512dq", "AVX512DQ", ""],
    ["avx512cd", "AVX512CD", ""],
];

/// The environment variables that select the instruction set of numerical libraries such as OpenBLAS and MKL.
const LEVEL_VARIABLES: [&str; 4] = [
    "OPENBLAS_CORETYPE",
    "MKL_ENABLE_INSTRUCTIONS",
    "ONEDNN_MAX_CPU_ISA",
    "ATEN_CPU_CAPABILITY",
];

/// Settings that keep numerical libraries from using a CPU feature. Each entry has the feature's name and one
/// value per environment variable in [`LEVEL_VARIABLES`]. The oldest instruction set comes first.
const LEVELS: [(&str, [&str; 4]); 4] = [
    ("avx", ["Nehalem", "SSE4_2", "SSE41", "default"]),
    ("avx2", ["Sandybridge", "SSE4_2", "AVX", "default"]),
    ("avx512f", ["Haswell", "AVX2", "AVX2", "avx2"]),
    ("amx_tile", ["SkylakeX", "AVX512", "AVX512_CORE", "avx512"]),
];

/// NumPy's dispatch targets. Hiding a row's feature disables the targets of that row and all later rows. SSE is
/// absent, because NumPy fails if a target in its baseline is disabled.
const NUMPY_TARGETS: [(&str, &str); 9] = [
    ("avx", "AVX"),
    ("f16c", "F16C"),
    ("fma", "FMA3"),
    ("avx2", "AVX2,X86_V3"),
    ("avx512f", "AVX512F,AVX512CD,AVX512_KNL,AVX512_KNM"),
    ("avx512vl", "AVX512_SKX,X86_V4"),
    ("avx512_vnni", "AVX512_CLX"),
    ("avx512vbmi", "AVX512_CNL,AVX512_ICL"),
    ("avx512_fp16", "AVX512_SPR"),
];

/// Silences NumPy's warning about targets that its version or the CPU lacks.
const NUMPY_FILTER: &str = "ignore:During parsing environment variable";

/// Intel's Haswell of 2013, which stands in for a machine whose CPU is unknown.
const HASWELL: &str = "pni pclmulqdq ssse3 fma cx16 sse4_1 sse4_2 movbe popcnt aes xsave avx f16c rdrand fsgsbase \
                       bmi1 avx2 bmi2 xsaveopt lahf_lm abm rdtscp";

fn listed(names: &str) -> Features {
    Features::matching(|name| names.split([' ', ',']).any(|other| other == name))
}

/// Returns the features that some but not all of a job's machines have. `None` is a node whose CPU is unknown.
pub fn uncommon(home: Features, nodes: &[Option<Features>]) -> Features {
    let nodes = nodes.iter().map(|node| node.unwrap_or_else(|| listed(HASWELL)));
    let (any, all) = nodes.fold((home, home), |(any, all), node| (any | node, all & node));
    any - all
}

/// Returns the variables that keep common runtimes from using `features`, in addition to those that are hidden
/// already. `current` looks up a variable. The user's lists are extended, and other settings are kept.
pub fn hide(features: Features, current: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, String)> {
    const HWCAPS: &str = "glibc.cpu.hwcaps=";
    let current = |name: &str| current(name).filter(|value| !value.is_empty());
    let before = listed(&current(HIDDEN).unwrap_or_default());
    let (added, features) = (features - before, features | before);
    if added.is_empty() {
        return Vec::new();
    }

    let earlier = limits(before);
    let mut variables = limits(features);
    variables.retain(|&(name, _)| current(name).is_none_or(|value| earlier.contains(&(name, value))));

    let list = |column: usize, prefix: &str, suffix: &str| {
        let rows = NAMES
            .iter()
            .filter(|row| added.has(row[0]) && !row[column].is_empty());
        rows.map(|row| format!("{prefix}{}{suffix}", row[column]))
            .collect::<Vec<_>>()
            .join(",")
    };
    let glibc = list(1, "-", "");
    if !glibc.is_empty() {
        let tunables = match current("GLIBC_TUNABLES") {
            Some(old) if old.contains(HWCAPS) => old.replace(HWCAPS, &format!("{HWCAPS}{glibc},")),
            Some(old) => format!("{old}:{HWCAPS}{glibc}"),
            None => format!("{HWCAPS}{glibc}"),
        };
        variables.push(("GLIBC_TUNABLES", tunables));
    }

    let mut extend = |name, items: &str| {
        let old = current(name).unwrap_or_default();
        let new = items
            .split(',')
            .filter(|item| !old.split(',').any(|other| other == *item));
        let all: Vec<&str> = old
            .split(',')
            .chain(new)
            .filter(|item| !item.is_empty())
            .collect();
        variables.extend((!all.is_empty()).then(|| (name, all.join(","))));
    };
    extend("GODEBUG", &list(2, "cpu.", "=off"));
    extend(HIDDEN, &added.names().collect::<Vec<_>>().join(","));

    let numpy = NUMPY_TARGETS
        .iter()
        .skip_while(|(feature, _)| !features.has(feature));
    let numpy: Vec<&str> = numpy.map(|(_, targets)| *targets).collect();
    // NumPy fails if both of its variables are set.
    if !numpy.is_empty() && current("NPY_ENABLE_CPU_FEATURES").is_none() {
        extend("NPY_DISABLE_CPU_FEATURES", &numpy.join(","));
        extend("PYTHONWARNINGS", NUMPY_FILTER);
    }
    variables
}

/// Returns the variables that hide `features` and hold a single value rather than a list.
fn limits(features: Features) -> Vec<(&'static str, String)> {
    let [leaf_1, leaf_7_low, leaf_7_high] =
        [(1, 0, 2), (7, 0, 1), (7, 0, 2)].map(|word| u64::from(features.cpuid_bits(word)));
    let openssl = format!("~{:#x}:~{:#x}", leaf_1 << 32, leaf_7_high << 32 | leaf_7_low);

    let mut variables = vec![("OPENSSL_ia32cap", openssl)];
    if let Some((_, values)) = LEVELS.iter().find(|(feature, _)| features.has(feature)) {
        variables.extend(LEVEL_VARIABLES.into_iter().zip(values.map(str::to_owned)));
    }
    variables
}

/// Returns the CPU features that a process's libraries were configured not to use, given the contents of its
/// `/proc/PID/environ`.
pub fn hidden(environ: &[u8]) -> Features {
    let text = String::from_utf8_lossy(environ);
    let value = |name| {
        text.split('\0')
            .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
    };
    let mut names: Vec<&str> = value(HIDDEN).unwrap_or_default().split(',').collect();
    // Only lazy binding saves registers with `XSAVE`.
    if value("LD_BIND_NOW").is_some_and(|value| !value.is_empty()) {
        names.push("xsave");
    }
    Features::named(&names)
}

/// Returns whether the programs that this process starts need a tracer to hide features from them.
pub fn needs_tracer() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::super::cpu::Cpu;
    use super::*;

    const SKYLAKE: &str = "xsavec adx avx512f avx512dq avx512cd avx512bw avx512vl";
    const ICE_LAKE: &str = "sha_ni vaes gfni avx512_vnni avx512vbmi avx512ifma";

    /// Hides one list of features after the other.
    fn environment(given: &[(&'static str, &str)], steps: &[&str]) -> HashMap<&'static str, String> {
        let mut all: HashMap<_, _> = given
            .iter()
            .map(|&(name, value)| (name, value.to_owned()))
            .collect();
        for step in steps {
            all.extend(hide(listed(step), |name| all.get(name).cloned()));
        }
        all
    }

    #[test]
    fn the_users_settings_are_preserved() {
        let given = [
            ("GODEBUG", "gctrace=1"),
            ("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-ERMS"),
            ("OPENBLAS_CORETYPE", "Core2"),
            ("NPY_ENABLE_CPU_FEATURES", "AVX"),
        ];
        let all = environment(&given, &["aes", "avx2 aes", "avx2"]);

        assert_eq!(all["GODEBUG"], "gctrace=1,cpu.aes=off,cpu.avx2=off");
        assert_eq!(all["GLIBC_TUNABLES"], "glibc.cpu.hwcaps=-AVX2,-ERMS");
        assert_eq!(all["OPENBLAS_CORETYPE"], "Core2");
        assert_eq!(all["OPENSSL_ia32cap"], "~0x200000000000000:~0x20");
        assert!(!all.contains_key("NPY_DISABLE_CPU_FEATURES"));
        assert_eq!(
            hidden(format!("{HIDDEN}={}", all[HIDDEN]).as_bytes()),
            listed("avx2 aes")
        );
    }

    #[test]
    fn numpy_keeps_only_the_targets_that_all_machines_have() {
        let disabled = |features| environment(&[], &[features])["NPY_DISABLE_CPU_FEATURES"].clone();
        assert_eq!(disabled(ICE_LAKE), "AVX512_CLX,AVX512_CNL,AVX512_ICL,AVX512_SPR");
        assert!(disabled(SKYLAKE).starts_with("AVX512F,") && disabled(SKYLAKE).contains("AVX512_SKX,X86_V4"));
    }

    #[test]
    fn a_portable_job_moves_between_any_two_of_its_machines() {
        let cpu = |more: &[&str], components, signal_state_bytes| Cpu {
            features: listed(HASWELL) | listed(&more.join(" ")),
            components,
            signal_state_bytes,
            signature: 0,
        };
        // Haswell, Zen 4 and Sapphire Rapids.
        let cpus = [
            cpu(&[], 7, 832),
            cpu(&[SKYLAKE, ICE_LAKE, "sse4a"], 0x2e7, 2440),
            cpu(&[SKYLAKE, ICE_LAKE, "avx512_fp16 amx_tile"], 0x602e7, 2816),
        ];

        for (from, home) in cpus.iter().enumerate() {
            let hidden = uncommon(home.features, &cpus.map(|cpu| Some(cpu.features)));
            for (to, target) in cpus.iter().enumerate() {
                assert_eq!(home.hazard(hidden, target), None);
                // XSAVE also stores hidden registers, so the dynamic linker's buffer must still grow.
                assert_eq!(target.adds_registers_to(home), to > from);
            }
        }
        assert!(!uncommon(cpus[1].features, &[Some(cpus[2].features)]).has("avx512f"));
        assert!(uncommon(cpus[1].features, &[None]).has("avx512f"));
    }
}
