//! Selects installed software: whole environments, since a job may import any package hours later, and the system's basic files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_file_service::files::{is_public_setting, is_sensitive};
use afield_installers::python::site_of;
use afield_linux::arch::NAME as ARCHITECTURE;

use super::{Selection, expansions};
use crate::Result;
use crate::scan::Need;

const SOFTWARE: &str = "software";

/// The files that any program may open late. glibc loads `libgcc_s` when a thread exits, and a user's name may need its modules.
const SYSTEM_FILES: [&str; 6] = [
    "/bin/sh",
    "/usr/bin/env",
    "/usr/share/zoneinfo",
    "/etc/ssl/certs",
    "/usr/lib/ssl/certs",
    "/usr/lib/ssl/cert.pem",
];
const SYSTEM_LIBRARIES: [&str; 4] = ["libgcc_s.so", "libnss_", "libresolv.so", "gconv-modules"];

/// The parts of an environment that hold software. Others, such as `pip.conf` and conda's `etc`, can hold tokens.
const ENVIRONMENT_PARTS: [&str; 8] = [
    "pyvenv.cfg",
    "bin",
    "include",
    "lib",
    "lib64",
    "libexec",
    "share",
    "ssl",
];

/// The tools with which Triton compiles its launchers.
const COMPILER_PROGRAMS: [&str; 5] = ["gcc", "as", "ld", "/sbin/ldconfig", "/usr/bin/file"];
const COMPILER_TREES: [&str; 5] = [
    "/usr/lib/gcc",
    "/usr/libexec/gcc",
    "/usr/include/linux",
    "/usr/include/asm-generic",
    "/usr/include/bits",
];
const COMPILER_LIBRARIES: [&str; 5] = ["crt", "Scrt", "libc.so", "libc_nonshared.a", "libgcc"];

/// The files that Matplotlib reads at its import. Without its cache, it opens every font.
const PLOT_CACHE: &str = "~/.cache/matplotlib";
const FONT_TREES: [&str; 4] = [
    "/usr/share/fonts",
    "/usr/local/share/fonts",
    "/usr/share/fontconfig",
    "/var/cache/fontconfig",
];

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

pub(crate) fn is_environment(directory: &Path) -> bool {
    directory.ends_with("node_modules")
        || ["pyvenv.cfg", "conda-meta"]
            .iter()
            .any(|marker| directory.join(marker).exists())
}

pub(super) fn is_optimized_bytecode(path: &Path) -> bool {
    [".opt-1.pyc", ".opt-2.pyc"]
        .iter()
        .any(|end| path.as_os_str().as_bytes().ends_with(end.as_bytes()))
}

/// Returns whether a link in installed software takes its target along.
pub(super) fn may_follow_to(target: &Path) -> bool {
    !is_sensitive(target) || target.starts_with("/usr") || target.starts_with("/etc/pki/ca-trust")
}

/// Returns whether `directory` is the library of one version of Python, such as `lib/python3.13`.
fn is_python_library(directory: &Path) -> bool {
    name_of(directory).starts_with("python3.")
        && directory
            .parent()
            .is_some_and(|it| name_of(it).starts_with("lib"))
}

