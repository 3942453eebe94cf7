//! Emulates the hooks in NVIDIA's Container Device Interface (CDI) files.
//!
//! The real hook programs write into a container's root directory. A guest's root directory is home's file
//! tree, so running them would modify home's files.

use crate::edits::Edits;

/// Emulates an NVIDIA container hook, given its command line. The symbolic links or library directories that
/// the hook would set up are added to `edits`. Returns false for an unknown hook.
pub(crate) fn interpret(arguments: &[String], edits: &mut Edits) -> Result<bool, String> {
    // Older specs call `nvidia-ctk hook NAME`, newer ones `nvidia-cdi-hook NAME`.
    let name = arguments
        .iter()
        .skip(1)
        .find(|word| *word != "hook" && !word.starts_with('-'));
    match name.map(String::as_str) {
        Some("create-symlinks") => {
            for link in values(arguments, "--link")? {
                let parts = link.split_once("::").filter(|(target, _)| !target.is_empty());
                let (target, path) =
                    parts.ok_or_else(|| format!("`--link` needs TARGET::LINK, not `{link}`"))?;
                edits.links.push((path.into(), target.into()));
            }
        }
        Some("update-ldcache" | "create-soname-symlinks") => {
            let folders = values(arguments, "--folder")?;
            edits
                .library_directories
                .extend(folders.into_iter().map(std::path::PathBuf::from));
        }
        // These describe what every sandbox with an NVIDIA GPU gets.
        Some(
            "chmod"
            | "disable-device-node-modification"
            | "enable-cuda-compat"
            | "update-application-profile",
        ) => {}
        // This acts only on the variables with which an orchestrator limits a container's cgroup.
        Some("apply-cuda-memory-limits") => {}
        _ => return Ok(false),
    }
    Ok(true)
}

/// Returns the values of a repeatable option, given as `OPTION VALUE` or `OPTION=VALUE`.
fn values<'a>(arguments: &'a [String], option: &str) -> Result<Vec<&'a str>, String> {
    let (mut words, mut values) = (arguments.iter(), Vec::new());
    while let Some(word) = words.next() {
        match word.strip_prefix(option) {
            Some("") => values.push(
                words
                    .next()
                    .ok_or_else(|| format!("a hook's `{option}` has no value"))?
                    .as_str(),
            ),
            Some(rest) => values.extend(rest.strip_prefix('=')),
            None => {}
        }
    }
    Ok(values)
}
