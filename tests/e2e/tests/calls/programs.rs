//! Tests system calls by running the small programs in `programs/` as guests. Each program covers one family
//! of calls.

use afield_e2e::{Case, cases, mask, script};

cases! {
    files [basic_everywhere]: Case::program("files");
    attributes [everywhere]: Case::program("attributes");
    privileged [everywhere]: Case::program("privileged").stderr("of-nobody: Permission denied");
    queue_access [everywhere]: Case::program("queue_access");
    children [basic_everywhere]: Case::program("children");
}

cases! {
    names [basic_everywhere]: Case::program("names");
    senders: Case::program("senders");
    ownership [everywhere]: Case::program("ownership");
    file_sizes: Case::program("file_sizes");
    roots [everywhere]: Case::program("roots");
    /// A guest that has reached `RLIMIT_NPROC` cannot `fork` but can still `execve`. Root is exempt from the
    /// limit, so the script calls `wait` in case the `fork` succeeds.
    last_process: Case::home_bash(script!("programs/last_process.sh")).tools(&["perl"]);
}

cases! {
    attaching: Case::program("attaching");
    /// System calls give the same results as natively on each kind of descriptor.
    edges_of_descriptors: Case::program("edges").arguments(&["descriptors"]);
    edges_of_paths [every_account]: Case::program("edges").arguments(&["paths"]).mask(without_errors_of_mount_points);
    edges_of_processes: Case::program("edges").arguments(&["processes"]);
    /// A guest's `mkdir` of `/dev` or `/proc`, which the node mounts locally, leaves those mounts intact for
    /// later jobs.
    names_with_mounts: Case::home_bash(script!("programs/names_with_mounts.sh")).stderr("File exists");
    /// A guest can read, stat and open the links in `/proc/self/ns`. `ip netns identify` and Go's netns
    /// package rely on these operations.
    namespaces: Case::guest(script!("programs/namespaces.sh")).stderr("/proc/self/ns/none");
    children_static [long]: Case::static_program("children");
    descent: Case::program("descent");
    descriptors_of_processes: Case::program("descriptors_of_processes");
    /// A guest uses a pidfd that refers to a process at home.
    descriptor_of_a_home_process:
        Case::home_bash("sleep 100 & p=$!; $AF $BIN/descriptors_of_processes $p; wait $p; echo $?")
        .with_program("descriptors_of_processes");
    descriptor_of_a_guest: Case::home_bash(script!("programs/descriptor_of_a_guest.sh")).with_program("descriptors_of_processes");
    devices: Case::program("devices");
    devices_with_pipe: Case::program("devices").stdin("");
    direct: Case::program("direct");
    directories [basic_everywhere]: Case::program("directories");
    /// Once a guest reports that a child has exited, that child is also gone at home.
    ends_as_seen_at_home: Case::home_bash(script!("programs/ends_as_seen_at_home.sh"));
    execute: Case::program("execute").exits(5);
    execute_static [basic]: Case::static_program("execute").exits(5);
    faults [basic]: Case::program("faults");
    files_static [basic]: Case::static_program("files");
    forking: Case::program("forking");
    groups: Case::program("groups");
    locks [basic_everywhere]: Case::program("locks");
    new_locks: Case::program("new_locks");
    mapping [basic_everywhere]: Case::program("mapping");
    private [basic]: Case::program("private");
    /// A write that ignores `SIGPIPE` returns when its reader exits, wherever the pipe is.
    abandoned_write [basic]: Case::home(
        "exec 2>&1 > read; $AF sh -c \"$BIN/abandoned_write | head -c 1\"; $AF $BIN/abandoned_write | head -c 1"
    ).with_program("abandoned_write");
    /// A guest receives signals from a process at home as it does natively.
    senders_at_home: Case::home_bash(script!("programs/senders_at_home.sh")).with_program("senders");
    senders_afield: Case::home_bash(script!("programs/senders_afield.sh")).with_program("senders");
    queues: Case::program("queues");
    capacities: Case::home("true | $AF $BIN/capacities 3> file").with_program("capacities");
    other_processes: Case::home("$AF $BIN/other_processes $$; chrt -p $$ | grep -o SCHED.*").with_program("other_processes");
    signals: Case::program("signals");
    signals_static [long]: Case::static_program("signals");
    stops: Case::program("stops");
    threads: Case::program("threads");
    threads_static: Case::static_program("threads");
    timers: Case::program("timers");
    watches: Case::program("watches");
    /// A guest's inotify watch sees changes made at home.
    watches_of_home: Case::home_bash(script!("programs/watches_of_home.sh")).tools(&["inotifywait"]);
    watches_of_guests: Case::home_bash(script!("programs/watches_of_guests.sh")).tools(&["inotifywait"]);
    /// Prefetching must not open recently modified files, because an inotify watcher at home would see the
    /// extra opens.
    watches_of_guesses: Case::home_bash(script!("programs/watches_of_guesses.sh")).tools(&["inotifywait"]);
    /// Timer signals do not interrupt reads and writes of regular files inherited from home.
    ticking: Case::home_bash("seq $((1500 * SCALE)) > in; $AF $BIN/ticking < in > out; cmp in out")
        .with_program("ticking")
        .stderr("0 interrupted");
    /// With `ulimit -c`, a fatal signal sets the core flag and writes the dump in the usual place.
    core_flag: Case::home_bash(script!("programs/core_flag.sh")).dumps_core()
        .tools(&["readelf"])
        .mask(mask::numbers)
        .comes_home()
        .stderr("Aborted");
    /// Deputies leave no core dump files of their own.
    core_directory: Case::home_bash(script!("programs/core_directory.sh")).dumps_core().comes_home();
    /// Home's kernel dumps the guest's core, and a debugger finds the same state in it as natively.
    core_in_debugger [long]: Case::home_bash(script!("programs/core_in_debugger.sh")).dumps_core()
        .with_program("crash")
        .tools(&["gdb"])
        .mask(mask::numbers)
        .comes_home()
        .stderr("Segmentation fault");
    /// `strace -f` works when started as a guest: it migrates home together with the processes that it
    /// traces. The CPU times in `SIGCHLD` vary between runs, so they are removed.
    tracer: Case::guest(script!("programs/tracer.sh")).tools(&["strace"]).mask(mask::numbers).comes_home();
    debugger_that_attaches [long]: Case::guest(script!("programs/debugger_that_attaches.sh"))
        .with_program("deep")
        .tools(&["gdb"])
        .mask(mask::numbers)
        .comes_home();
    debugger: Case::guest(script!("programs/debugger.sh")).with_program("crash").tools(&["gdb"]).mask(mask::numbers).comes_home();
    debugging_after_fork: Case::program("debugging").arguments(&["fork"]).comes_home();
    debugging_after_vfork: Case::program("debugging").arguments(&["vfork"]).comes_home();
    /// Root may lock more memory than `RLIMIT_MEMLOCK` allows.
    locked_memory [root]: Case::guest(script!("programs/locked_memory.sh")).tools(&["python3"]).comes_home();
    /// Only root may select real-time scheduling.
    real_time [root]: Case::guest("chrt -f 10 chrt -p 0 | head -1").tools(&["chrt"]).mask(mask::numbers).comes_home();
    /// A guest that requests real-time scheduling migrates home, even while forks in another thread delay the
    /// migration.
    real_time_between_forks [root]: Case::guest("for i in 1 2 3; do python3 script.py; done")
        .setup(script!("programs/real_time_between_forks_setup.sh"))
        .tools(&["python3"])
        .comes_home();
    core_flag_of_child: Case::guest(script!("programs/core_flag_of_child.sh")).dumps_core().tools(&["perl"]).comes_home();
}

cases! {
    /// Runs several system call test programs as children of a shell, so that none is the job's first
    /// process.
    below_a_shell [long]: Case::guest(script!("programs/below_a_shell.sh"))
        .with_program("files").with_program("names").with_program("locks")
        .with_program("children").with_program("signals").with_program("stops").seconds(120);
}

/// Masks a documented difference: which error wins for a mount point if its directory is not writable either, or is on
/// another bind mount than the working directory, as the test's own `/tmp` is.
fn without_errors_of_mount_points(output: &[u8]) -> Vec<u8> {
    let mask = |line: &str| match line.rsplit_once(": ") {
        Some((call, "EACCES" | "EBUSY" | "EEXIST" | "ENOENT" | "EXDEV"))
            if call.starts_with("/ rename") || call.starts_with("/proc rename") =>
        {
            format!("{call}: refused\n")
        }
        Some((call @ "/proc rmdir(path)", "EACCES")) => format!("{call}: EBUSY\n"),
        Some((call @ "/proc unlink(path)", "EACCES")) => format!("{call}: EISDIR\n"),
        _ => format!("{line}\n"),
    };
    String::from_iter(String::from_utf8_lossy(output).lines().map(mask)).into_bytes()
}
