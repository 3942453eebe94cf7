//! Recognizes installed software by its place. What is not recognized only costs a wait on its first use.

use std::path::Path;

use super::markers::Markers;
use super::names::is_configuration;

/// The system's directories. Other parts of `/usr`, such as `/usr/src`, may hold a user's projects.
const SYSTEM_PREFIXES: &[&str] = &["/usr/local", "/usr", ""];
const SYSTEM_PARTS: &[&str] = &["bin", "include", "lib", "lib32", "lib64", "libexec", "sbin"];
const SYSTEM_TREES: &[&str] = &["/usr/share/", "/usr/local/share/", "/nix/store/", "/gnu/store/"];

/// Below these, each package has its own prefix, with the same parts.
const PACKAGE_TREES: &[&str] = &["/opt/", "/usr/local/", "/snap/", "/cvmfs/", "/home/linuxbrew/"];

/// The paths in `/etc` that libraries read, or their beginnings if they end in a separator. Others, such as `environment` and `pip.conf`,
/// can hold passwords.
const PUBLIC_SETTINGS: &[&str] = &[
    "bash.bashrc",
    "ca-certificates/",
    "crypto-policies/",
    "debian_version",
    "fonts/",
    "gai.conf",
    "gnutls/config",
    "group",
    "host.conf",
    "hosts",
    "inputrc",
    "java-",
    "ld.so.",
    "locale.",
    "localtime",
    "magic",
    "mime.types",
    "nsswitch.conf",
    "os-release",
    "passwd",
    "pki/ca-trust/",
    "protocols",
    "python3.",
    "python3/",
    "resolv.conf",
    "services",
    "ssl/certs/ca-",
    "ssl/openssl.cnf",
    "terminfo/",
    "timezone",
];

/// Parts of paths that package managers make. The installation starts after the component in which one ends.
const PACKAGE_PATHS: &[&str] = &[
    "/site-packages/",
    "/dist-packages/",
    "/lib/python3",
    "/archive-v0/",
    "/node_modules/",
    "/node/corepack/",
    "/pnpm/store/",
    "/.rustup/toolchains/",
    "/.cargo/git/checkouts/",
    "/.cargo/registry/src/",
    "/.cargo/registry/cache/",
    "/registry/src/index.crates.io-",
    "/registry/cache/index.crates.io-",
    "/go/pkg/mod/",
    "/.m2/repository/",
    "/.gradle/caches/modules-2/",
    "/.gradle/wrapper/dists/",
    "/.gem/ruby/",
    "/vendor/bundle/",
];

/// A file that marks a prefix, and the subdirectories of that prefix that hold software. The prefix may be `~/.local`, whose `bin` and
/// `share` hold the user's scripts and data.
const PREFIXES: &[(&str, &[&str])] = &[
    ("pyvenv.cfg", &["pyvenv.cfg", "bin", "include"]),
    ("conda-meta", &["bin", "include", "lib", "libexec", "share"]),
    ("lib/rustlib", &["lib"]),
    ("lib/jvm.cfg", &["jmods", "lib"]),
    ("lib/ruby", &["lib"]),
    ("lib/gcc", &["include", "lib", "libexec"]),
    ("lib/clang", &["include", "lib"]),
    ("pkg/include/textflag.h", &["lib", "pkg", "src"]),
];

/// Returns whether `path` is installed software, and none of its configuration. `is_public` says that all users may read it.
pub(super) fn includes(path: &Path, is_public: bool, markers: &Markers) -> bool {
    let text = path.to_string_lossy();
    is_public && is_of_system(&text) || is_of_package(&text) || is_in_prefix(path, markers)
}

fn is_software(inner: &str) -> bool {
    !is_configuration(Path::new(inner))
}

/// Returns whether the file at this path within `/etc` holds no secret.
pub fn is_public_setting(inner: &str) -> bool {
    let fits = |name: &&str| inner == *name || name.ends_with(['/', '.', '-']) && inner.starts_with(name);
    PUBLIC_SETTINGS.iter().any(fits)
}

