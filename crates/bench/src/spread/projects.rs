//! The projects of the spread benchmark: how each is downloaded, configured and built, and what it produces.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use afield_linux::xdg::Base;
use afield_proto::print_notice;
use ring::digest::{SHA256, digest};

use crate::project::Project;
use crate::testbed::run;

/// Number of functions per generated source file. A file of this size takes almost a second of CPU time to
/// compile.
const FUNCTIONS: usize = 100;

/// Number of files of a CMake project that `--trial` compiles.
const TRIAL_FILES: usize = 6;

pub const FETCH_SOURCE: &str = include_str!("fetch-source.sh");

/// A Debian source package that is built with CMake and Ninja.
pub struct Package {
    name: &'static str,
    options: &'static str,
    /// The Debian packages that the build needs.
    needs: &'static str,
}

pub const LIBGIT2: Package = Package {
    name: "libgit2",
    options: "-DCMAKE_BUILD_TYPE=Release -DBUILD_TESTS=OFF -DUSE_HTTPS=OFF -DUSE_NTLMCLIENT=OFF \
              -DUSE_HTTP_PARSER=system -DREGEX_BACKEND=regcomp",
    needs: "dpkg-dev cmake ninja-build gcc clang libhttp-parser-dev zlib1g-dev",
};

pub const NINJA: Package = Package {
    name: "ninja-build",
    // A release build would use link-time optimization, which distcc and icecream cannot distribute.
    options: "-DCMAKE_CXX_FLAGS=-O2",
    needs: "dpkg-dev cmake ninja-build g++",
};

const MANIFEST: &str = r#"[package]
name = "crates"
edition = "2021"

[workspace]

[dependencies]
clap = { version = "=4.5.60", features = ["derive"] }
regex = "=1.12.2"
serde = { version = "=1.0.228", features = ["derive"] }
serde_json = "=1.0.145"
"#;

/// The SHA-256 digest of each object file, library and executable that a build has produced.
pub type Outputs = BTreeMap<PathBuf, Vec<u8>>;

/// A project that is ready to be built repeatedly.
pub enum Tree {
    /// C files, and their compiler.
    Generated(Project, &'static str),
    /// Python files, each of which is one run of pytest.
    Tests(Project),
    CMake {
        build: PathBuf,
        compiler: &'static str,
    },
    Cargo {
        source: PathBuf,
        build: PathBuf,
    },
    Go {
        build: PathBuf,
    },
}

/// Returns the directory in which downloaded sources are kept.
pub fn cache() -> io::Result<PathBuf> {
    let base = Base::Cache
        .find()
        .or_else(|| Some(Base::Cache.below(&env::home_dir()?)));
    let directory = base
        .ok_or_else(|| io::Error::other("HOME is not set"))?
        .join("afield")
        .join(crate::CACHE);
    fs::create_dir_all(&directory).map(|()| directory)
}

impl Tree {
    pub fn generated(files: usize) -> io::Result<Self> {
        Project::new(files, FUNCTIONS).map(|project| Self::Generated(project, "cc"))
    }

    /// Downloads `package` unless it is cached, and configures it for `compiler` in the directory `build`.
    pub fn debian(package: &Package, compiler: &'static str, build: PathBuf) -> io::Result<Self> {
        let source = cache()?.join(package.name);
        let explain = |error: io::Error| {
            io::Error::other(format!(
                "{error}\nInstall the Debian packages {}. Without apt, unpack the source as {}.",
                package.needs,
                source.display()
            ))
        };
        if !source.exists() {
            print_notice(format!("downloading {} to {}", package.name, source.display()));
            let arguments = ["-c", FETCH_SOURCE, "sh", package.name];
            run(Command::new("sh").args(arguments).current_dir(cache()?), None).map_err(explain)?;
        }
        let mut cmake = Command::new("cmake");
        cmake.args(["-GNinja", "-S"]).arg(&source).arg("-B").arg(&build);
        let c_compiler = if compiler == "c++" { "cc" } else { compiler };
        run(
            cmake
                .args(package.options.split(' '))
                .envs([("CC", c_compiler), ("CXX", "c++")]),
            None,
        )
        .map_err(explain)?;
        Ok(Self::CMake { build, compiler })
    }

    /// Creates a Rust program that depends on four popular crates, and downloads them.
    pub fn crates(build: PathBuf) -> io::Result<Self> {
        let source = cache()?.join("crates");
        fs::create_dir_all(source.join("src"))?;
        fs::write(source.join("Cargo.toml"), MANIFEST)?;
        fs::write(source.join("src/main.rs"), "fn main() {}\n")?;
        run(Command::new("cargo").arg("fetch").current_dir(&source), None)?;
        Ok(Self::Cargo { source, build })
    }

    /// Returns the project's C or C++ compiler, if it has one.
    pub fn compiler(&self) -> Option<&'static str> {
        match self {
            Self::Generated(_, compiler) | Self::CMake { compiler, .. } => Some(compiler),
            Self::Tests(_) | Self::Cargo { .. } | Self::Go { .. } => None,
        }
    }

