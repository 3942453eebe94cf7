//! Unsupported system calls fail as on a kernel that lacks them, programs fall back or report the error, and
//! `afield run -v` names each call once. (Without `--stay`, some of these calls move the program home.)

use std::time::Duration;

use afield_abi::syscalls::{self, Class};
use afield_e2e::{Arena, Job, Mode, Outcome, modes, require, until};

modes! {
    refused in every_refused_call_fails_as_the_table_says;
    tools in tools_report_unsupported_calls;
    odd in odd_forks_are_refused;
    named in refused_calls_are_named_if_the_job_fails;
    named_late in refused_calls_are_named_after_a_slow_exit;
}

fn run_verbosely(arena: &Arena, words: &[String]) -> Outcome {
    let mut job = Job::new(Duration::from_secs(30));
    job.arguments = arena.prefix();
    job.arguments.insert(2, "-v".into());
    job.arguments.insert(2, "--stay".into());
    job.arguments.extend(words.iter().map(Into::into));
    arena.run(&job)
}

fn refused(mode: Mode) {
    require(&["cc"]);
    let mut arena = Arena::with_node(mode);
    arena.install_program("probes");
    let rows: Vec<_> = syscalls::rows()
        .filter(|row| matches!(row.class, Class::Never(_)) && row.rules.is_empty())
        .collect();
    assert!(rows.len() > 30, "{}", rows.len());
    let mut words = vec![arena.bin().join("probes").display().to_string()];
    words.extend(rows.iter().map(|row| row.number.to_string()));
    let outcome = run_verbosely(&arena, &words);
    outcome.expect_exit(0);
    let mut expected = String::new();
    for row in &rows {
        let Class::Never(errno) = row.class else {
            continue;
        };
        expected += &format!("{0} {1}\n{0} {1}\n", row.number, errno.as_raw());
    }
    assert_eq!(outcome.output(), expected);
    let message = outcome.message();
    for row in &rows {
        let expected_message = format!(": {} is not supported on a node and fails with ", row.name);
        assert_eq!(
            message.matches(&expected_message).count(),
            1,
            "{}: {message}",
            row.name
        );
    }
    assert_eq!(message.lines().count(), rows.len(), "{message}");
    arena.expect_clean();
}

/// Tools that make a system call that guests cannot use. Each entry has the tool's name, its command line,
/// the expected exit status and error message, and the system call that afield must report.
const TOOLS: [(&str, &str, i32, &str, &str); 8] = [
    (
        "strace",
        "strace true",
        1,
        "ptrace(PTRACE_TRACEME, ...): Operation not permitted",
        "ptrace",
    ),
    (
        "unshare",
        "unshare -m true",
        1,
        "unshare failed: Operation not permitted",
        "unshare",
    ),
    ("bwrap", "bwrap --ro-bind / / true", 1, "new namespace", "clone"),
    (
        "keyctl",
        "keyctl newring x @s",
        1,
        "Function not implemented",
        "add_key",
    ),
    (
        "fio",
        "fio --name=a --ioengine=io_uring --size=64k --rw=write --filename=f --disk_util=0",
        1,
        "kernel doesn't support io_uring",
        "io_uring_setup",
    ),
    (
        "gdb",
        "gdb -q -nx -batch -ex run /bin/true",
        1,
        "During startup program exited with code 127",
        "ptrace",
    ),
    // These tools keep working.
    (
        "node",
        "UV_USE_IO_URING=1 node -e 'require(\"fs\").readFile(\"/etc/hostname\", error => process.exit(error ? 1 : 7))'",
        7,
        "",
        "",
    ),
    (
        "python3",
        "python3 -c 'import os; os.memfd_create(\"x\"); os.posix_fadvise(0, 0, 0, 0)' < /etc/passwd && exit 7",
        7,
        "",
        "",
    ),
];

/// Removes afield's notices from a tool's output. They are asynchronous and can appear in the middle of a
/// line.
fn without_notices(message: &str) -> String {
    let mut rest = message;
    let mut plain = String::new();
    while let Some((before, notice)) = rest.split_once("afield: ") {
        plain.push_str(before);
        rest = notice.split_once('\n').map_or("", |(_, after)| after);
    }
    plain + rest
}

fn tools(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    for (tool, script, status, says, call) in TOOLS {
        require(&[tool]);
        let words = ["sh", "-c", script].map(str::to_owned);
        let outcome = run_verbosely(&arena, &words);
        outcome.expect_exit(status);
        let message = outcome.message() + &outcome.output();
        assert!(without_notices(&message).contains(says), "{script}: {message}");
        let expected = format!(": {call} is not supported on a node and fails with ");
        let count = message.matches(&expected).count();
        assert_eq!(count, usize::from(!call.is_empty()), "{script}: {message}");
    }
    arena.expect_clean();
}

