//! Prepares a job's copy-on-write (`--scratch`) and encryption layers.

use std::error::Error;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use afield_confine::paths::protection;
use afield_gocryptfs::names::{IV_FILE, new_iv};
use afield_gocryptfs::{CONFIG_FILE, Config, MasterKey};
use afield_scratch::ScratchStore;
use afield_view::{Encrypted, Scratch, View};

use super::facts::Facts;
use super::password::Password;
use crate::cli::StorageOptions;
use crate::config::views::ConfiguredPath;
use crate::config::{PathBase, Settings};
use crate::failure::{Failure, error_text};

/// The directories that `--scratch` makes writable by default, whoever owns their files. This lets a user try
/// `make install` without root. The changes go only to the job's copy-on-write overlay.
const WRITABLE_DEFAULT: [&str; 2] = ["/usr/local", "/opt"];

/// Merges paths from the command line (`given`) and from the configuration into a sorted list of canonical
/// paths without duplicates.
fn combine(given: &[PathBuf], configured: &[ConfiguredPath], base: &PathBase) -> Vec<PathBuf> {
    let paths = given.iter().chain(configured.iter().map(|path| &path.0));
    let mut paths: Vec<_> = paths.map(|path| base.target_of(path)).collect();
    paths.sort();
    paths.dedup();
    paths
}

/// Returns the directory that stores the copy-on-write changes of `--scratch` jobs: `option` (from
/// `--scratch-dir`), else the configured one, else the default.
pub fn store(option: Option<&Path>, settings: &Settings, base: &PathBase) -> PathBuf {
    let configured = settings.layers.scratch_dir.as_ref().map(|path| &*path.0);
    base.target_of(option.or(configured).unwrap_or(&settings.default_scratch()))
}

/// Adds the `--scratch` (copy-on-write) and `--encrypt` settings from the options and the configuration to
/// `view`. Call [`prepare`] afterwards to create the storage and obtain the keys.
pub fn describe(
    view: &mut View,
    options: &StorageOptions,
    settings: &Settings,
    facts: &Facts,
) -> Result<(), Failure> {
    let (layers, base) = (&settings.layers, &facts.base);
    let mut roots = combine(&options.scratch, &layers.scratch, base);
    // After a typing mistake, the job would change the intended files.
    if let Some(missing) = roots.iter().find(|root| !root.exists()) {
        bail!(
            "--scratch={}: no such file or directory; name an existing directory above it",
            missing.display()
        );
    }
    if roots.is_empty() && (options.scratch_dir.is_some() || !options.scratch_writable.is_empty()) {
        roots.push("/".into());
    }
    if !roots.is_empty() {
        let store = store(options.scratch_dir.as_deref(), settings, base);
        if !store.starts_with(&settings.state) {
            view.rules.push(protection(&[], std::slice::from_ref(&store)));
        }
        let default = WRITABLE_DEFAULT.map(|path| ConfiguredPath(path.into()));
        let writable = combine(
            &options.scratch_writable,
            layers.scratch_writable.as_deref().unwrap_or(&default),
            base,
        );
        view.scratch = Some(Scratch {
            roots,
            store,
            writable,
        });
    }
    for directory in combine(&options.encrypt, &layers.encrypt, base) {
        let outer = view.encrypt.last().map(|outer| &outer.directory);
        let inner = outer
            .filter(|outer| directory.starts_with(outer))
            .map(|outer| (&directory, outer));
        let mut roots = view.scratch.iter().flat_map(|scratch| &scratch.roots);
        let root = roots.find(|root| root.starts_with(&directory) && **root != directory);
        if let Some((inner, outer)) = inner.or(root.zip(Some(&directory))) {
            bail!(
                "{} is inside the encrypted directory {}, where names differ at home; name that directory instead",
                inner.display(),
                outer.display()
            );
        }
        view.encrypt.push(Encrypted {
            directory,
            key: MasterKey::default(),
        });
    }
    if view.encrypt.is_empty() && (options.password_file.is_some() || options.password_command.is_some()) {
        bail!("a password was given, but nothing is encrypted: add `--encrypt DIR`");
    }
    refuse_plain_outputs(view, &facts.outputs)
}