    pub fn build_tool(&self) -> &'static str {
        match self {
            Self::Generated(..) | Self::Tests(_) => "make",
            Self::CMake { .. } => "ninja",
            Self::Cargo { .. } => "cargo",
            Self::Go { .. } => "go",
        }
    }

    /// Deletes the project's build outputs, and sets the directory and arguments of the build tool's
    /// `command`. `launcher` is a compiler wrapper such as distcc, or empty for none. If `is_trial` is set,
    /// only a few files will be built.
    pub fn prepare(
        &self,
        command: &mut Command,
        launcher: &str,
        jobs: usize,
        is_trial: bool,
    ) -> io::Result<()> {
        match self {
            Self::Go { .. } => command.args(["build", "-p", &jobs.to_string()]),
            Self::Cargo { .. } => command.args(["build", &format!("-j{jobs}")]),
            _ => command.arg(format!("-j{jobs}")),
        };

        match self {
            Self::Tests(project) => _ = command.current_dir(project.directory()),
            Self::Generated(project, compiler) => {
                project.clean()?;
                command
                    .current_dir(project.directory())
                    .arg(format!("CC={launcher} {compiler}"));
            }
            Self::CMake { build, .. } => {
                let options =
                    ["C", "CXX"].map(|language| format!("-DCMAKE_{language}_COMPILER_LAUNCHER={launcher}"));
                run(Command::new("cmake").args(options).arg(build), None)?;
                run(
                    Command::new("ninja").args(["-t", "clean"]).current_dir(build),
                    None,
                )?;
                if is_trial {
                    let rules = fs::read_to_string(build.join("build.ninja"))?;
                    let targets = rules
                        .lines()
                        .filter_map(|line| line.strip_prefix("build ")?.split(':').next());
                    command.args(targets.filter(|target| target.ends_with(".o")).take(TRIAL_FILES));
                }
                command.current_dir(build);
            }
            Self::Cargo { source, build } => {
                recreate(build)?;
                command
                    .current_dir(source)
                    .args(["--frozen", "--target-dir"])
                    .arg(build);
                // Incremental builds are not reproducible, and a wrapper might cache its results.
                command.envs([("CARGO_INCREMENTAL", "0"), ("RUSTC_WRAPPER", "")]);
                if is_trial {
                    command.args(["-p", "anstream"]);
                }
            }
            Self::Go { build } => {
                recreate(build)?;
                let package = if is_trial { "unicode/utf8" } else { "cmd/vet" };
                // Without -a, Go would use the compiled standard library that some distributions ship.
                command
                    .current_dir(build)
                    .args(["-a", "-trimpath", "-o", "output", package])
                    .env("GOCACHE", build.join("cache"))
                    .env("CGO_ENABLED", "0");
            }
        }
        Ok(())
    }

    pub fn outputs(&self) -> io::Result<Outputs> {
        let mut outputs = Outputs::new();
        match self {
            Self::Generated(project, _) | Self::Tests(project) => collect(project.directory(), &mut outputs)?,
            Self::CMake { build, .. } | Self::Cargo { build, .. } | Self::Go { build } => {
                collect(build, &mut outputs)?
            }
        }
        Ok(outputs)
    }
}

fn recreate(directory: &Path) -> io::Result<()> {
    // A job with a volume there would get a new session.
    if directory
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_none())
    {
        return Ok(());
    }
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir(directory)
}

/// Adds the ELF files, archives and Rust metadata below `directory` to `outputs`.
fn collect(directory: &Path, outputs: &mut Outputs) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect(&entry.path(), outputs)?;
        } else if entry.file_type()?.is_file() {
            let bytes = fs::read(entry.path())?;
            if ["\x7fELF", "!<arch>", "rust\0"]
                .iter()
                .any(|magic| bytes.starts_with(magic.as_bytes()))
            {
                outputs.insert(entry.path(), digest(&SHA256, &bytes).as_ref().to_vec());
            }
        }
    }
    Ok(())
}

/// Returns the files that only one of two builds has produced, or whose contents differ.
pub fn differences(one: &Outputs, other: &Outputs) -> Vec<PathBuf> {
    let changed = one.keys().filter(|path| one.get(*path) != other.get(*path));
    changed
        .chain(other.keys().filter(|path| !one.contains_key(*path)))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_missing_and_extra_files_are_differences() {
        let outputs = |files: [(&str, u8); 3]| {
            Outputs::from(files.map(|(name, byte)| (PathBuf::from(name), vec![byte])))
        };
        let native = outputs([("same", 1), ("changed", 2), ("missing", 3)]);
        let spread = outputs([("same", 1), ("changed", 4), ("extra", 3)]);
        assert_eq!(
            differences(&native, &spread),
            ["changed", "missing", "extra"].map(PathBuf::from)
        );
    }
}
