//! Checks for what a test needs. Each ends the test if the machine lacks it.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::io::Errno;
use rustix::net::SendFlags;

use crate::skip;

/// The directories in which tests look for programs.
pub const PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin";

/// Finds a program in [`PATH`]. A name that contains a slash is checked as a path.
pub fn find(tool: &str) -> Option<PathBuf> {
    if tool.contains('/') {
        return Path::new(tool).exists().then(|| tool.into());
    }
    PATH.split(':')
        .map(|folder| Path::new(folder).join(tool))
        .find(|path| path.is_file())
}

/// Like [`skip`], for something that CI must have. With `AFIELD_TEST_STRICT=true`, the test fails.
pub fn missing(reason: &str) -> ! {
    let is_strict = std::env::var_os("AFIELD_TEST_STRICT").is_some_and(|value| value == "true");
    assert!(!is_strict, "the test cannot run: {reason}");
    skip(reason)
}

/// Requires programs or paths, as [`find`] takes them.
pub fn require(tools: &[&str]) {
    if let Some(tool) = tools.iter().find(|tool| find(tool).is_none()) {
        missing(&format!("needs {tool}, which is not installed"));
    }
}

/// Skips the test on other architectures, which lack `feature`.
pub fn require_x86_64(feature: &str) {
    if std::env::consts::ARCH != "x86_64" {
        skip(&format!("needs x86-64 for {feature}"));
    }
}

/// Skips the test if the kernel is built without `MSG_OOB` for UNIX sockets.
pub fn require_urgent_pairs() {
    let (one, _other) = UnixStream::pair().expect("a socket pair");
    if rustix::net::send(one, b"!", SendFlags::OOB) == Err(Errno::OPNOTSUPP) {
        skip("needs a kernel with CONFIG_AF_UNIX_OOB");
    }
}

/// Requires access to `/dev/fuse`.
pub fn require_fuse() {
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        missing(&format!("needs /dev/fuse (see `afield doctor`): {error}"));
    }
}

/// Requires user namespaces in which `/proc` can be mounted.
pub fn require_namespaces() {
    require(&["unshare"]);

    let output = Command::new("unshare")
        .args(["--map-root-user", "--pid", "--fork", "--mount-proc", "true"])
        .env("PATH", PATH)
        .output()
        .expect("unshare runs");
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        missing(&format!("needs user namespaces (see `afield doctor`): {error}"));
    }
}
