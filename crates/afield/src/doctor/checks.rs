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
use afield_daemon::obstacles::{self, Obstacle, Prevents};
use afield_dial::trust::TrustedNodes;
use afield_file_service::coherence::mounts;
use afield_home_sys::process::{self, Title};
use afield_home_sys::ptrace_scope::Scope;
use afield_link::secure::Identity;
use afield_linux::process::unshare;
use afield_linux::seccomp::{self, Action, Answer, Filter, Listener};
use afield_linux::{Errno, Pid, features, memory, pidfd, ptrace};
use afield_proto::runtime::RuntimeDir;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Resource, WaitId, WaitIdOptions, getegid, geteuid, getrlimit, waitid};
use rustix::time::{ClockId, clock_gettime};

use super::Need::{Optional, Required};
use super::Role::{Home, Node};
use super::child::{self, in_first_process};
use super::{Finding, Verdict, failed, fuse};
use crate::config::Settings;
use crate::failure::error_text;
use crate::sys;

/// The name of the `afield doctor` check for user namespaces. When another check cannot create a user
/// namespace, its error message starts with this name and a colon.
pub const USER_NAMESPACE: &str = "user namespace";
pub const ADMITTED_HOMES: &str = "admitted homes";
const FUSE_DEVICE: &str = "/dev/fuse";

/// Minimum hard `RLIMIT_NOFILE` for a busy afield daemon, at home or on a node.
const OPEN_FILES_MIN: u64 = 4096;

/// Mount point for the test mounts of `afield doctor`. The directory exists on every system, and the mounts
/// are made in a private mount namespace.
const MOUNT_POINT: &str = "/tmp";

const UPGRADE: &str = "upgrade the kernel, or allow these calls";
const UNREACHABLE: &str = "see above; until then, nodes on other machines are unreachable";
const RAISE_LIMIT: &str = "raise the hard limit: `ulimit -Hn 65536`, limits.conf(5)";

/// Tests a feature.
type Probe<'a> = &'a dyn Fn() -> Verdict;

