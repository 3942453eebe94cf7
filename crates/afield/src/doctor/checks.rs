//! The system checks of `afield doctor`. Each check runs in its own child process, so it may change process
//! state freely.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, IntoRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use afield_abi::filter::{FilterOptions, build};
use afield_abi::syscalls::nr;
use afield_daemon::admission::AuthorizedHomes;
use afield_daemon::obstacles::Prevents;
use afield_dial::trust::TrustedNodes;
use afield_file_service::coherence::mounts;
use afield_home_sys::ptrace_scope::Scope;
use afield_link::secure::Identity;
use afield_linux::seccomp::{self, Action, Answer, Filter, Listener};
use afield_linux::{Errno, Pid, features, memory, pidfd, ptrace};
use afield_proto::runtime::RuntimeDir;
use rustix::process::{PidfdGetfdFlags, Resource, getrlimit, pidfd_getfd};

use super::{Check, Need, Role};
use crate::config::Settings;
use crate::failure::error_text;
use crate::sys::{fuse, namespaces, process};

/// The name of the `afield doctor` check for user namespaces. When another check cannot create a user
/// namespace, its error message starts with this name and a colon.
pub const USER_NAMESPACE: &str = "user namespace";
pub const ADMITTED_HOMES: &str = "admitted homes";
const FUSE_DEVICE: &str = "/dev/fuse";

/// Minimum hard `RLIMIT_NOFILE` for a busy afield daemon, at home or on a node.
const OPEN_FILES_MIN: u64 = 4096;

/// Mount point for the test mounts of `afield doctor`. The directory exists on every system, and the mounts
/// are made in a private mount namespace.
const MOUNT_POINT: &std::ffi::CStr = c"/tmp";

type Verdict = Result<String, String>;