fn is_of_system(path: &str) -> bool {
    if let Some(inner) = path.strip_prefix("/etc/") {
        return is_public_setting(inner);
    }

    let is_part = |name: &str| SYSTEM_PARTS.contains(&name);
    let in_prefix = |prefix: &&str| {
        let (part, inner) = path.strip_prefix(prefix)?.strip_prefix('/')?.split_once('/')?;
        is_part(part).then_some(inner)
    };
    let in_tree = |top: &&str| path.strip_prefix(top);
    let in_package = |top: &&str| in_tree(top).filter(|inner| inner.split('/').any(is_part));

    let inner = SYSTEM_PREFIXES.iter().find_map(in_prefix);
    let inner = inner.or_else(|| SYSTEM_TREES.iter().find_map(in_tree));
    inner
        .or_else(|| PACKAGE_TREES.iter().find_map(in_package))
        .is_some_and(is_software)
}

fn is_of_package(path: &str) -> bool {
    let after = |part: &str| Some(path[path.find(part)? + part.len() - 1..].split_once('/')?.1);
    // Go's cache can be anywhere, and has the version in each module's path.
    let module = after("/pkg/mod/").filter(|inner| inner.contains("@v"));
    // This copy of the public index is in a hidden directory.
    let is_index = after("/registry/index/index.crates.io-").is_some();
    is_index
        || PACKAGE_PATHS
            .iter()
            .filter_map(|part| after(part))
            .chain(module)
            .any(is_software)
}

fn is_in_prefix(path: &Path, markers: &Markers) -> bool {
    let is_marked = |part: &Path, prefix: &Path| {
        let mut fitting = PREFIXES
            .iter()
            .filter(|(_, parts)| parts.iter().any(|name| part.file_name() == Some(name.as_ref())));
        fitting.any(|(marker, _)| markers.has(prefix, marker) == Some(true))
    };
    // The system's files count only if they are public.
    let is_own = |prefix: &Path| !["/", "/usr", "/usr/local"].map(Path::new).contains(&prefix);

    path.ancestors()
        .zip(path.ancestors().skip(1))
        .any(|(part, prefix)| {
            is_marked(part, prefix)
                && is_own(prefix)
                && path
                    .strip_prefix(prefix)
                    .is_ok_and(|inner| !is_configuration(inner))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_installed(path: impl AsRef<Path>, is_public: bool) -> bool {
        includes(path.as_ref(), is_public, &Markers::default())
    }

    #[test]
    fn software_is_told_from_its_configuration() {
        for path in [
            "/etc/ld.so.cache",
            "/usr/lib/locale/C.utf8/LC_CTYPE",
            "/usr/lib/python3.13/secrets.py",
            "/usr/include/stdio.h",
            "/opt/cuda/include/cuda.h",
            "/h/.rustup/toolchains/stable/lib/rustlib/components",
            "/h/.cargo/registry/src/index.crates.io-1/libc-0.2.0/Cargo.toml",
            "/h/.cargo/registry/index/index.crates.io-1/.cache/li/bc/libc",
            "/h/p/.venv/lib/python3.13/site-packages/botocore/credentials.py",
            "/h/p/node_modules/.pnpm/config@1.0.0/node_modules/config/package.json",
            "/h/gopath/pkg/mod/github.com/gorilla/mux@v1.8.0/go.mod",
            "/h/.m2/repository/junit/junit/4/junit-4.pom",
        ] {
            assert!(is_installed(path, true), "{path}");
        }
        for path in [
            "/etc/environment",
            "/etc/passwd-s3fs",
            "/usr/src/app/main.py",
            "/usr/local/etc/app.json",
            "/usr/share/maven/conf/toolchains.xml",
            "/usr/lib/node_modules/npm/npmrc",
            "/opt/app/database.json",
            "/h/.cargo/credentials.toml",
            "/h/.m2/settings.xml",
            "/h/p/node_modules/a/.npmrc",
            "/h/p/node_modules/.cache/bundle.js",
            "/h/p/.venv/lib/python3.13/site-packages/a/local_settings.py",
            "/h/p/.venv/lib/python3.13/site-packages/a/config.json",
            "/h/p/pkg/mod/data.json",
        ] {
            assert!(!is_installed(path, true), "{path}");
        }
        assert!(!is_installed("/usr/lib/a/b", false));
    }

    #[test]
    fn a_prefix_is_recognized_by_its_marker() {
        let top = tempfile::tempdir().unwrap();
        let all = || {
            ["bin/pytest", "pyvenv.cfg", "bin/activate", "pip.conf"]
                .map(|name| is_installed(top.path().join(name), false))
        };
        assert_eq!(all(), [false; 4]);
        std::fs::write(top.path().join("pyvenv.cfg"), "").unwrap();
        assert_eq!(all(), [true, true, false, false]);
    }
}