/// With `--stay`, a guest's `clone3` fails if it requests new namespaces, specific pids or a target cgroup.
fn odd(mode: Mode) {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    let script = "import ctypes, errno, struct
libc = ctypes.CDLL(None, use_errno=True)
def clone3(flags, tids=0, size=88):
    pids = (ctypes.c_int * 1)(4000000)
    place = ctypes.addressof(pids) if tids else 0
    arguments = struct.pack('11Q', flags, 0, 0, 0, 17, 0, 0, 0, place, tids, 0)
    result = libc.syscall(435, arguments, size)
    if result == 0:
        libc._exit(0)
    print(errno.errorcode[ctypes.get_errno()] if result < 0 else 'made')
for bit in (0x20000, 0x2000000, 0x4000000, 0x8000000, 0x10000000, 0x20000000, 0x40000000, 0x80, 1 << 33):
    clone3(bit)
clone3(0, tids=1)
clone3(0, size=40)
clone3(0, size=5000)
clone3(0)
";
    let words = ["python3", "-c", script].map(str::to_owned);
    let outcome = run_verbosely(&arena, &words);
    outcome.expect_exit(0);
    let expected = "EPERM\n".repeat(10) + "EINVAL\nE2BIG\nmade\n";
    assert_eq!(outcome.output(), expected, "{}", outcome.message());
    arena.expect_clean();
}

fn named(mode: Mode) {
    require(&["cc", "python3"]);
    let mut arena = Arena::with_node(mode);
    arena.install_program("namespaces");
    let namespaces = arena.bin().join("namespaces").display().to_string();
    let notices = |options: &[&str], script: &str| {
        let mut job = Job::new(Duration::from_secs(30));
        job.arguments = arena.prefix();
        job.arguments.splice(2..2, options.iter().map(Into::into));
        job.arguments.extend(["sh", "-c", script].map(Into::into));
        let message = arena.run(&job).message();
        let notices = message.lines().filter(|line| line.starts_with("afield: "));
        notices.collect::<Vec<_>>().join("\n")
    };
    let python = |code: &str| format!("python3 -c 'import ctypes; libc = ctypes.CDLL(None); {code}'");
    let keyctl = format!("libc.syscall({}, 0, -3, 0)", syscalls::nr::KEYCTL);

    // A System V segment prevents the move.
    let pinned = python(
        "id = libc.shmget(0, 4096, 0o600); libc.shmat(id, 0, 0); libc.shmctl(id, 0, 0); exit(libc.unshare(1 << 28))",
    );
    for (options, script, call, reason) in [
        (
            &["--stay"][..],
            format!("{namespaces} clone || exit 3"),
            "clone to",
            "omit --stay",
        ),
        (
            &["--stay"],
            format!("{namespaces} clone3 || kill -TRAP $$"),
            "clone3 to",
            "omit --stay",
        ),
        (
            &["--no-network"],
            format!("exec {namespaces} clone"),
            "clone to",
            "omit the layers",
        ),
        (
            &["--stay"],
            python(&format!("exit({keyctl} < 0)")),
            "keyctl to python3",
            "do not support",
        ),
        (&[], pinned, "unshare to python3", "System V"),
    ] {
        let said = notices(options, &script);
        let is_named = said.contains(&format!("the job failed after afield refused {call}"));
        assert!(
            is_named && said.contains(reason) && !said.contains('\n'),
            "{script}: {said}"
        );
    }

    for script in [
        format!("{namespaces} clone; exit 0"),
        format!("{namespaces} clone; kill -TERM $$"),
        format!("{}; exit 3", python(&keyctl)),
    ] {
        assert_eq!(notices(&["--stay"], &script), "", "{script}");
    }
    arena.expect_clean();
}

/// The guest's standard error is closed long before home learns of the failure.
fn named_late(mode: Mode) {
    require(&["cc"]);
    let mut arena = Arena::with_pause_points(mode);
    arena.shorten_timer("stderr-linger");
    arena.start_node();
    arena.install_program("namespaces");
    let program = arena.bin().join("namespaces").display().to_string();
    let mut job = arena.afield_script(&format!("{program} clone; : >failed; read line <gate; exit 3"));
    job.arguments.insert(2, "--stay".into());
    arena.prepare("mkfifo gate");

    let job = arena.start(&job);
    until("the call has failed", || {
        arena.work().join("failed").exists().then_some(())
    });
    let hold = arena.hold("session-exit");
    arena.prepare("echo >gate");
    arena.until_held(&hold);
    arena.release(hold);

    let outcome = job.wait();
    outcome.expect_exit(3);
    let message = outcome.message();
    assert!(
        message.contains("the job failed after afield refused clone"),
        "{message}"
    );
    arena.expect_clean();
}