/// Fails if a file that is written without passing through the layers lies in an encrypted directory.
fn refuse_plain_outputs(view: &View, inherited: &[PathBuf]) -> Result<(), Failure> {
    if view.encrypt.is_empty() {
        return Ok(());
    }

    let store = view.scratch.iter().map(|scratch| scratch.store.clone());
    let is_encrypted = |path: &PathBuf| {
        view.encrypt.iter().any(|tree| path.starts_with(&tree.directory))
            || path
                .with_file_name(OsStr::from_bytes(IV_FILE.to_bytes()))
                .exists()
    };

    let mut outputs = inherited.iter().cloned().chain(store).chain(view.audit.clone());
    match outputs.find(is_encrypted) {
        Some(path) => Err(failure!(
            "{} would be plaintext in an encrypted directory; choose another place, or let the job open it, as \
             in `sh -c 'COMMAND > FILE'`",
            path.display()
        )),
        None => Ok(()),
    }
}

/// Creates the directory that stores a job's copy-on-write changes (`--scratch`), and obtains the keys of its
/// `--encrypt` directories.
pub fn prepare(
    view: &mut View,
    options: &StorageOptions,
    settings: &Settings,
    base: &PathBase,
) -> Result<(), Failure> {
    if let Some(Scratch { store, .. }) = &view.scratch {
        ScratchStore::create(store).map_err(|error| failure!("--scratch: {error}"))?;
        if io::stderr().is_terminal()
            && let Ok(Some(store)) = ScratchStore::open(store, false)
            && store.changes().is_ok_and(|changes| !changes.is_empty())
        {
            afield_proto::print_notice("continuing with the changes of earlier jobs; see `afield changes`");
        }
    }
    if view.encrypt.is_empty() {
        return Ok(());
    }
    let layers = &settings.layers;
    let (file, command) = match (&options.password_file, &options.password_command) {
        (None, None) => (
            layers.password_file.as_ref().map(|path| &path.0),
            layers.password_command.as_ref().map(OsStr::new),
        ),
        (file, command) => (file.as_ref(), command.as_deref()),
    };
    let file = file.map(|file| base.absolute(&base.expand(file)));
    let password = Password::new(file.as_deref(), command).map_err(Failure::internal)?;
    // Otherwise the node could read the password like any other file.
    if let Some(file) = file
        .and_then(|file| file.canonicalize().ok())
        .filter(|file| file.is_file())
    {
        view.rules.push(protection(&[], &[file]));
    }
    for Encrypted { directory, key } in &mut view.encrypt {
        *key = unlock(directory, &password).map_err(|error| {
            let text = error.downcast_ref().map_or_else(|| error.to_string(), error_text);
            failure!("--encrypt {}: {text}", directory.display())
        })?;
    }
    Ok(())
}

/// Returns the master key of an encrypted directory, after initializing the directory if it is empty.
fn unlock(directory: &Path, password: &Password) -> Result<MasterKey, Box<dyn Error>> {
    let (config_file, iv_file) = (
        directory.join(CONFIG_FILE),
        directory.join(OsStr::from_bytes(IV_FILE.to_bytes())),
    );
    match fs::read(&config_file) {
        Ok(json) => return Ok(Config::parse(&json)?.unlock(&password.get(directory, false)?)?),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        Err(_) if !directory.exists() => {
            return Err("no such directory; create an empty one with mkdir".into());
        }
        Err(_) => {}
    }
    if fs::read_dir(directory)?.next().is_some() {
        return Err("the directory has files but no gocryptfs.conf; start with an empty directory, and let a job copy the files into it".into());
    }
    let (config, key) = Config::generate(&password.get(directory, true)?)?;
    match write_new(&iv_file, &new_iv()?, 0o444) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            return Err("another process is initializing the directory; try again".into());
        }
        result => result?,
    }
    write_new(&config_file, config.to_json().as_bytes(), 0o400)
        .inspect_err(|_| remove_incomplete(&iv_file))?;
    File::open(directory)?.sync_all()?;
    afield_proto::print_notice(format!(
        "created {}; the files cannot be decrypted without it and the password",
        config_file.display()
    ));
    Ok(key)
}

/// Writes `bytes` to a new file and syncs it. Removes the file if the write or the sync fails.
fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .inspect_err(|_| remove_incomplete(path))
}

fn remove_incomplete(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        afield_proto::print_notice(format!("cannot remove the incomplete file {path:?}: {error}"));
    }
}