impl Selection<'_> {
    fn add_software(&mut self, path: &Path) {
        self.add_tree(path, SOFTWARE, &|_| true);
    }

    /// Adds the system's libraries whose names begin in one of these ways.
    fn add_libraries(&mut self, starts: &[&str]) {
        let multiarch = format!("/usr/lib/{ARCHITECTURE}-linux-gnu");
        for directory in [
            &multiarch,
            "/usr/lib64",
            &format!("{multiarch}/gconv"),
            "/usr/lib64/gconv",
        ] {
            let children = self
                .scan
                .add_listing(directory.as_ref())
                .map(|real| self.scan.children(&real));
            for (path, _) in children.unwrap_or_default() {
                if starts.iter().any(|start| name_of(&path).starts_with(start)) {
                    self.add_software(&path);
                }
            }
        }
    }

    pub(super) fn add_system(&mut self) {
        // A directory is entered if a public file may be in it.
        let is_public = |path: &Path| {
            let inner = path
                .strip_prefix("/etc")
                .ok()
                .and_then(Path::to_str)
                .unwrap_or_default();
            is_public_setting(inner)
                || is_public_setting(&format!("{inner}/"))
                || ["ssl", "pki", "gnutls"].contains(&inner)
        };
        self.add_tree("/etc".as_ref(), "settings", &is_public);
        for path in SYSTEM_FILES {
            // Beside the certificates, an administrator may keep keys.
            self.add_tree(path.as_ref(), SOFTWARE, &|path| {
                !path.starts_with("/etc") || path.is_symlink() || is_public(path)
            });
        }
        self.add_libraries(&SYSTEM_LIBRARIES);
    }

    /// Adds a virtual environment with its interpreter, or a conda environment.
    pub(super) fn add_environment(&mut self, prefix: &Path) -> Result<()> {
        let Some(prefix) = self
            .scan
            .add_listing(prefix)
            .filter(|it| self.visited.insert((it.clone(), "environment")))
        else {
            return Ok(());
        };
        for part in ENVIRONMENT_PARTS {
            self.add_tree(&prefix.join(part), "part", &|path| {
                !name_of(path).starts_with("activate")
            });
        }
        for library in self.python_libraries(&prefix) {
            self.add_site(&library.join("site-packages"))?;
        }

        let settings = std::fs::read(prefix.join("pyvenv.cfg")).unwrap_or_default();
        let is_system_site = |line: &str| {
            line.replace(' ', "")
                .eq_ignore_ascii_case("include-system-site-packages=true")
        };
        let has_sites = String::from_utf8_lossy(&settings).lines().any(is_system_site);
        match self.scan.add_file(&prefix.join("bin/python"), Need::Soon) {
            Some(interpreter) => self.add_python(&interpreter, has_sites),
            None => Ok(()),
        }
    }

    fn python_libraries(&mut self, prefix: &Path) -> Vec<PathBuf> {
        let directories = Vec::from_iter(
            ["lib", "lib64"]
                .iter()
                .filter_map(|it| self.scan.add_listing(&prefix.join(it))),
        );
        let children = directories.iter().flat_map(|it| self.scan.children(it));
        children
            .map(|(path, _)| path)
            .filter(|path| is_python_library(path))
            .collect()
    }

    /// Adds the standard library of the interpreter at a real path, and with `has_sites` its packages.
    pub(super) fn add_python(&mut self, interpreter: &Path, has_sites: bool) -> Result<()> {
        let (name, prefix) = (
            name_of(interpreter),
            interpreter.ancestors().nth(2).unwrap_or(interpreter),
        );
        for library in self
            .python_libraries(prefix)
            .iter()
            .filter(|it| name_of(it) == name || !name.contains('.'))
        {
            self.add_standard_library(library);
            let sites = [
                library.join("site-packages"),
                prefix.join("lib/python3/dist-packages"),
                prefix
                    .join("local/lib")
                    .join(name_of(library))
                    .join("dist-packages"),
                self.request
                    .home
                    .join(".local/lib")
                    .join(name_of(library))
                    .join("site-packages"),
            ];
            sites
                .iter()
                .filter(|_| has_sites)
                .try_for_each(|site| self.add_site(site))?;
        }
        Ok(())
    }

    fn add_standard_library(&mut self, library: &Path) {
        let is_left_out =
            |name: &str| name.ends_with("-packages") || name == "test" || name.starts_with("config-");
        self.add_tree(library, "library", &|path| {
            path.parent() != Some(library) || !is_left_out(name_of(path))
        });
    }

    /// Adds a `site-packages` directory, with the sources of its editable installations.
    fn add_site(&mut self, site: &Path) -> Result<()> {
        let Some(site) = self
            .scan
            .add_listing(site)
            .filter(|it| self.visited.insert((it.clone(), "site")))
        else {
            return Ok(());
        };
        if !self.visited.contains(&(site.clone(), "part")) {
            self.add_software(&site);
        }

        for (path, _) in self.scan.children(&site) {
            match name_of(&path) {
                "triton" => self.add_compiler(&site)?,
                "matplotlib" => self.add_plotting()?,
                name if name.ends_with(".pth") || name.ends_with(".dist-info") => {
                    editable_sources(&path)
                        .iter()
                        .try_for_each(|it| self.add_sources(&site.join(it)))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add_compiler(&mut self, site: &Path) -> Result<()> {
        COMPILER_PROGRAMS
            .iter()
            .try_for_each(|name| self.add_program(name.as_ref()))?;
        // These are gcc's other languages, and its optimizer for whole programs.
        let is_for_c = |path: &Path| {
            !["cc1plus", "f951", "lto1", "gnat1"].contains(&name_of(path)) && !name_of(path).contains("san")
        };
        for tree in COMPILER_TREES {
            self.add_tree(tree.as_ref(), "compiler", &is_for_c);
        }

        let version = site.parent().map(name_of).unwrap_or_default();
        let is_basic =
            |path: &Path| !path.is_dir() || !path.parent().is_some_and(|it| it == Path::new("/usr/include"));
        self.add_tree("/usr/include".as_ref(), "headers", &is_basic);
        self.add_software(format!("/usr/include/{ARCHITECTURE}-linux-gnu").as_ref());
        self.add_libraries(&COMPILER_LIBRARIES);

        let interpreter = site
            .ancestors()
            .nth(3)
            .and_then(|prefix| self.scan.resolve(&prefix.join("bin/python")));
        let prefix = interpreter.as_ref().and_then(|(real, _)| real.ancestors().nth(2));
        self.add_software(&prefix.unwrap_or("/usr".as_ref()).join("include").join(version));
        self.scan.add_listing("/usr/local/include".as_ref());
        Ok(())
    }

    fn add_plotting(&mut self) -> Result<()> {
        let own = std::env::var_os("MPLCONFIGDIR").map(|it| self.request.directory.join(it));
        let [caches, settings] = [PLOT_CACHE, "~/.config/matplotlib"].map(|it| expansions(self.request, it));
        own.iter()
            .chain(&caches)
            .chain(&settings)
            .for_each(|it| self.add_software(it));
        if own.iter().chain(&caches).next().is_some_and(|it| it.exists()) {
            return Ok(());
        }
        FONT_TREES
            .iter()
            .for_each(|tree| self.add_software(tree.as_ref()));
        self.add_program("fc-list".as_ref())
    }

    /// Adds what a job has missed, and the rest of the installation that it is part of.
    pub(super) fn add_used(&mut self, path: &Path, is_file: bool) -> Result<()> {
        match is_file {
            true => self.scan.add_file(path, Need::Soon),
            false => self.scan.add_listing(path),
        };

        let inner = path.join("x");
        if let Some(site) = site_of(&inner) {
            self.add_site(site)?;
        } else if let Some(library) = path
            .ancestors()
            .find(|it| is_python_library(it))
            .filter(|_| is_file)
        {
            self.add_standard_library(library);
        } else if let Some(modules) = path
            .ancestors()
            .filter(|it| it.ends_with("node_modules"))
            .last()
            .filter(|_| is_file)
        {
            self.add_modules(modules);
        }
        Ok(())
    }

    pub(super) fn add_modules(&mut self, modules: &Path) {
        self.add_tree(modules, "modules", &|path| {
            !path.ends_with(".cache") && !path.ends_with(".npmrc")
        });
    }
}

/// Returns the directories that a `.pth` file or a distribution's record adds to Python's path.
fn editable_sources(record: &Path) -> Vec<PathBuf> {
    if record.extension() == Some("pth".as_ref()) {
        let text = std::fs::read(record).unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let paths = lines.filter(|line| line.starts_with(b"/") || line.starts_with(b"../"));
        return paths.map(|line| OsStr::from_bytes(line).into()).collect();
    }

    let text = std::fs::read(record.join("direct_url.json")).unwrap_or_default();
    let origin: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let url = origin["url"]
        .as_str()
        .filter(|_| origin["dir_info"]["editable"] == true);
    Vec::from_iter(
        url.and_then(|url| url.strip_prefix("file://"))
            .map(|path| path.replace("%20", " ").into()),
    )
}
