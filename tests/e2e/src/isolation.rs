//! Keeps tests that run as root from disturbing each other. afield examines all processes of a machine, and keeps state
//! for each user in `/tmp`.
//!
//! Each test has its own pids, `/proc`, `/tmp`, `/dev/shm` and IPC objects. It also has a *slot*, a number that no
//! concurrent test on this machine has, from which its accounts and its first pid follow. The runner calls [`spawn`].
//! The new process is pid 1 and calls [`init`], which starts the test. When it exits, the kernel kills all that is left.

use std::any::Any;
use std::fs::{self, File, TryLockError};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::{env, io};

use afield_runner::Suite;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive, mount_change,
    unmount,
};
use rustix::process::{Pid, WaitOptions, wait};

use crate::{Backoff, accounts, product, sys};

/// Holds a lock file for each slot. In a test's own mount namespace, the accounts' tmpfs covers it.
pub(crate) const RUNTIME_DIRECTORY: &str = "/run/afield-e2e";

const SLOTS: u32 = 200;

/// The distance between the first pids of two slots. Cgroups, abstract sockets and loopback addresses are still shared,
/// and tests name them after pids.
const PIDS_PER_SLOT: u32 = 10_000;

const SLOT_VARIABLE: &str = "AFIELD_E2E_SLOT";
/// Names the directory that the test sees as `/tmp`.
const DIRECTORY_VARIABLE: &str = "AFIELD_E2E_DIRECTORY";
/// Set only for the process that has to call [`init`].
const INIT_VARIABLE: &str = "AFIELD_E2E_INIT";

/// A hard link to afield in the test's `/tmp`. The test cannot make one, because its `/tmp` is another mount.
const PRODUCT_LINK: &str = ".afield-e2e-product";

/// The file that tells the runner to keep a test's `/tmp`.
const KEEP_MARK: &str = ".afield-e2e-keep";

/// The resources that the runner holds while a test runs.
struct Lease {
    directory: PathBuf,
    slot: File,
}

impl Drop for Lease {
    fn drop(&mut self) {
        // This is the machine's mount namespace, so nothing that `init` has mounted in the directory is reached.
        if !self.directory.join(KEEP_MARK).exists()
            && let Err(error) = fs::remove_dir_all(&self.directory)
        {
            eprintln!("cannot remove {}: {error}", self.directory.display());
        }
        // Another thread's child may briefly hold the descriptor, so closing it is not enough.
        self.slot.unlock().expect("it is locked");
    }
}

/// Starts the process of the test `name`. Plain `cargo test` creates no namespace, even as root.
pub(crate) fn spawn(name: &str, command: &mut Command) -> io::Result<(Child, Box<dyn Any>)> {
    let is_plain = Suite::current() == Suite::Basic && crate::is_basic(name);
    if is_plain || !rustix::process::geteuid().is_root() {
        return Ok((command.spawn()?, Box::new(())));
    }

    // A directory, because afield treats files on a tmpfs differently.
    let (number, slot) = lock_slot()?;
    let directory = env::temp_dir().join(format!("afield-e2e-{:08x}", fastrand::u32(..)));
    fs::create_dir(&directory)?;
    let lease = Lease { directory, slot };
    fs::set_permissions(&lease.directory, fs::Permissions::from_mode(0o1777))?;
    match fs::hard_link(product::binary(), lease.directory.join(PRODUCT_LINK)) {
        Err(error) if error.kind() != io::ErrorKind::CrossesDevices => return Err(error),
        _ => {}
    }

    command
        .env(SLOT_VARIABLE, number.to_string())
        .env(DIRECTORY_VARIABLE, &lease.directory)
        .env(INIT_VARIABLE, "1")
        .env_remove("TMPDIR");
    // A thread can create only one pid namespace.
    let start = || sys::unshare_in_thread(libc::CLONE_NEWPID).and_then(|()| command.spawn());
    let child = std::thread::scope(|scope| scope.spawn(start).join().expect("it does not panic"))?;
    Ok((child, Box::new(lease)))
}