/// Runs the checks, in the order in which they are reported.
pub(super) fn findings(settings: &Settings) -> Vec<Finding> {
    let (runtime, obstacles) = (settings.runtime(), obstacles::find());
    let run = |role, need, name: &str, probe: Probe<'_>, remedy: &str| {
        Finding::new(role, need, name, child::isolated(probe), remedy)
    };
    let home = |name, probe: Probe<'_>, remedy: &str| run(Home, Required, name, probe, remedy);
    let optional = |role, name, probe: Probe<'_>, remedy| run(role, Optional, name, probe, remedy);
    let node = |causes: &[Prevents], name, probe: Probe<'_>, remedy| {
        let advice = advice_for(causes, &obstacles);
        run(Node, Required, name, probe, advice.as_deref().unwrap_or(remedy))
    };
    let calls = |name, probe: Probe<'_>, remedy| node(&[Prevents::Calls], name, probe, remedy);
    let namespace = |name, flag| {
        let remedy = "use a kernel with all namespaces, and raise the limits in /proc/sys/user/";
        calls(name, &|| enter(flag), remedy)
    };

    let directory = format!(
        "set XDG_RUNTIME_DIR or AFIELD_RUNTIME_DIR to a directory that only you can use ({})",
        runtime.path().display()
    );
    vec![
        home("kernel features", &|| kernel(features::check_home()), UPGRADE),
        home("runtime directory", &|| runtime_directory(&runtime), &directory),
        home("key", &|| own_key(&settings.key()), UNREACHABLE),
        home("trusted nodes", &|| trusted_nodes(settings), UNREACHABLE),
        node(
            &[],
            ADMITTED_HOMES,
            &|| admitted_homes(&settings.authorized_homes()),
            "see above; `afield node` serves only admitted homes",
        ),
        home("process descriptors (pidfd)", &pidfd, "use Linux 5.4 or later"),
        home(
            "process titles (PR_SET_MM_MAP)",
            &title,
            "use a kernel with CONFIG_CHECKPOINT_RESTORE",
        ),
        home("open files (RLIMIT_NOFILE)", &open_files, RAISE_LIMIT),
        optional(
            Home,
            "file change events (fanotify)",
            &changes,
            "nodes cannot cache these files; keep them on a local file system such as ext4, or a shared one that is mounted with caching",
        ),
        optional(
            Home,
            "moving and freezing any process (Yama)",
            &ptrace_scope,
            "run `sudo sysctl kernel.yama.ptrace_scope=0`; if that setting is 1, you can instead start \
             the programs that you want to move with `afield run --on home`",
        ),
        optional(
            Home,
            "inspecting processes",
            &|| kernel(features::check_capture().and(features::check_loader())),
            "see above; until then, processes and workers at home cannot be moved or checkpointed",
        ),
        optional(
            Home,
            "spreading (seccomp listener)",
            &listener,
            "`--spread` needs a seccomp filter of its own: allow that call",
        ),
        calls(USER_NAMESPACE, &|| enter(0), "use a kernel with CONFIG_USER_NS"),
        namespace("mount namespace", libc::CLONE_NEWNS),
        namespace("pid namespace", libc::CLONE_NEWPID),
        namespace("ipc namespace", libc::CLONE_NEWIPC),
        optional(
            Node,
            "network namespace",
            &|| enter(libc::CLONE_NEWNET),
            "raise user.max_net_namespaces; otherwise `afield node --listen` refuses jobs, but ssh works",
        ),
        node(
            &[],
            "kernel features",
            &|| kernel(features::check_node().and(features::check_listener())),
            UPGRADE,
        ),
        calls("uts namespace", &host_name, "use a kernel with CONFIG_UTS_NS"),
        calls(
            "time namespace",
            &time_namespace,
            "use a kernel with CONFIG_TIME_NS (5.6 or later; 5.9 on Arm)",
        ),
        calls(
            "chosen pids (clone3 with set_tid)",
            &chosen_pid,
            "use Linux 5.9 or later with CONFIG_CHECKPOINT_RESTORE",
        ),
        calls(
            "system call notification (WAIT_KILLABLE_RECV)",
            &|| notification(false),
            "use Linux 5.14 or later with CONFIG_SECCOMP_FILTER",
        ),
        calls(
            "descriptors by notification (ADDFD)",
            &|| notification(true),
            "use Linux 5.14 or later",
        ),
        calls(
            "the sandbox's filter",
            &filter,
            "use Linux 5.14 or later with CONFIG_SECCOMP_FILTER",
        ),
        calls(
            "tracing (PTRACE_SEIZE)",
            &|| traced(true),
            "set kernel.yama.ptrace_scope to 0 or 1",
        ),
        calls(
            "memory of other processes (process_vm_readv)",
            &|| traced(false),
            "set kernel.yama.ptrace_scope to 0 or 1, and use a kernel with CONFIG_CROSS_MEMORY_ATTACH",
        ),
        node(
            &[Prevents::Fuse],
            FUSE_DEVICE,
            &|| open_fuse().map(|_| String::new()),
            "load the module (`modprobe fuse`) and make the device writable (`chmod 666 /dev/fuse`)",
        ),
        node(
            &[Prevents::Fuse, Prevents::Calls],
            "FUSE mount in a user namespace",
            &fuse_mount,
            "use Linux 4.18 or later with CONFIG_FUSE_FS",
        ),
        node(
            &[Prevents::Proc, Prevents::Calls],
            "/proc in a user namespace",
            &proc_mount,
            "mount /proc without restrictions",
        ),
        node(&[], "open files (RLIMIT_NOFILE)", &open_files, RAISE_LIMIT),
        optional(
            Node,
            "ranges of user ids",
            &id_ranges,
            "install uidmap (newuidmap, newgidmap) and add your user to /etc/subuid and /etc/subgid; \
             otherwise calls that report file owners are slower",
        ),
    ]
}

/// Returns advice that takes the place of a check's remedy. `causes` lists the kinds of restriction that could explain its failure,
/// most specific first, and `obstacles` the restrictions found on this machine. The first cause that is present determines the advice.
fn advice_for(causes: &[Prevents], obstacles: &[Obstacle]) -> Option<String> {
    causes.iter().find_map(|cause| {
        let present = obstacles.iter().filter(|obstacle| obstacle.prevents == *cause);
        let advice: Vec<&str> = present.map(|obstacle| obstacle.advice.as_str()).collect();
        (!advice.is_empty()).then(|| advice.join("; "))
    })
}

