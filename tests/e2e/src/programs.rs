//! Compiles the helper programs in `programs/` on first use.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use crate::product;

pub(crate) const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs");

/// Installs `programs/NAME.c` in `folder`, compiling it unless the cached binary is current.
pub(crate) fn install(name: &str, is_static: bool, folder: &Path) {
    let file = cache().join(if is_static {
        format!("{name}.static")
    } else {
        name.to_owned()
    });
    let source = Path::new(SOURCES).join(format!("{name}.c"));
    let lock = fs::File::open(&source).expect("the program has a source");
    lock.lock().expect("sources can be locked");
    if modified(&file) <= last_change(&source) {
        compile(&source, is_static, &file);
    }
    // Unlock explicitly: another thread's child may briefly hold the descriptor.
    lock.unlock().expect("it is locked");
    product::install(&file, folder, name);
}

fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|metadata| metadata.modified()).ok()
}

/// Returns the latest modification time of `source` and all headers.
fn last_change(source: &Path) -> Option<SystemTime> {
    let files = fs::read_dir(SOURCES).expect("they are in the checkout").flatten();
    files
        .map(|entry| entry.path())
        .filter(|file| file == source || file.extension().is_some_and(|kind| kind == "h"))
        .filter_map(|file| modified(&file))
        .max()
}

/// Returns the cache directory for compiled programs, next to the test binary.
pub(crate) fn cache() -> PathBuf {
    let test = std::env::current_exe().expect("a test knows its own path");
    let family = test.file_name().expect("a name").to_owned();
    let cache = test.with_file_name("afield-e2e-programs").join(family);
    fs::create_dir_all(&cache).expect("the target directory is writable");
    cache
}

/// Compiles `source` and atomically replaces `file`, which concurrent tests may be executing.
fn compile(source: &Path, is_static: bool, file: &Path) {
    let fresh = file.with_extension(format!("{}.new", std::process::id()));
    let mut command = Command::new("cc");
    // With `-fexceptions`, cancelled threads unwind their stacks as in C++ and Rust.
    command.args(["-std=gnu17", "-O1", "-fexceptions", "-pthread", "-o"]);
    command.arg(&fresh).arg(source).arg("-lm");
    if is_static {
        command.arg("-static");
    }
    let output = command.output().expect("cc runs");
    let messages = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{} does not compile:\n{messages}",
        source.display()
    );
    fs::rename(&fresh, file).expect("the cache is writable");
}