/// Takes the first free slot. Locks also keep several runners apart, such as those that cargo-nextest starts.
fn lock_slot() -> io::Result<(u32, File)> {
    fs::create_dir_all(RUNTIME_DIRECTORY)?;

    // Each holder's test has a timeout.
    let mut pace = Backoff::new();
    loop {
        for number in 0..SLOTS {
            let file = File::create(format!("{RUNTIME_DIRECTORY}/{number}.lock"))?;
            match file.try_lock() {
                Ok(()) => return Ok((number, file)),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        pace.pause();
    }
}

/// In the first process of a test's pid namespace, runs the test and exits with its status. Elsewhere, does nothing.
pub(crate) fn init() {
    if env::var_os(INIT_VARIABLE).is_none() {
        return;
    }

    // Afterwards, this program's path may lead through another mount.
    let program = env::current_exe().expect("a test knows its own path");
    mount_own_directories(&program).expect("root may mount");
    choose_pids().expect("the next pid can be chosen");

    let test = Command::new(program).env_remove(INIT_VARIABLE).spawn();
    let test = test
        .map(|child| Pid::from_child(&child))
        .expect("the test starts");
    // Orphans become this process's children.
    loop {
        let ended = rustix::io::retry_on_intr(|| wait(WaitOptions::empty())).expect("the test is a child");
        if let Some((_, status)) = ended.filter(|(pid, _)| *pid == test) {
            let signal = status.terminating_signal().map(|number| 128 + number);
            std::process::exit(status.exit_status().or(signal).expect("it has ended"));
        }
    }
}

fn mount_own_directories(program: &Path) -> io::Result<()> {
    sys::unshare_in_thread(libc::CLONE_NEWNS | libc::CLONE_NEWIPC)?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;

    let mut covered = Vec::new();
    for path in covered_inputs(program) {
        covered.push((File::open(&path)?, path));
    }

    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    // In a user namespace, the old one is locked and can only be covered.
    match unmount("/proc", UnmountFlags::DETACH) {
        Ok(()) | Err(rustix::io::Errno::INVAL) => mount("proc", "/proc", "proc", flags, None)?,
        Err(error) => return Err(error.into()),
    }
    mount_bind(directory().expect("the runner has set it"), "/tmp")?;
    mount("shm", "/dev/shm", "tmpfs", flags, c"mode=1777")?;
    if Path::new("/dev/mqueue").is_dir() {
        mount("mqueue", "/dev/mqueue", "mqueue", flags, None)?;
    }

    for (file, path) in covered {
        if file.metadata()?.is_dir() {
            fs::create_dir(&path)?;
        } else {
            File::create(&path)?;
        }
        mount_bind_recursive(format!("/proc/self/fd/{}", file.as_raw_fd()), path)?;
    }
    Ok(())
}

/// Lists the entries of the machine's `/tmp` and `/dev/shm` that hold something that tests need, such as the checkout.
fn covered_inputs(program: &Path) -> Vec<PathBuf> {
    let mut inputs = vec![
        program.to_owned(),
        product::binary().to_owned(),
        accounts::toolchain(),
        env!("CARGO_MANIFEST_DIR").into(),
    ];
    inputs.extend(env::current_dir());
    for name in ["AFIELD_BIN", "AFIELD_E2E_SOURCE", "AFIELD_E2E_CONFORMANCE"] {
        inputs.extend(env::var_os(name).map(PathBuf::from));
    }
    inputs.extend(Vec::from_iter(inputs.iter().flat_map(fs::canonicalize)));

    let is_covered = |parent: &Path| parent == Path::new("/tmp") || parent == Path::new("/dev/shm");
    let ancestors = inputs.iter().flat_map(|input| input.ancestors());
    let entries = ancestors.filter(|path| path.parent().is_some_and(is_covered) && path.exists());
    let mut entries = Vec::from_iter(entries.map(Path::to_owned));
    entries.sort();
    entries.dedup();
    entries
}

fn choose_pids() -> io::Result<()> {
    let limit = fs::read_to_string("/proc/sys/kernel/pid_max")?;
    let limit: u32 = limit.trim().parse().map_err(io::Error::other)?;

    // The random part avoids the names that a killed test has left. Nodes use the upper half of the range.
    let offset = slot().expect("the runner has set it") * PIDS_PER_SLOT + fastrand::u32(..1000);
    fs::write(
        "/proc/sys/kernel/ns_last_pid",
        (1000 + offset % (limit / 2)).to_string(),
    )
}

/// Returns the slot of this test, if it is isolated.
pub(crate) fn slot() -> Option<u32> {
    Some(env::var(SLOT_VARIABLE).ok()?.parse().expect("a number"))
}

fn directory() -> Option<PathBuf> {
    env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from)
}

/// Returns a path of afield that can be linked into `/tmp`, if there is one. A copy would take much longer.
pub(crate) fn product_link() -> Option<PathBuf> {
    Some(Path::new("/tmp").join(PRODUCT_LINK)).filter(|link| slot().is_some() && link.exists())
}

/// Makes `path` outlast the test. Returns the path by which the rest of the machine knows it.
pub(crate) fn keep(path: &Path) -> PathBuf {
    match (directory(), path.strip_prefix("/tmp")) {
        (Some(directory), Ok(rest)) => {
            File::create(Path::new("/tmp").join(KEEP_MARK)).expect("/tmp is writable");
            directory.join(rest)
        }
        _ => path.to_owned(),
    }
}
