//! The state that a program starts with, and how its exit is observed: arguments, environment, limits,
//! descriptors and statuses.

use afield_e2e::{Case, cases, script};

cases! {
    /// The guest gets exactly the caller's environment.
    environment: Case::guest("env | sort");
    limits: Case::guest_bash("ulimit -a; ulimit -Ha");
    directory_removed: Case::home(script!("start/directory_removed.sh"));
    /// The deputy's working directory and umask, as home's `/proc` shows them, track every change that the
    /// guest makes.
    directory_and_umask_at_home: Case::home(script!("start/directory_and_umask_at_home.sh"));
    directory_renamed: Case::home(script!("start/directory_renamed.sh")).stderr("pwd: ");
    ids_of_groups: Case::guest("id; cat /proc/self/loginuid >/dev/null 2>&1; grep -E '^(Uid|Gid|Groups):' /proc/self/status");
}

cases! {
    /// The guest does not wait for its deputy, but the agent reads `/proc` only afterwards.
    umask_in_status: Case::guest("for mask in $(seq 20 27); do umask $mask; { read line; read line; } < /proc/$$/status; echo $line; done");
    umask: Case::home("umask 027; $AF sh -c 'umask; touch f; mkdir d'; umask 0; $AF sh -c 'umask; touch g; mkdir e'");
    directory: Case::home("mkdir -p a/b; cd a/b; $AF sh -c 'pwd; /bin/pwd; cd ..; /bin/pwd; touch here'");
    /// A guest inherits changed resource limits. The test starts the agent before changing them, because the
    /// agent could not raise a lowered hard limit.
    limits_changed: Case::home_bash(script!("start/limits_changed.sh")).dumps_core();
    few_descriptors: Case::home_bash(script!("start/few_descriptors.sh"));
    /// A guest runs with a hard limit of 10 descriptors. The test first runs `$AF true` to start the agent,
    /// which could neither start under that limit nor raise it.
    low_hard_descriptor_limit: Case::home_bash(script!("start/low_hard_descriptor_limit.sh"));
    nohup: Case::home(script!("start/nohup.sh"));
    ignored_signals:
        Case::home("trap '' USR1 TERM; $AF sh -c 'grep SigIgn /proc/self/status; kill $$; kill -USR1 $$; echo alive'");
    nice: Case::home("nice -n 7 $AF sh -c 'nice; nice -n 3 nice'");
    argument_zero: Case::home_bash(script!("start/argument_zero.sh"));
    odd_arguments: Case::home_bash("$AF printf '%s|' $'\\xff\\xfe' '' ' ' '--' '-n' '$HOME' \"'\" '\"'");
    variable_without_name: Case::home_bash(script!("start/variable_without_name.sh"))
        .mask(|bytes| without_lines(bytes, b"AFIELD"));
    every_exit_status: Case::home(script!("start/every_exit_status.sh")).seconds(180);
    some_exit_statuses:
        Case::guest("i=0; while [ $i -le 255 ]; do (exit $i); [ $? = $i ] || echo $i; i=$((i+1)); done; echo done");
    death_by_each_signal: Case::home_bash(script!("start/death_by_each_signal.sh")).seconds(120);
    death_of_children: Case::guest_bash(script!("start/death_of_children.sh"));
    signals_that_are_ignored: Case::guest_bash("for s in CHLD URG WINCH CONT; do sh -c \"kill -$s \\$\\$; echo alive\"; done");
    not_found: Case::home(script!("start/not_found.sh")).no_guest();
    not_executable: Case::home("echo true > f; $AF ./f 2>/dev/null; echo $?; mkdir d; $AF ./d 2>/dev/null; echo $?").no_guest();
    script: Case::home(script!("start/script.sh"));
    script_without_line: Case::home("printf 'echo $0 $1\\n' > s; chmod +x s; $AF sh -c './s arg'; echo $?");
    /// A new job runs even if its pid at home equals the ID of a guest's thread on the node. A private pid
    /// namespace lets the test choose such pids.
    beside_threads_of_that_pid: Case::home_bash(script!("start/beside_threads_of_that_pid.sh"))
        .setup(script!("start/beside_threads_of_that_pid_setup.sh"))
        .tools(&["python3", "unshare"]);
    /// When `execve` fails on a script without a `#!` line, `afield run` retries with a shell. The retry must
    /// work even if the guest from the first attempt is still exiting.
    script_without_shebang_run_directly:
        Case::home("printf 'echo $0 $1\\n' > s; chmod +x s; for i in $(seq $((10 * SCALE))); do $AF ./s $i || echo $?; done");
    script_interpreter_missing: Case::home(script!("start/script_interpreter_missing.sh"));
    null_input: Case::home("$AF cat < /dev/null; echo $?; $AF sh -c '[ -c /dev/stdin ] && stat -L -c %F /dev/stdin' < /dev/null");
    null_output: Case::home(script!("start/null_output.sh")).stderr("y");
    closed_input: Case::home(script!("start/closed_input.sh")).setup("echo x > f");
    closed_output: Case::home("$AF echo x >&- 2>/dev/null; echo $?; $AF sh -c 'echo x; echo $? >&2' >&- 2>err; tail -n 1 err");
    closed_error: Case::home("$AF sh -c 'echo x >&2; echo $?' 2>&-; $AF ls nosuch 2>&-; echo $?");
    closed_all: Case::home("$AF sh -c 'echo x > f; exec 3< f; read y <&3; echo $y$y > g' <&- >&- 2>&-; echo $?; cat f g");
    first_descriptor: Case::home_bash(script!("start/first_descriptor.sh")).tools(&["python3"]).stderr("0");
    inherited_descriptors: Case::home_bash(script!("start/inherited_descriptors.sh")).setup("echo in > in; echo old > add");
    shared_input_file: Case::home(script!("start/shared_input_file.sh")).setup("seq 1 200 > f");
    shared_input_pipe: Case::home("($AF sh -c 'read a; echo $a'; $AF dd bs=1 count=4 2>/dev/null; cat)")
        .stdin("one\ntwo\nthree\nfour\n");
    shared_output_file: Case::home("(echo a; $AF echo b; echo c; $AF sh -c 'echo d; (echo e); echo f'; echo g) > f; cat f");
    shared_output_append: Case::home(script!("start/shared_output_append.sh")).volatile("f");
    read_write_input: Case::home("$AF sh -c 'read a; echo new >&0; echo $a' 0<> f; cat f")
        .setup("printf 'line1\nline2\nline3\n' > f");
    output_to_pipe_of_home:
        Case::home("$AF seq 1 100000 | md5sum; seq 1 100000 | $AF md5sum; $AF seq 1 1000 | $AF sort -rn | $AF head -n 3");
    /// Messages that arrive while a deputy is starting are not lost. The test provokes this by starting jobs
    /// concurrently.
    pipes_one_after_the_other: Case::home(script!("start/pipes_one_after_the_other.sh")).setup("seq 1 100 > f");
    two_to_one: Case::home(script!("start/two_to_one.sh"));
    broken_pipe_at_home: Case::home_bash(script!("start/broken_pipe_at_home.sh"));
    /// Once a guest has exited, its files are closed at home: programs that it wrote can be executed, and its
    /// locks are free.
    files_closed_at_the_end: Case::home(script!("start/files_closed_at_the_end.sh")).tools(&["flock"]);
    /// A guest's `close` takes effect at home before the guest's next write does. The guest closes a locked
    /// file and writes to a FIFO; the reader at home must find the file unlocked.
    files_closed_before_a_message: Case::home(script!("start/files_closed_before_a_message.sh")).tools(&["flock"]);
    fifo_of_home: Case::home(script!("start/fifo_of_home.sh"));
    large_input: Case::home("head -c $((10 * SCALE))M /dev/zero | $AF wc -c; $AF head -c $((6 * SCALE))M /dev/zero | wc -c");
    pid_is_the_jobs: Case::home("$AF sh -c 'echo $$ > pid' & p=$!; wait $p; [ $(cat pid) = $p ] && echo same; rm pid");
    parent_is_the_shell: Case::home("$AF sh -c 'echo $PPID > ppid'; [ $(cat ppid) = $$ ] && echo same; rm ppid");
    kill_from_home: Case::home(script!("start/kill_from_home.sh"));
    /// `/proc` shows state `T` once the main thread has stopped, but the shell is notified only when all of
    /// the deputy's threads have.
    stop_from_home: Case::home_bash(script!("start/stop_from_home.sh")).stderr("[1]+");
    stop_of_a_child: Case::home(script!("start/stop_of_a_child.sh"));
    exec_into_afield: Case::home("exec $AF sh -c 'echo $1; exit 9' x y").exits(9);
    afield_in_subshells:
        Case::home("x=$($AF echo one; $AF echo two); echo $x; ( $AF false ) || echo failed; $AF true && echo worked");
    many_at_once: Case::home(script!("start/many_at_once.sh"));
    terminal_is_none:
        Case::home("$AF sh -c '[ -t 0 ] || echo not; [ -t 1 ] || echo not; tty; : < /dev/tty' 2>/dev/null; echo $?");
    types_of_standard: Case::home(script!("start/types_of_standard.sh")).setup("echo hello > f");
}

fn without_lines(bytes: &[u8], start: &[u8]) -> Vec<u8> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines
        .filter(|line| !line.starts_with(start))
        .flatten()
        .copied()
        .collect()
}