pub fn all(settings: &Settings) -> Vec<Check> {
    let runtime = settings.runtime();
    let (key, trusted, authorized) = (
        settings.key(),
        settings.trusted_nodes(),
        settings.authorized_homes(),
    );
    // A login needs no entry in `trusted_nodes`.
    let by_login = (settings.nodes.iter()).filter(|(_, node)| node.value.place(1, String::new()).is_some());
    let by_login = by_login.map(|(name, _)| name.clone()).collect();
    let directory = format!(
        "set XDG_RUNTIME_DIR or AFIELD_RUNTIME_DIR to a directory that only you can use ({})",
        runtime.path().display()
    );
    let mut checks = vec![
        check(
            Role::Home,
            "kernel features",
            || kernel(features::check_home()),
            "upgrade the kernel, or allow these calls",
        ),
        check(
            Role::Home,
            "runtime directory",
            move || runtime_directory(&runtime),
            &directory,
        ),
        check(
            Role::Home,
            "key",
            move || own_key(&key),
            "see above; until then, nodes on other machines are unreachable",
        ),
        check(
            Role::Home,
            "trusted nodes",
            move || trusted_nodes(&trusted, by_login),
            "see above; until then, nodes on other machines are unreachable",
        ),
        check(
            Role::Node,
            ADMITTED_HOMES,
            move || admitted_homes(&authorized),
            "see above; `afield node` serves only admitted homes",
        ),
        check(
            Role::Home,
            "process descriptors (pidfd)",
            pidfd,
            "use Linux 5.4 or later",
        ),
        check(
            Role::Home,
            "process titles (PR_SET_MM_MAP)",
            title,
            "use a kernel with CONFIG_CHECKPOINT_RESTORE",
        ),
        check(
            Role::Home,
            "open files (RLIMIT_NOFILE)",
            open_files,
            "raise the hard limit: `ulimit -Hn 65536`, limits.conf(5)",
        ),
        Check {
            need: Need::Optional,
            ..check(
                Role::Home,
                "file change events (fanotify)",
                changes,
                "nodes cannot cache these files; keep them on a local file system, or a shared one that is mounted with caching",
            )
        },
        Check {
            need: Need::Optional,
            ..check(
                Role::Home,
                "moving and freezing any process (Yama)",
                ptrace_scope,
                "run `sudo sysctl kernel.yama.ptrace_scope=0`; if that setting is 1, you can instead start \
                 the programs that you want to move with `afield run --on home`",
            )
        },
        Check {
            need: Need::Optional,
            ..check(
                Role::Home,
                "inspecting processes",
                || kernel(features::check_capture().and(features::check_loader())),
                "see above; until then, processes and workers at home cannot be moved or checkpointed",
            )
        },
        Check {
            need: Need::Optional,
            ..check(
                Role::Home,
                "spreading (seccomp listener)",
                listener,
                "`--spread` needs a seccomp filter of its own: allow that call",
            )
        },
        calls(
            USER_NAMESPACE,
            || namespaces::enter(0).map(|()| String::new()),
            "use a kernel with CONFIG_USER_NS",
        ),
    ];
    for (name, flag) in [
        ("mount namespace", libc::CLONE_NEWNS),
        ("pid namespace", libc::CLONE_NEWPID),
        ("ipc namespace", libc::CLONE_NEWIPC),
    ] {
        checks.push(calls(
            name,
            move || namespaces::enter(flag).map(|()| String::new()),
            "use a kernel with all namespaces, and raise the limits in /proc/sys/user/",
        ));
    }
    checks.extend([
        Check {
            need: Need::Optional,
            ..check(
                Role::Node,
                "network namespace",
                || namespaces::enter(libc::CLONE_NEWNET).map(|()| String::new()),
                "raise user.max_net_namespaces; otherwise `afield node --listen` refuses jobs, but ssh works",
            )
        },
        check(
            Role::Node,
            "kernel features",
            || kernel(features::check_node().and(features::check_listener())),
            "upgrade the kernel, or allow these calls",
        ),
        calls("uts namespace", host_name, "use a kernel with CONFIG_UTS_NS"),
        calls(
            "time namespace",
            time_namespace,
            "use a kernel with CONFIG_TIME_NS (5.6 or later; 5.9 on Arm)",
        ),
        calls(
            "chosen pids (clone3 with set_tid)",
            chosen_pid,
            "use Linux 5.9 or later with CONFIG_CHECKPOINT_RESTORE",
        ),
        calls(
            "system call notification (WAIT_KILLABLE_RECV)",
            || notification(false),
            "use Linux 5.14 or later with CONFIG_SECCOMP_FILTER",
        ),
        calls(
            "descriptors by notification (ADDFD)",
            || notification(true),
            "use Linux 5.14 or later",
        ),
        calls(
            "the sandbox's filter",
            filter,
            "use Linux 5.14 or later with CONFIG_SECCOMP_FILTER",
        ),
        calls(
            "tracing (PTRACE_SEIZE)",
            || traced(true),
            "set kernel.yama.ptrace_scope to 0 or 1",
        ),
        calls(
            "memory of other processes (process_vm_readv)",
            || traced(false),
            "set kernel.yama.ptrace_scope to 0 or 1, and use a kernel with CONFIG_CROSS_MEMORY_ATTACH",
        ),
        Check {
            causes: &[Prevents::Fuse],
            ..check(
                Role::Node,
                FUSE_DEVICE,
                fuse_device,
                "load the module (`modprobe fuse`) and make the device writable (`chmod 666 /dev/fuse`)",
            )
        },
        Check {
            causes: &[Prevents::Fuse, Prevents::Calls],
            ..check(
                Role::Node,
                "FUSE mount in a user namespace",
                fuse_mount,
                "use Linux 4.18 or later with CONFIG_FUSE_FS",
            )
        },
        Check {
            causes: &[Prevents::Proc, Prevents::Calls],
            ..check(
                Role::Node,
                "/proc in a user namespace",
                proc_mount,
                "mount /proc without restrictions",
            )
        },
        check(
            Role::Node,
            "open files (RLIMIT_NOFILE)",
            open_files,
            "raise the hard limit: `ulimit -Hn 65536`, limits.conf(5)",
        ),
        Check {
            need: Need::Optional,
            ..check(
                Role::Node,
                "ranges of user ids",
                id_ranges,
                "install uidmap (newuidmap, newgidmap) and add your user to /etc/subuid and /etc/subgid; \
                 otherwise calls that report file owners are slower",
            )
        },
    ]);
    checks
}

fn kernel(found: Result<(), features::Missing>) -> Verdict {
    found
        .map(|()| String::new())
        .map_err(|missing| missing.to_string())
}

fn ptrace_scope() -> Verdict {
    match Scope::current() {
        Scope::All => Ok(String::new()),
        Scope::Descendants => {
            Err("this works only for processes that afield started, and their descendants".to_owned())
        }
        Scope::Nobody => Err("no process can be traced".to_owned()),
    }
}

fn check(role: Role, name: &'static str, probe: impl FnOnce() -> Verdict + 'static, remedy: &str) -> Check {
    Check {
        role,
        need: Need::Required,
        name,
        probe: Box::new(probe),
        causes: &[],
        remedy: remedy.to_owned(),
    }
}

