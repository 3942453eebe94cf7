//! `afield setup --jupyter`: installs a Jupyter kernel that computes on a node.
//!
//! The kernel is an ordinary job. Jupyter reaches its sockets and interrupts its process group at home.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::json;

use super::{output, setup};
use crate::config::{Options, Settings};
use crate::failure::{Failure, error_text};

/// Prints the interpreter's own path, which keeps a virtual environment and bypasses a version manager's shim.
const PROBE: &str = "import ipykernel, sys; print(sys.executable)";

/// Installs a kernel for `node` that runs the interpreter `python`.
pub fn install(node: &str, python: &Path, prefix: Option<PathBuf>, options: &Options) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    if node != "any" {
        settings.target_among(node, &mut None)?;
    }

    let plain = |letter: char| {
        if letter.is_ascii_alphanumeric() || "._".contains(letter) {
            letter
        } else {
            '-'
        }
    };
    let name = format!(
        "afield-{}",
        node.to_lowercase().chars().map(plain).collect::<String>()
    );
    let specification = json!({
        "argv": arguments(node, &interpreter(python)?, options)?,
        "display_name": format!("Python 3 on {node}"),
        "language": "python",
        "interrupt_mode": "signal",
    });

    let path = data_directory(prefix)?
        .join("kernels")
        .join(&name)
        .join("kernel.json");
    setup::write(&path, format!("{specification:#}\n").as_bytes())?;
    output(&format!(
        "{}\nIn Jupyter, choose the kernel \"Python 3 on {node}\". `jupyter kernelspec remove {name}` removes it.\n",
        path.display()
    ))?;
    Ok(0)
}

fn interpreter(python: &Path) -> Result<String, Failure> {
    let shown = python.display();
    let probe = Command::new(python)
        .args(["-c", PROBE])
        .stdin(Stdio::null())
        .output();
    let probe = probe.map_err(|error| {
        Failure::internal(format!(
            "{shown}: {}; name an interpreter with --python",
            error_text(&error)
        ))
    })?;

    let printed = String::from_utf8(probe.stdout).unwrap_or_default();
    match printed
        .lines()
        .last()
        .filter(|path| probe.status.success() && path.starts_with('/'))
    {
        Some(path) => Ok(path.to_owned()),
        None => Err(Failure::internal(format!(
            "{shown} cannot import ipykernel: run `{shown} -m pip install ipykernel`, or name another interpreter \
             with --python"
        ))),
    }
}

/// Returns the kernel's command line. With `--stay`, a kernel that waits for its user does not come home.
fn arguments(node: &str, python: &str, options: &Options) -> Result<Vec<String>, Failure> {
    let program = std::env::current_exe().map_err(|error| Failure::internal(error_text(&error)))?;
    let mut words = vec![program.into_os_string()];
    words.extend(options.path_arguments());
    words.extend(["run", "--stay", "--on", node, "--", python].map(OsString::from));
    words.extend(["-m", "ipykernel_launcher", "-f", "{connection_file}"].map(OsString::from));

    let text = |word: OsString| {
        word.into_string().map_err(|path| {
            Failure::internal(format!("{path:?} is not UTF-8, which Jupyter needs: rename it"))
        })
    };
    words.into_iter().map(text).collect()
}

/// Returns the directory in which Jupyter looks for this user's data, or the one below `prefix`.
fn data_directory(prefix: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let configured = std::env::var_os("JUPYTER_DATA_DIR").filter(|path| !path.is_empty());
    match (prefix, configured) {
        (Some(prefix), _) => Ok(super::absolute(prefix).join("share/jupyter")),
        (None, Some(path)) => Ok(path.into()),
        (None, None) => Ok(setup::user_directory("XDG_DATA_HOME", ".local/share")?.join("jupyter")),
    }
}
