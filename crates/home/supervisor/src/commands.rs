//! Interprets command lines: recognizes compilers, and finds the files that a program will read and write.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_programs::Role;
use afield_sched::FileUse;

fn path_of(word: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(word))
}

fn has_compiler_name(path: &Path) -> bool {
    path.file_name()
        .and_then(OsStr::to_str)
        .is_some_and(|name| Role::CompilerDriver.includes(name))
}

/// Returns whether the program at `path` is a compiler that is about to translate source files.
pub fn is_compilation(path: &Path, arguments: &[Vec<u8>]) -> bool {
    // Go's compiler has a name that other programs have too.
    if path.ends_with("compile") {
        return arguments.iter().any(|word| word.ends_with(b".go"));
    }

    has_compiler_name(path)
        && arguments.iter().any(|word| matches!(&word[..], b"-c" | b"-S") || word.ends_with(b".rs"))
        // ccache and distcc are installed as links with a compiler's name.
        && path.canonicalize().is_ok_and(|real| has_compiler_name(&real))
}

/// Returns the input and output files named in a program's `arguments`. Relative paths are resolved against
/// `directory`.
pub fn named_files(directory: &Path, arguments: &[Vec<u8>]) -> FileUse {
    let absolute = |word: &[u8]| -> PathBuf { directory.join(path_of(word)).components().collect() };
    let mut files = FileUse::default();
    let (mut crate_name, mut out_dir, mut suffix) = (None, None, &b""[..]);
    for (option, word) in arguments.iter().zip(arguments.iter().skip(1)) {
        match &option[..] {
            b"-o" => files.add_output(absolute(word).as_os_str().as_bytes()),
            b"-MF" | b"-MT" | b"-MQ" => {}
            b"--crate-name" => crate_name = Some(&word[..]),
            b"--out-dir" => out_dir = Some(&word[..]),
            b"-C" => suffix = word.strip_prefix(b"extra-filename=").unwrap_or(suffix),
            _ if word.starts_with(b"-") && !word.starts_with(b"--") => {}
            _ => {
                let path = absolute(word.rsplit(|&byte| byte == b'=').next().unwrap_or_default());
                if let Some(file) = path.metadata().ok().filter(|file| file.is_file()) {
                    files.add_input(path.as_os_str().as_bytes(), file.len());
                }
            }
        }
    }
    if let (Some(name), Some(out_dir)) = (crate_name, out_dir) {
        for extension in [".rmeta", ".rlib", ".so"] {
            let path = absolute(&[out_dir, b"/lib", name, suffix, extension.as_bytes()].concat());
            files.add_output(path.as_os_str().as_bytes());
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compile_is_a_compiler_only_with_go_files() {
        let compiles = |line: &str| {
            let words: Vec<Vec<u8>> = line.split(' ').map(Vec::from).collect();
            is_compilation(Path::new("/usr/lib/go/pkg/tool/linux_amd64/compile"), &words)
        };
        assert!(compiles("compile -o b1/_pkg_.a -p fmt print.go"));
        assert!(!compiles("compile -V=full"));
        assert!(!compiles("compile gcc -c a.c"));
    }

    #[test]
    fn inputs_and_outputs_are_found() {
        let line =
            "rustc --crate-name x missing.rs --extern y=./passwd -C extra-filename=-1 --out-dir /d -o group";
        let words: Vec<Vec<u8>> = line.split(' ').map(Vec::from).collect();
        let mut expected = FileUse::default();
        expected.add_input(b"/etc/passwd", std::fs::metadata("/etc/passwd").unwrap().len());
        for output in ["/etc/group", "/d/libx-1.rmeta", "/d/libx-1.rlib", "/d/libx-1.so"] {
            expected.add_output(output.as_bytes());
        }
        assert_eq!(named_files(Path::new("/etc"), &words), expected);
    }
}
