//! Searches `PATH` for the command of a job that uses `--scratch` or `--encrypt`. `afield run` cannot do that
//! itself, because it sees neither the copy-on-write changes nor the decrypted files.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use afield_file_service::files::FileService;
use afield_linux::Pid;
use rustix::fs::{Access, FileType};

use crate::grant::variable;

/// Returns the path to execute for the command `name`, following the rules of `execvp`. If there is no such
/// program, returns a path on which `execve` fails with the right error. `directory` is the working directory.
pub fn find(service: &FileService, name: &[u8], environment: &[Vec<u8>], directory: &[u8]) -> Vec<u8> {
    if name.is_empty() || name.contains(&b'/') {
        return name.to_vec();
    }
    let (layers, mut refused) = (service.tree.layers_for(Pid::NONE), None);
    let search = variable(environment, "PATH").unwrap_or(OsStr::new("/bin:/usr/bin"));
    let mut last = Vec::new();
    for prefix in std::env::split_paths(search) {
        let candidate = prefix.join(OsStr::from_bytes(name));
        let absolute = Path::new(OsStr::from_bytes(directory)).join(&candidate);
        last = candidate.into_os_string().into_vec();
        let Ok(file) = service
            .tree
            .resolve(Pid::NONE, absolute.as_os_str().as_bytes(), true)
        else {
            continue;
        };
        let file_type = layers
            .stat(&file)
            .map(|stat| FileType::from_raw_mode(stat.stx_mode.into()));
        if file_type == Ok(FileType::RegularFile) && layers.access(&file, Access::EXEC_OK).is_ok() {
            return last;
        }
        refused = Some(last.clone());
    }
    refused.unwrap_or(last)
}