/// Passes without details if `is_met`, and otherwise fails with `why`.
fn expect(is_met: bool, why: &str) -> Verdict {
    is_met.then(String::new).ok_or_else(|| why.to_owned())
}

fn kernel(found: Result<(), features::Missing>) -> Verdict {
    found.map_or_else(|missing| Err(missing.to_string()), |()| Ok(String::new()))
}

/// Enters a fresh user namespace in which the caller is root, and fresh namespaces of the kinds in `flags`.
fn enter(flags: i32) -> Verdict {
    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
    let in_step = |step: &str, error: io::Error| format!("{USER_NAMESPACE}: {}", failed(step)(error));
    unshare(libc::CLONE_NEWUSER).map_err(|error| in_step("unshare", error))?;
    let write = |path: &str, text: String| fs::write(path, text).map_err(|error| in_step(path, error));
    write("/proc/self/setgroups", "deny".to_owned())?;
    write("/proc/self/uid_map", format!("0 {uid} 1"))?;
    write("/proc/self/gid_map", format!("0 {gid} 1"))?;
    unshare(flags).map_err(|error| error_text(&error))?;
    Ok(String::new())
}

/// Like [`enter`], but adds a mount namespace out of which no mount propagates.
fn enter_with_mounts(flags: i32) -> Result<(), String> {
    enter(libc::CLONE_NEWNS | flags)?;
    let private = MountPropagationFlags::REC | MountPropagationFlags::PRIVATE;
    mount_change("/", private).map_err(failed("making mounts private"))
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

/// Tries to watch the working directory, without which nodes cannot cache it.
fn changes() -> Verdict {
    match mounts::try_watching(Path::new(".")) {
        Ok(mechanism) => Ok(format!("the working directory is watched with {mechanism}")),
        Err(error) => Err(format!("the working directory: {error}")),
    }
}

fn own_key(path: &Path) -> Verdict {
    match Identity::load(path) {
        Ok(identity) => Ok(identity.fingerprint().to_string()),
        Err(error) if error.is_missing() => Ok("none yet: created on first use".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn trusted_nodes(settings: &Settings) -> Verdict {
    // A login needs no entry in `trusted_nodes`.
    let by_login = settings.nodes.iter().filter(|(_, node)| node.value.is_login());
    let mut names = BTreeSet::from_iter(by_login.map(|(name, _)| name.clone()));
    let nodes = TrustedNodes::load(&settings.trusted_nodes()).map_err(|error| error.to_string())?;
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
        .map_err(failed("pidfd_send_signal"))?;
    let status = child.wait().map_err(failed("wait"))?;
    match status.signal() {
        Some(libc::SIGKILL) | None => Ok(String::new()),
        Some(other) => Err(format!("the child died of signal {other}")),
    }
}

fn title() -> Verdict {
    const TITLE: &[u8] = b"a-title-of-afield-doctor\0";
    let mut title = Title::of_this_process().ok_or("/proc/self/stat cannot be read")?;
    title.show(TITLE).map_err(failed("prctl"))?;
    let shown = fs::read("/proc/self/cmdline").map_err(failed("/proc/self/cmdline"))?;
    expect(shown == TITLE, "the new title is not shown")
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

fn time_namespace() -> Verdict {
    const OFFSET_SECONDS: i64 = 1_000_000;
    const OFFSETS: &str = "/proc/self/timens_offsets";
    let now = || clock_gettime(ClockId::Monotonic).tv_sec;
    enter(libc::CLONE_NEWTIME)?;
    let before = now();
    fs::write(OFFSETS, format!("monotonic {OFFSET_SECONDS} 0\n")).map_err(failed(OFFSETS))?;
    in_first_process(|| expect(now() >= before + OFFSET_SECONDS, "the clock did not move"))
}

fn chosen_pid() -> Verdict {
    const PID: Pid = Pid::new(31_337);
    enter(libc::CLONE_NEWPID)?;
    let fork = || afield_linux::clone::fork_with(0, libc::SIGCHLD, Some(PID));
    in_first_process(|| match fork().map_err(failed("clone3"))? {
        Pid::NONE => process::exit(i32::from(Pid::current() != PID)),
        pid => expect(
            child::wait(pid)? == 0 && pid == PID,
            &format!("the child was {pid}, not {PID}"),
        ),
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
    enter(0)?;
    let (mut reader, mut writer) = io::pipe().map_err(failed("pipe"))?;
    let pid = child::spawn(|| {
        let listener = install_filter(&Filter::for_calls(&[nr::GETPPID], Action::Notify));
        let number = match &listener {
            Ok(number) => *number,
            Err(error) => -Errno::from(error).as_raw(),
        };
        let written = writer.write_all(&number.to_ne_bytes());
        if listener.is_err() || written.is_err() {
            return 1;
        }
        let answer = sys::process::parent();
        let is_right = if with_descriptor {
            // Check that the injected descriptor refers to /dev/null.
            let links = |path: &str| fs::metadata(path).ok().map(|metadata| metadata.rdev());
            answer > i64::from(number) && links(&format!("/proc/self/fd/{answer}")) == links("/dev/null")
        } else {
            answer == ANSWER
        };
        if is_right { 0 } else { 2 }
    })?;
    let mut number = [0; 4];
    reader.read_exact(&mut number).map_err(failed("pipe"))?;
    let number = i32::from_ne_bytes(number);
    if number < 0 {
        return Err(no_listener(io::Error::from_raw_os_error(-number)));
    }
    let descriptor = pidfd::open(pid).map_err(failed("pidfd_open"))?;
    let listener = Listener(pidfd::duplicate(&descriptor, number).map_err(failed("pidfd_getfd"))?);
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
    match child::wait(pid)? {
        0 if !with_descriptor && !seccomp::has_killable_wait() => {
            Ok("emulated with ptrace, which is slower".to_owned())
        }
        status => expect(status == 0, "the caller did not get the answer"),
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
    // It ends with the check's process group.
    let pid = child::spawn(|| {
        std::thread::sleep(child::CHECK_TIME_MAX);
        0
    })?;
    if !seize {
        let found = memory::read_word(pid, address as u64).map_err(failed("process_vm_readv"))?;
        return expect(found == WORD, &format!("read {found:#x}"));
    }

    ptrace::seize(pid, libc::PTRACE_O_EXITKILL).map_err(failed("ptrace"))?;
    ptrace::interrupt(pid).map_err(failed("ptrace"))?;
    let status = child::wait(pid)?;
    expect(
        status == 128 + libc::SIGTRAP,
        &format!("the child did not stop ({status})"),
    )
}

fn open_fuse() -> Result<File, String> {
    let device = File::options().read(true).write(true).open(FUSE_DEVICE);
    device.map_err(failed("open"))
}

fn fuse_mount() -> Verdict {
    const SIZE: u64 = 424_242;
    enter_with_mounts(0)?;
    let mut device = open_fuse().map_err(|why| format!("{FUSE_DEVICE}: {why}"))?;
    fuse::mount(&device, MOUNT_POINT).map_err(failed("mount"))?;
    let pid = child::spawn(|| i32::from(!fs::metadata(MOUNT_POINT).is_ok_and(|it| it.size() == SIZE)))?;
    let has_exited = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while matches!(waitid(WaitId::All, has_exited), Ok(None)) {
        fuse::serve_once(&mut device, SIZE).map_err(failed("/dev/fuse"))?;
    }
    expect(child::wait(pid)? == 0, "the mounted directory is not visible")
}

fn proc_mount() -> Verdict {
    enter_with_mounts(libc::CLONE_NEWPID)?;
    in_first_process(|| {
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount("proc", MOUNT_POINT, "proc", flags, c"").map_err(failed("mount"))?;
        let link = fs::read_link("/tmp/self").map_err(failed("reading the mount"))?;
        let why = format!("shows this process as {}", link.display());
        expect(link == Path::new("1"), &why)
    })
}

/// Checks `sethostname` in a new UTS namespace. Default container seccomp profiles allow the namespace but
/// deny this call.
fn host_name() -> Verdict {
    enter(libc::CLONE_NEWUTS | libc::CLONE_NEWNS)?;
    rustix::system::sethostname(b"afield").map_err(failed("sethostname"))?;
    kernel(features::check_sandbox())
}

fn id_ranges() -> Verdict {
    if geteuid().is_root() {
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
