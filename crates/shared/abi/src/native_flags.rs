//! Detects compiler options whose result depends on the CPU that runs the compiler.

/// Compiler options that generate code for the CPU on which the compiler runs, as spelled by gcc, clang,
/// rustc, LLVM's tools, Intel's compilers and others.
const FLAGS: [&str; 5] = [
    "-march=native",
    "-mtune=native",
    "-mcpu=native",
    "target-cpu=native",
    "-xHost",
];

/// Finds a CPU-dependent compiler option such as `-march=native` anywhere in `text`, which may be a shell
/// command or a response file.
pub fn find(text: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(text);
    FLAGS.into_iter().find(|flag| text.contains(flag))
}

/// The paths of the response files (`@FILE`) among NUL-separated `arguments`.
pub fn response_files(arguments: &[u8]) -> impl Iterator<Item = &[u8]> {
    arguments
        .split(|&byte| byte == 0)
        .filter_map(|word| word.strip_prefix(b"@"))
}
