//! `afield setup --jupyter`: installs a Jupyter kernel that computes on a node.
//!
//! The kernel is an ordinary job, with the options of the notebook's project. Jupyter reaches its sockets and interrupts its process
//! group at home. Each project has its own kernel, and outside projects each Python environment has.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use afield_text::{printable, shown_path};
use serde_json::{Map, Value, json};

use super::install;
use crate::config::{Settings, hosts};
use crate::failure::{Failure, about, error_text};
use crate::output::output;
use crate::project::Approvals;

/// Prints the interpreter's own path, which keeps a virtual environment and bypasses a version manager's shim, and the
/// specification that ipykernel would install. Front ends offer features such as the debugger only if that declares them.
const PROBE: &str = "import ipykernel.kernelspec as spec, json, sys; \
                     print(json.dumps([sys.executable, spec.get_kernel_dict()]))";

/// Installs a kernel for `node` that runs the interpreter `python`.
pub fn install(
    node: &str,
    python: &Path,
    prefix: Option<PathBuf>,
    settings: &Settings,
) -> Result<(), Failure> {
    if node != "any" {
        for name in hosts::expand(node)? {
            settings.target_of(&name)?;
        }
    }

    let (python, standard) = probe(python)?;
    let directory = std::env::current_dir().map_err(about("working directory"))?;
    let project = Approvals::read(settings)?.nearest(&directory)?;
    let owner = project
        .as_ref()
        .map_or_else(|| environment_of(&python), |file| &file.root);
    let (name, title) = names(node, owner);

    let mut specification = Value::Object(standard);
    specification["argv"] = json!(arguments(node, &python, settings)?);
    specification["display_name"] = json!(title);
    specification["interrupt_mode"] = json!("signal");

    let path = data_directory(prefix)?.join(format!("kernels/{name}/kernel.json"));
    let replaced = match path.exists() {
        true => format!("This replaces the former kernel of {}.\n", shown_path(owner)),
        false => String::new(),
    };
    install::write(&path, format!("{specification:#}\n").as_bytes())?;
    output(&format!(
        "{}\n{replaced}In Jupyter, choose the kernel \"{title}\". `jupyter kernelspec remove {name}` removes it.\n",
        path.display()
    ))
}

/// Returns the directory above the interpreter's `bin`.
fn environment_of(python: &str) -> &Path {
    let python = Path::new(python);
    python.ancestors().nth(2).unwrap_or(python)
}

/// Returns the name of the kernel of the project or environment in `owner`, and the title that front ends show.
fn names(node: &str, owner: &Path) -> (String, String) {
    // These names would not tell environments apart.
    let is_generic = |name: &str| ["venv", "env"].contains(&name.trim_start_matches('.'));
    let mut labels = owner.iter().rev().map(|name| name.to_string_lossy());
    let label = labels.find(|name| !is_generic(name)).unwrap_or_default();

    let hash = blake3::hash(owner.as_os_str().as_encoded_bytes()).to_string();
    let is_odd = |letter: char| !letter.is_ascii_alphanumeric() && !"._".contains(letter);
    let name = format!("afield-{node}-{label:.40}-{hash:.8}");
    (
        name.to_lowercase().replace(is_odd, "-"),
        format!("Python 3 on {node} ({})", printable(&label)),
    )
}

fn probe(python: &Path) -> Result<(String, Map<String, Value>), Failure> {
    let shown = python.display();
    let probe = Command::new(python)
        .args(["-c", PROBE])
        .stdin(Stdio::null())
        .output();
    let probe =
        probe.map_err(|it| failure!("{shown}: {}; name an interpreter with --python", error_text(&it)))?;

    let printed = String::from_utf8(probe.stdout).unwrap_or_default();
    match serde_json::from_str::<(String, _)>(printed.lines().last().unwrap_or_default()) {
        Ok(found) if probe.status.success() && found.0.starts_with('/') => Ok(found),
        _ => Err(failure!(
            "{shown} cannot import ipykernel: run `{shown} -m pip install ipykernel`, or name another interpreter \
             with --python"
        )),
    }
}

/// Returns the kernel's command line. With `--stay`, a kernel that waits for its user does not come home.
fn arguments(node: &str, python: &str, settings: &Settings) -> Result<Vec<String>, Failure> {
    let program = std::env::current_exe().map_err(Failure::io)?;
    let mut words = vec![program.into_os_string()];
    words.extend(settings.options.path_arguments());
    words.extend(["run", "--stay", "--on", node].map(OsString::from));
    words.extend(["--jupyter-connection", "{connection_file}", "--", python].map(OsString::from));
    // The debugger misses breakpoints in frozen modules.
    words.push("-Xfrozen_modules=off".into());
    words.extend(["-m", "ipykernel_launcher", "-f", "{connection_file}"].map(OsString::from));

    let texts: Result<_, _> = words.into_iter().map(OsString::into_string).collect();
    texts.map_err(|path| failure!("{path:?} is not UTF-8, which Jupyter needs: rename it"))
}

/// Returns the directory in which Jupyter looks for this user's data, or the one below `prefix`.
fn data_directory(prefix: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let configured = std::env::var_os("JUPYTER_DATA_DIR").filter(|path| !path.is_empty());
    match (prefix, configured) {
        (Some(prefix), _) => Ok(crate::config::absolute(prefix).join("share/jupyter")),
        (None, Some(path)) => Ok(path.into()),
        (None, None) => Ok(install::user_directory(afield_linux::xdg::Base::Data)?.join("jupyter")),
    }
}
