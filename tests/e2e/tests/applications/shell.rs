//! Shell features: pipelines, substitutions, here-documents, subshells, traps and jobs.

use afield_e2e::{Case, cases, script};

/// A Python script that kills process groups while their members are still forking.
const GROUPS: &str = r#"
import contextlib, os, signal, time
for i in range(40):
    if not (p := os.fork()):
        os.setpgid(0, 0); os.fork(); os.fork(); os.execlp("sleep", "sleep", "99")
    with contextlib.suppress(PermissionError): os.setpgid(p, p)
    time.sleep(i / 4000); os.killpg(p, signal.SIGTERM); print(os.waitpid(p, 0)[1], flush=True)
"#;

cases! {
    /// The simplest program, `true`, runs as a guest.
    nothing [basic_everywhere]: Case::guest("true");
    pipeline [basic_everywhere]: Case::guest("printf 'c\nb\na\n' | sort | tr a-z A-Z");
    identity [everywhere]: Case::guest("id; id -u -r; pwd; umask; hostname; uname -a; echo \"$HOME $USER\"");
    files_of_its_own [basic_everywhere]:
        Case::guest("mkdir d; echo x > d/f; chmod 600 d/f; ls -l d | tail -n +2 | cut -c1-10; cat d/f; rm -r d; ls");
}

