//! Tests system calls by running the small programs in `programs/` as guests. Each program covers one family
//! of calls.

use afield_e2e::{Case, cases, mask};

cases! {
    files [everywhere]: Case::program("files");
    attributes [everywhere]: Case::program("attributes");
    privileged [everywhere]: Case::program("privileged").stderr("of-nobody: Permission denied");
    queue_access [everywhere]: Case::program("queue_access");
    children [everywhere]: Case::program("children");
}

cases! {
    names [everywhere]: Case::program("names");
    senders: Case::program("senders");
    ownership [everywhere]: Case::program("ownership");
    file_sizes: Case::program("file_sizes");
    roots [everywhere]: Case::program("roots");
    /// A guest that has reached `RLIMIT_NPROC` cannot `fork` but can still `execve`. Root is exempt from the
    /// limit, so the script calls `wait` in case the `fork` succeeds.
    last_process: Case::home_bash("$AF bash -c 'ulimit -u 1; echo one; exec perl -e \"defined fork or print qq{\\$!\\n}; wait; exec qw{/bin/echo two}\"' > out 2>&1; echo $?; cat out").tools(&["perl"]);
}

cases! {
    attaching: Case::program("attaching");
    /// System calls give the same results as natively on each kind of descriptor.
    edges_of_descriptors: Case::program("edges").arguments(&["descriptors"]);
    edges_of_paths [every_account]: Case::program("edges").arguments(&["paths"]).mask(without_removal_of_proc);
    edges_of_processes: Case::program("edges").arguments(&["processes"]);
    /// A guest's `mkdir` of `/dev` or `/proc`, which the node mounts locally, leaves those mounts intact for
    /// later jobs.
    names_with_mounts: Case::home_bash("$AF mkdir /dev/null /dev /proc; $AF mknod /dev/zero p; $AF sh -c 'echo x > /dev/null; cat /dev/null; head -c 3 /dev/zero | wc -c'").stderr("File exists");
    /// A guest can read, stat and open the links in `/proc/self/ns`. `ip netns identify` and Go's netns
    /// package rely on these operations.
    namespaces: Case::guest("for n in net pid user; do [ \"$(readlink /proc/self/ns/$n)\" = \"$n:[$(stat -L -c %i /proc/self/ns/$n)]\" ] && exec 3< /proc/self/ns/$n && echo opened; done; stat -L /proc/self/ns/none; ls /proc/self/ns | wc -l").stderr("/proc/self/ns/none");
    children_static: Case::static_program("children");
    descent: Case::program("descent");
    descriptors_of_processes: Case::program("descriptors_of_processes");
    /// A guest uses a pidfd that refers to a process at home.
    descriptor_of_a_home_process: Case::home_bash("sleep 100 & p=$!; $AF $BIN/descriptors_of_processes $p; wait $p; echo $?").with_program("descriptors_of_processes");
    descriptor_of_a_guest: Case::home_bash("$AF sleep 100 & p=$!; until [ \"$(cat /proc/$p/comm)\" = sleep ]; do sleep 0.01; done; $BIN/descriptors_of_processes $p; wait $p; echo $?").with_program("descriptors_of_processes");
    devices: Case::program("devices");
    devices_with_pipe: Case::program("devices").stdin("");
    direct: Case::program("direct");
    directories [everywhere]: Case::program("directories");
    /// Once a guest reports that a child has exited, that child is also gone at home.
    ends_as_seen_at_home: Case::home_bash("$AF sh -c 'for i in $(seq 30); do (exit 1) & wait $!; echo $!; done' | while read p; do test -d /proc/$p && echo there; done; echo ${PIPESTATUS[*]}");
    execute: Case::program("execute").exits(5);
    execute_static: Case::static_program("execute").exits(5);
    faults: Case::program("faults");
    files_static: Case::static_program("files");
    forking: Case::program("forking");
    groups [everywhere]: Case::program("groups");
    locks [everywhere]: Case::program("locks");
    new_locks: Case::program("new_locks");
    mapping [everywhere]: Case::program("mapping");
    private: Case::program("private");
    /// A guest receives signals from a process at home as it does natively.
    senders_at_home: Case::home_bash("$AF $BIN/senders take > out & p=$!; until [ -s out ]; do sleep 0.01; done; $BIN/senders send $p; wait $p; echo $?; cat out").with_program("senders");
    senders_afield: Case::home_bash("$BIN/senders take > out & p=$!; until [ -s out ]; do sleep 0.01; done; $AF $BIN/senders send $p; wait $p; echo $?; cat out").with_program("senders");
    queues: Case::program("queues");
    capacities: Case::home("true | $AF $BIN/capacities 3> file").with_program("capacities");
    other_processes: Case::home("$AF $BIN/other_processes $$; chrt -p $$ | grep -o SCHED.*").with_program("other_processes");
    signals: Case::program("signals");
    signals_static: Case::static_program("signals");
    stops: Case::program("stops");
    threads: Case::program("threads");
    threads_static: Case::static_program("threads");
    timers: Case::program("timers");
    watches: Case::program("watches");
    /// A guest's inotify watch sees changes made at home.
    watches_of_home: Case::home_bash("mkdir d; $AF inotifywait -q -m --format '%e %f' d > out 2> err & p=$!; until $AF true && grep -qs inotify /proc/$p/fdinfo/*; do sleep 0.01; done; echo x > d/a; mv d/a d/b; chmod 600 d/b; rm d/b; until grep -qs DELETE out; do sleep 0.01; done; kill $p; wait $p; echo $?; grep -v ISDIR out; cat err; rm out").tools(&["inotifywait"]);
    watches_of_guests: Case::home_bash("mkdir d; inotifywait -q -m -e create,modify,close_write,move,attrib,delete --format '%e %f' d > out & p=$!; until grep -qs inotify /proc/$p/fdinfo/*; do sleep 0.01; done; $AF sh -c 'echo x > d/a; mv d/a d/b; chmod 600 d/b; rm d/b'; until grep -qs DELETE out; do sleep 0.01; done; kill $p; wait $p; cat out").tools(&["inotifywait"]);
    /// Prefetching must not open recently modified files, because an inotify watcher at home would see the
    /// extra opens.
    watches_of_guesses: Case::home_bash("mkfifo go; $AF sh -c 'echo > up; read x < go; test -d d; test -e d/none' & j=$!; until [ -e up ]; do sleep 0.01; done; mkdir d; inotifywait -q -m --format '%e %f' d > out & p=$!; until grep -qs inotify /proc/$p/fdinfo/*; do sleep 0.01; done; echo x > d/a; echo > go; wait $j; mkdir d/z; rmdir d/z; until grep -qs DELETE out; do sleep 0.01; done; kill $p; wait $p; grep -v ISDIR out; rm out").tools(&["inotifywait"]);
    /// Timer signals do not interrupt reads and writes of regular files inherited from home.
    ticking: Case::home_bash("seq $((1500 * SCALE)) > in; $AF $BIN/ticking < in > out; cmp in out").with_program("ticking").stderr("0 interrupted");
    /// With `ulimit -c`, a fatal signal sets the core flag and writes the dump in the usual place.
    core_flag: Case::home_bash("ulimit -c unlimited; $AF bash -c 'kill -ABRT $$'; echo $?; ls; readelf -h core* | grep -E 'Class|Type|Machine|program headers:'; readelf -nW core* | grep -oE 'NT_[A-Z_0-9]+|/[^ ]+$' | sort | uniq -c; rm -f core*; ulimit -c 0; $AF bash -c 'kill -ABRT $$'; echo $?; ls").tools(&["readelf"]).mask(mask::numbers).comes_home().stderr("Aborted");
    /// Deputies leave no core dump files of their own.
    core_directory: Case::home_bash("ulimit -c unlimited; for i in 1 2 3; do $AF sh -c 'sh -c \"kill -QUIT \\$\\$\"; echo $?; kill -SEGV $$'; echo $?; done 2>/dev/null; rm -f core*; while ls $AFIELD_RUNTIME_DIR | grep -q dump; do :; done").comes_home();
    /// Home's kernel dumps the guest's core, and a debugger finds the same state in it as natively.
    core_in_debugger: Case::home_bash("ulimit -c unlimited; $AF $BIN/crash; echo $?; gdb -q -nx -batch -ex bt -ex 'p (int)depth' $BIN/crash core* 2> /dev/null | grep -oE '^#.|in .*|^[$].*'; rm -f core*").with_program("crash").tools(&["gdb"]).mask(mask::numbers).comes_home().stderr("Segmentation fault");
    /// `strace -f` works when started as a guest: it migrates home together with the processes that it
    /// traces. The CPU times in `SIGCHLD` vary between runs, so they are removed.
    tracer: Case::guest("strace -f -o out -e trace=write,exit_group sh -c 'echo one; sh -c \"echo two; exit 3\"'; echo $?; sed -E 's/ +/ /; s/, si_utime=[^}]*//' out; rm out").tools(&["strace"]).mask(mask::numbers).comes_home();
    debugger_that_attaches: Case::guest("$BIN/deep & p=$!; until [ -s out ]; do sleep 0.01; done; gdb -q -nx -batch -ex 'p (int)depth' -ex 'set var *(int *)&depth = 0' -p $p 2> /dev/null | grep '^[$]'; wait $p; echo $?").with_program("deep").tools(&["gdb"]).mask(mask::numbers).comes_home();
    debugger: Case::guest("gdb -q -nx -batch -ex 'break sink' -ex run -ex bt -ex 'p (int)depth' -ex delete -ex continue -ex bt $BIN/crash 2> /dev/null | grep -oE '^#.|in .*|^[$].*|^Program.*|^Breakpoint.*'").with_program("crash").tools(&["gdb"]).mask(mask::numbers).comes_home();
    debugging_after_fork: Case::program("debugging").arguments(&["fork"]).comes_home();
    debugging_after_vfork: Case::program("debugging").arguments(&["vfork"]).comes_home();
    /// Root may lock more memory than `RLIMIT_MEMLOCK` allows.
    locked_memory [root]: Case::guest("ulimit -l 64; python3 -c 'import ctypes; c = ctypes.CDLL(None); b = ctypes.create_string_buffer(1 << 20); print(c.mlock(b, 1 << 15), c.mlock(b, 1 << 20)); print(c.mlockall(1), c.munlockall())'; python3 -c 'import mmap; print(len(mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x2000)))'").tools(&["python3"]).comes_home();
    /// Only root may select real-time scheduling.
    real_time [root]: Case::guest("chrt -f 10 chrt -p 0 | head -1").tools(&["chrt"]).mask(mask::numbers).comes_home();
    /// A guest that requests real-time scheduling migrates home, even while forks in another thread delay the
    /// migration.
    real_time_between_forks [root]: Case::guest("for i in 1 2 3; do python3 script.py; done").setup("cat > script.py <<'END'\nimport os, subprocess, threading\nbegun = threading.Event()\ndef make():\n    for _ in range(40): subprocess.run(['true']); begun.set()\nmaker = threading.Thread(target=make); maker.start(); begun.wait()\nos.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(5)); print(os.sched_getscheduler(0)); maker.join()\nEND").tools(&["python3"]).comes_home();
    core_flag_of_child: Case::guest("ulimit -c unlimited; perl -e '$p = fork; if (!$p) { kill 6, $$ } waitpid $p, 0; print $? >> 7 & 1, $? & 127, \"\\n\"'; rm -f core*").tools(&["perl"]).comes_home();
}

cases! {
    /// Runs several system call test programs as children of a shell, so that none is the job's first
    /// process.
    below_a_shell [long]: Case::guest("for p in files names locks children signals stops; do mkdir $p; (cd $p && $BIN/$p > ../$p.out 2>&1; echo $p $?); done; cat *.out | md5sum")
        .with_program("files").with_program("names").with_program("locks")
        .with_program("children").with_program("signals").with_program("stops").seconds(120);
}

/// Masks a documented difference: which error wins if a mount point's directory is not writable either.
fn without_removal_of_proc(output: &[u8]) -> Vec<u8> {
    let calls = [
        (r#"rename(path, "directory")"#, "EBUSY"),
        (r#"rename("directory", path)"#, "EBUSY"),
        ("rmdir(path)", "EBUSY"),
        ("unlink(path)", "EISDIR"),
    ];
    calls.iter().fold(output.to_vec(), |output, (call, on_node)| {
        let [from, to] = ["EACCES", on_node].map(|error| format!("/proc {call}: {error}"));
        mask::replace(&output, from.as_bytes(), to.as_bytes())
    })
}