/// Tries to watch the working directory, without which nodes cannot cache it.
fn changes() -> Verdict {
    match mounts::try_watching(Path::new(".")) {
        Ok(mechanism) => Ok(format!("the working directory is watched with {mechanism}")),
        Err(error) => Err(format!("the working directory: {error}")),
    }
}

/// Creates a mandatory `afield doctor` check that probes whether system calls that a node needs are
/// available.
fn calls(name: &'static str, probe: impl FnOnce() -> Verdict + 'static, remedy: &str) -> Check {
    Check {
        causes: &[Prevents::Calls],
        ..check(Role::Node, name, probe, remedy)
    }
}

/// Returns a closure that formats an I/O error with `what` as its prefix.
fn failed(what: &str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {}", error_text(&error))
}

fn own_key(path: &Path) -> Verdict {
    match Identity::load(path) {
        Ok(identity) => Ok(identity.fingerprint().to_string()),
        Err(error) if error.is_missing() => Ok("none yet: created on first use".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn trusted_nodes(path: &Path, mut names: BTreeSet<String>) -> Verdict {
    let nodes = TrustedNodes::load(path).map_err(|error| error.to_string())?;
    names.extend(nodes.all().iter().map(|node| node.name.clone()));
    Ok(match names.is_empty() {
        true => "none yet; `afield node add USER@HOST` adds one".to_owned(),
        false => Vec::from_iter(names).join(", "),
    })
}

fn admitted_homes(path: &Path) -> Verdict {
    let homes = AuthorizedHomes::load(path).map_err(|error| error.to_string())?;
    if let Some(mistake) = homes.parse_errors().next() {
        return Err(mistake);
    }
    Ok(match homes.homes().count() {
        0 => "none, and none are needed unless you lend this machine without ssh".to_owned(),
        count => count.to_string(),
    })
}

fn runtime_directory(runtime: &RuntimeDir) -> Verdict {
    // Create the directory as the agent would, and remove it again if it did not exist before.
    let existed = runtime.path().exists();
    runtime.prepare().map_err(|error| error.to_string())?;
    if !existed {
        let _ = fs::remove_dir(runtime.path());
    }
    Ok(runtime.path().display().to_string())
}

fn pidfd() -> Verdict {
    let mut child = std::process::Command::new("/proc/self/exe")
        .arg("version")
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()
        .map_err(failed("starting a child"))?;
    let descriptor = pidfd::open(Pid::of(&child)).map_err(failed("pidfd_open"))?;
    rustix::process::pidfd_send_signal(&descriptor, rustix::process::Signal::KILL)
        .map_err(|error| failed("pidfd_send_signal")(error.into()))?;
    let status = child.wait().map_err(failed("wait"))?;
    match status.signal() {
        Some(libc::SIGKILL) | None => Ok(String::new()),
        Some(other) => Err(format!("the child died of signal {other}")),
    }
}

fn title() -> Verdict {
    const TITLE: &[u8] = b"a-title-of-afield-doctor\0";
    process::set_title(TITLE).map_err(failed("prctl"))?;
    let shown = fs::read("/proc/self/cmdline").map_err(failed("/proc/self/cmdline"))?;
    if shown == TITLE {
        Ok(String::new())
    } else {
        Err("the new title is not shown".to_owned())
    }
}

fn open_files() -> Verdict {
    match getrlimit(Resource::Nofile).maximum {
        Some(limit) if limit < OPEN_FILES_MIN => {
            Err(format!("limit is {limit}, should be at least {OPEN_FILES_MIN}"))
        }
        Some(limit) => Ok(limit.to_string()),
        None => Ok("unlimited".to_owned()),
    }
}

/// Runs `probe` in a child and returns its result. The child is the first process in any pid or time
/// namespace that the caller has unshared.
fn in_first_process(probe: impl FnOnce() -> Verdict) -> Verdict {
    let (mut reader, mut writer) = io::pipe().map_err(failed("pipe"))?;
    let child = process::fork().map_err(failed("fork"))?;
    let Some(pid) = child else {
        let verdict = probe();
        let text = match &verdict {
            Ok(text) | Err(text) => text,
        };
        let _ = writer.write_all(text.as_bytes());
        process::exit(i32::from(verdict.is_err()))
    };
    drop(writer);
    let mut text = String::new();
    reader.read_to_string(&mut text).map_err(failed("pipe"))?;
    match process::wait(pid).map_err(failed("wait"))? {
        0 => Ok(text),
        1 => Err(text),
        other => Err(format!("the child ended with {other}")),
    }
}

fn time_namespace() -> Verdict {
    const OFFSET_SECONDS: i64 = 1_000_000;
    namespaces::enter(libc::CLONE_NEWTIME)?;
    let before = namespaces::monotonic_seconds();
    fs::write(
        "/proc/self/timens_offsets",
        format!("monotonic {OFFSET_SECONDS} 0\n"),
    )
    .map_err(failed("/proc/self/timens_offsets"))?;
    in_first_process(|| {
        if namespaces::monotonic_seconds() >= before + OFFSET_SECONDS {
            Ok(String::new())
        } else {
            Err("the clock did not move".to_owned())
        }
    })
}

fn chosen_pid() -> Verdict {
    const PID: Pid = Pid::new(31_337);
    namespaces::enter(libc::CLONE_NEWPID)?;
    let fork = || afield_linux::clone::fork_with(0, libc::SIGCHLD, Some(PID));
    in_first_process(|| match fork().map_err(failed("clone3"))? {
        Pid::NONE => process::exit(i32::from(Pid::current() != PID)),
        pid => match process::wait(pid).map_err(failed("wait"))? {
            0 if pid == PID => Ok(String::new()),
            _ => Err(format!("the child was {pid}, not {PID}")),
        },
    })
}

/// Installs a seccomp filter on this process. Its listener stays open until the process exits.
fn install_filter(filter: &Filter) -> io::Result<RawFd> {
    rustix::thread::set_no_new_privs(true)?;
    Ok(seccomp::listen(filter)?.into_raw_fd())
}

fn no_listener(error: io::Error) -> String {
    match Errno::from(&error) {
        Errno::EBUSY => seccomp::LISTENER_TAKEN.to_owned(),
        _ => failed("seccomp")(error),
    }
}

fn listener() -> Verdict {
    install_filter(&Filter::for_calls(&[], Action::Notify))
        .map(|_| String::new())
        .map_err(no_listener)
}

fn notification(with_descriptor: bool) -> Verdict {
    const ANSWER: i64 = 4242;
    namespaces::enter(0)?;
    let (mut reader, mut writer) = io::pipe().map_err(failed("pipe"))?;
    let child = process::fork().map_err(failed("fork"))?;
    let Some(pid) = child else {
        let listener = install_filter(&Filter::for_calls(&[nr::GETPPID], Action::Notify));
        let number = match &listener {
            Ok(number) => *number,
            Err(error) => -Errno::from(error).as_raw(),
        };
        let written = writer.write_all(&number.to_ne_bytes());
        if listener.is_err() || written.is_err() {
            process::exit(1);
        }
        let answer = process::parent();
        let is_right = if with_descriptor {
            // Check that the injected descriptor refers to /dev/null.
            let links = |path: &str| fs::metadata(path).ok().map(|metadata| metadata.rdev());
            answer > i64::from(number) && links(&format!("/proc/self/fd/{answer}")) == links("/dev/null")
        } else {
            answer == ANSWER
        };
        process::exit(if is_right { 0 } else { 2 })
    };
    let mut number = [0; 4];
    reader.read_exact(&mut number).map_err(failed("pipe"))?;
    let number = i32::from_ne_bytes(number);
    if number < 0 {
        return Err(no_listener(io::Error::from_raw_os_error(-number)));
    }
    let descriptor = pidfd::open(pid).map_err(failed("pidfd_open"))?;
    let listener = pidfd_getfd(&descriptor, number, PidfdGetfdFlags::empty())
        .map(Listener)
        .map_err(io::Error::from)
        .map_err(failed("pidfd_getfd"))?;
    let id = listener.read().map_err(failed("SECCOMP_IOCTL_NOTIF_RECV"))?.id;
    if with_descriptor {
        let null = File::open("/dev/null").map_err(failed("/dev/null"))?;
        listener
            .add_descriptor(id, null.as_fd(), false, false)
            .and_then(|number| listener.answer(id, Answer::Result(number.into())))
            .map_err(failed("SECCOMP_IOCTL_NOTIF_ADDFD"))?;
    } else {
        listener
            .answer(id, Answer::Result(ANSWER))
            .map_err(failed("SECCOMP_IOCTL_NOTIF_SEND"))?;
    }
    match process::wait(pid).map_err(failed("wait"))? {
        0 if !with_descriptor && !seccomp::has_killable_wait() => {
            Ok("emulated with ptrace, which is slower".to_owned())
        }
        0 => Ok(String::new()),
        _ => Err("the caller did not get the answer".to_owned()),
    }
}

fn filter() -> Verdict {
    let program = build(&FilterOptions {
        seekable: vec![0, 1, 2],
        correct_owners: true,
        limit_files: false,
        notify_ipc: false,
        trace_shared: false,
    });
    // Install the filter in a child. No supervisor answers its notifications, so it must make only allowed
    // calls.
    in_first_process(|| {
        install_filter(&program).map_err(no_listener)?;
        Ok(format!("{} instructions", program.instructions().len()))
    })
}

fn traced(seize: bool) -> Verdict {
    const WORD: u64 = 0x6166_6965_6c64;
    let word = Box::new(std::hint::black_box(WORD));
    let address: *const u64 = &raw const *word;
    let child = process::fork().map_err(failed("fork"))?;
    let Some(pid) = child else {
        loop {
            std::thread::sleep(super::CHECK_TIME_MAX);
        }
    };
    let result = if seize {
        ptrace::seize(pid, libc::PTRACE_O_EXITKILL)
            .map_err(failed("ptrace"))
            .and_then(|()| ptrace::interrupt(pid).map_err(failed("ptrace")))
            .and_then(|()| process::wait(pid).map_err(failed("wait")))
            .and_then(|status| match status {
                status if status == 128 + libc::SIGTRAP => Ok(String::new()),
                other => Err(format!("the child did not stop ({other})")),
            })
    } else {
        match memory::read_word(pid, address as u64) {
            Ok(WORD) => Ok(String::new()),
            Ok(other) => Err(format!("read {other:#x}")),
            Err(error) => Err(failed("process_vm_readv")(error)),
        }
    };
    process::kill(pid);
    result
}

fn open_fuse() -> Result<File, String> {
    File::options()
        .read(true)
        .write(true)
        .open(FUSE_DEVICE)
        .map_err(failed("open"))
}

fn fuse_device() -> Verdict {
    open_fuse().map(|_| String::new())
}

fn fuse_mount() -> Verdict {
    const SIZE: u64 = 424_242;
    namespaces::enter(libc::CLONE_NEWNS)?;
    namespaces::make_mounts_private().map_err(failed("making mounts private"))?;
    let mut device = open_fuse().map_err(|why| format!("{FUSE_DEVICE}: {why}"))?;
    fuse::mount(&device, MOUNT_POINT).map_err(failed("mount"))?;
    let child = process::fork().map_err(failed("fork"))?;
    let Some(pid) = child else {
        let size = fs::metadata("/tmp").map_or(0, |metadata| metadata.size());
        process::exit(i32::from(size != SIZE))
    };
    while !process::has_ended(pid) {
        fuse::serve_once(&mut device, SIZE).map_err(failed("/dev/fuse"))?;
    }
    match process::wait(pid).map_err(failed("wait"))? {
        0 => Ok(String::new()),
        _ => Err("the mounted directory is not visible".to_owned()),
    }
}

fn proc_mount() -> Verdict {
    namespaces::enter(libc::CLONE_NEWNS | libc::CLONE_NEWPID)?;
    namespaces::make_mounts_private().map_err(failed("making mounts private"))?;
    in_first_process(|| {
        let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
        namespaces::mount(c"proc", MOUNT_POINT, c"proc", flags, c"").map_err(failed("mount"))?;
        let link = fs::read_link("/tmp/self").map_err(failed("reading the mount"))?;
        if link == Path::new("1") {
            Ok(String::new())
        } else {
            Err(format!("shows this process as {}", link.display()))
        }
    })
}

/// Checks `sethostname` in a new UTS namespace. Default container seccomp profiles allow the namespace but
/// deny this call.
fn host_name() -> Verdict {
    namespaces::enter(libc::CLONE_NEWUTS | libc::CLONE_NEWNS)?;
    rustix::system::sethostname(b"afield").map_err(|errno| failed("sethostname")(errno.into()))?;
    kernel(features::check_sandbox())
}

fn id_ranges() -> Verdict {
    if rustix::process::geteuid().is_root() {
        return Ok("as root".to_owned());
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    for program in ["newuidmap", "newgidmap"] {
        if !std::env::split_paths(&path).any(|folder| folder.join(program).is_file()) {
            return Err(format!("no {program}"));
        }
    }
    let uid = rustix::process::getuid().as_raw().to_string();
    let read = |path: &str| fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let passwd = read("/etc/passwd").unwrap_or_default();
    let user = passwd
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|fields| fields.get(2) == Some(&uid.as_str()))
        .map(|fields| fields[0].to_owned());
    for file in ["/etc/subuid", "/etc/subgid"] {
        let lines = read(file).map_err(failed(file))?;
        let has_line = lines.lines().any(|line| {
            let owner = line.split(':').next();
            owner == Some(uid.as_str()) || (user.is_some() && owner == user.as_deref())
        });
        if !has_line {
            return Err(format!("{file} has no line for your user"));
        }
    }
    Ok(String::new())
}