cases! {
    long_pipeline [basic]: Case::guest("seq 1 20000 | grep -v 7 | sed 's/^/n/' | sort -r | head -n 100 | md5sum | cut -c1-32");
    pipeline_of_much [basic]: Case::guest("head -c $((4 * SCALE))M /dev/zero | tr '\\0' x | cat | wc -c");
    pipe_status [basic]: Case::guest_bash("false | true | exit 3; echo ${PIPESTATUS[@]}; set -o pipefail; false | true; echo $?");
    broken_pipe [basic]: Case::guest_bash("yes | head -n 1; echo ${PIPESTATUS[@]}");
    broken_pipe_ignored [basic]: Case::guest_bash("trap '' PIPE; (seq 1 1000000; echo $? >&2) 2>err | head -n 1; cat err | tail -n 1");
    here_document [basic]: Case::guest("x=1; cat <<END\nline $x $(echo two)\nEND\ncat <<'END'\n$x\nEND\n");
    here_document_large [basic]: Case::guest_bash("cat <<END | cksum\n$(seq 1 30000)\nEND\n");
    here_string [basic]: Case::guest_bash("tr a-z A-Z <<<'here string'");
    command_substitution [basic]: Case::guest("a=$(seq 1 5 | tail -n 1); b=`echo x$(echo y)`; echo $a $b; c=$(exit 3); echo $?");
    process_substitution [basic]: Case::guest_bash(script!("shell/process_substitution.sh"));
    subshell_status [basic]:
        Case::guest("(exit 5); echo $?; (kill -TERM $(sh -c 'echo $PPID')); echo $?; ! (false); echo $?; (cd /; pwd); pwd")
        .stderr("Terminated");
    functions_and_arithmetic: Case::guest("f() { [ $1 -le 1 ] && echo 1 && return; echo $(($1 * $(f $(($1 - 1))))); }; f 6");
    trap_exit [basic]: Case::guest("trap 'echo bye' EXIT; echo hello; exit 3").exits(3);
    trap_signal [basic]: Case::guest(script!("shell/trap_signal.sh")).exits(9);
    /// A trapped signal interrupts the shell's `wait`. The test sends the signal only once `sh` is in
    /// `sigsuspend`, because an earlier signal would not interrupt the `wait`.
    trap_in_wait: Case::guest(script!("shell/trap_in_wait.sh"));
    trap_of_child: Case::guest_bash("exec 2> /dev/null; set -m; trap 'echo child' CHLD; true & wait; trap - CHLD; echo end");
    background_and_wait [basic]: Case::guest("(exit 3) & a=$!; (exit 4) & b=$!; wait $b; echo $?; wait $a; echo $?; wait; echo $?");
    many_background [basic]: Case::guest(script!("shell/many_background.sh"));
    wait_any: Case::guest_bash("sleep 30 & a=$!; (exit 6) & wait -n; echo $?; kill $a; wait $a; echo $?");
    /// A guest shell gets the right exit status for a child that it kills.
    ///
    /// The script calls `wait` only after the child has disappeared, to make the output deterministic. dash
    /// prints "Killed" if the child dies during `wait`, but otherwise reaps it silently.
    kill_child: Case::guest(script!("shell/kill_child.sh")).stderr("No such process");
    kill_group: Case::guest_bash(script!("shell/kill_group.sh")).stderr("Terminated");
    /// A signal to a process group also kills children that are just being forked. A survivor would keep the
    /// output pipe open and hang the test.
    ///
    /// The test uses Python because bash and perl can themselves lose such a signal. A child of bash can lose
    /// it between `fork` and `exec`. A child of perl misses a signal that arrives while perl has signals
    /// blocked for `fork`.
    kill_groups: Case::guest("python3 groups.py | uniq -c")
        .file("groups.py", GROUPS)
        .tools(&["python3"]);
    /// `/proc` shows state `T` once the main thread has stopped, but the shell is notified only when all of
    /// the deputy's threads have.
    stop_and_continue: Case::guest_bash(script!("shell/stop_and_continue.sh")).stderr("sleep 60");
    /// `/dev/stdin` and `/dev/stdout` reopen a regular file with an independent offset.
    standard_streams_by_name: Case::home_bash(script!("shell/standard_streams_by_name.sh"));
    /// A guest shell consumes only its own lines from a pipe that it shares with home's shell and with its
    /// children.
    standard_input_shared [basic]: Case::home_bash(script!("shell/standard_input_shared.sh"));
    /// A guest `sh` reads its script from a pipe. The test uses `cat` to write the whole script at once. A
    /// bash builtin would write line by line, so the amount that `sh` reads would depend on timing.
    script_from_a_pipe: Case::home_bash(script!("shell/script_from_a_pipe.sh")).stderr("words: not found");
    /// Lines that several guests write to the same standard output stay intact, even if that output is read
    /// slowly.
    standard_output_shared [basic]: Case::home_bash(script!("shell/standard_output_shared.sh"));
    standard_output_full: Case::home_bash(script!("shell/standard_output_full.sh"));
    /// While a guest runs an executable, opening it for writing at home fails with `ETXTBSY`.
    ///
    /// The test waits for the guest to start by polling `/proc`. It cannot simply retry the open, because an
    /// open for writing could prevent home from write-protecting the file.
    written_program: Case::home_bash(script!("shell/written_program.sh"));
    /// When a guest invokes `afield run`, the new program runs on that guest's node.
    afield_in_afield [basic]: Case::home_bash("$AF sh -c \"$AF sh -c 'echo in it; exit 5'; echo \\$?\"");
    /// A job sees its caller's mount namespace, even if home's agent daemon was started in another one.
    other_mounts: Case::home_bash(script!("shell/other_mounts.sh")).tools(&["unshare"]);
    nested_shells [basic]: Case::guest("sh -c 'sh -c \"sh -c \\\"exit 42\\\"; echo \\$?; exit 43\"; echo $?; exit 44'; echo $?");
    exec_replaces [basic]: Case::guest("echo before; exec sh -c 'echo $0 $1; exit 5' zero one").exits(5);
    /// An ignored signal does not make a guest's `execve` fail. The signal arrives while the `execve` is
    /// waiting for home to close a locked file.
    exec_while_signalled: Case::home_bash(script!("shell/exec_while_signalled.sh"))
        .setup(script!("shell/exec_while_signalled_setup.sh")).tools(&["perl"]);
    exec_redirects [basic]:
        Case::guest("exec 3>out 4<>rw; echo three >&3; echo four >&4; exec 3>&-; cat out rw; echo x >&3; echo $?")
        .stderr("Bad file descriptor");
    many_descriptors [basic]: Case::guest_bash(script!("shell/many_descriptors.sh"));
    read_lines [basic]: Case::guest("while read -r a b; do echo \"$b-$a\"; done").stdin("1 one\n2 two\n3 three\n");
    read_exactly [basic]: Case::guest("read a; sh -c 'read b; echo child $b'; read c; echo $a $c; cat").stdin("1\n2\n3\n4\n5\n");
    glob [basic]: Case::guest("touch a1 a2 b1 .h 'sp ace'; echo *; echo a*; echo [!a]*; echo .*; echo no*pe");
    echo_of_parents [basic]: Case::guest("[ $PPID -gt 0 ] && [ $(sh -c 'echo $PPID') = $$ ] && echo the parent is the parent");
    own_pid_in_proc: Case::guest(script!("shell/own_pid_in_proc.sh"));
    test_files: Case::guest(script!("shell/test_files.sh"));
    /// A new process starts with zero CPU times, whatever its parent has used. The cost of `fork` is not
    /// tested.
    times_of_children: Case::guest_bash(script!("shell/times_of_children.sh"));
    big_environment [basic]: Case::guest_bash(script!("shell/big_environment.sh"));
    long_argument_list [basic]: Case::guest_bash(script!("shell/long_argument_list.sh"));
    xargs [basic]: Case::guest("seq 1 1000 | xargs -n 50 -P 4 sh -c 'echo $#' x | sort | uniq -c");
    tee_and_fifo [basic]: Case::guest("mkfifo p; (tr a-z A-Z < p > out) & seq 1 5 | sed 's/^/line/' > p; wait; cat out");
    sleep_zero: Case::guest("sleep 0; timeout 0.2 sleep 30; echo $?; timeout -s KILL 0.2 sleep 30; echo $?").stderr("Killed");
    date_within: Case::guest("a=$(date +%s); b=$(date +%s); [ $((b - a)) -le 5 ] && TZ=UTC date -d @0");
    dd_blocks [basic]: Case::guest(script!("shell/dd_blocks.sh"));
    awk_and_system: Case::guest(script!("shell/awk_and_system.sh"));
    find_exec [basic]: Case::guest(script!("shell/find_exec.sh"));
}
