//! Shell features: pipelines, substitutions, here-documents, subshells, traps and jobs.

use afield_e2e::{Case, cases};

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
    nothing [everywhere]: Case::guest("true");
    pipeline [everywhere]: Case::guest("printf 'c\nb\na\n' | sort | tr a-z A-Z");
    identity [everywhere]: Case::guest("id; id -u -r; pwd; umask; hostname; uname -a; echo \"$HOME $USER\"");
    files_of_its_own [everywhere]: Case::guest("mkdir d; echo x > d/f; chmod 600 d/f; ls -l d | tail -n +2 | cut -c1-10; cat d/f; rm -r d; ls");
}

cases! {
    long_pipeline: Case::guest("seq 1 20000 | grep -v 7 | sed 's/^/n/' | sort -r | head -n 100 | md5sum | cut -c1-32");
    pipeline_of_much: Case::guest("head -c $((4 * SCALE))M /dev/zero | tr '\\0' x | cat | wc -c");
    pipe_status: Case::guest_bash("false | true | exit 3; echo ${PIPESTATUS[@]}; set -o pipefail; false | true; echo $?");
    broken_pipe: Case::guest_bash("yes | head -n 1; echo ${PIPESTATUS[@]}");
    broken_pipe_ignored: Case::guest_bash("trap '' PIPE; (seq 1 1000000; echo $? >&2) 2>err | head -n 1; cat err | tail -n 1");
    here_document: Case::guest("x=1; cat <<END\nline $x $(echo two)\nEND\ncat <<'END'\n$x\nEND\n");
    here_document_large: Case::guest_bash("cat <<END | cksum\n$(seq 1 30000)\nEND\n");
    here_string: Case::guest_bash("tr a-z A-Z <<<'here string'");
    command_substitution: Case::guest("a=$(seq 1 5 | tail -n 1); b=`echo x$(echo y)`; echo $a $b; c=$(exit 3); echo $?");
    process_substitution: Case::guest_bash("diff <(seq 1 5) <(seq 2 6); seq 1 3 | tee >(sort -r > r; : > done) > o; until [ -e done ]; do :; done; cat o r; rm done");
    subshell_status: Case::guest("(exit 5); echo $?; (kill -TERM $(sh -c 'echo $PPID')); echo $?; ! (false); echo $?; (cd /; pwd); pwd").stderr("Terminated");
    functions_and_arithmetic: Case::guest("f() { [ $1 -le 1 ] && echo 1 && return; echo $(($1 * $(f $(($1 - 1))))); }; f 6");
    trap_exit: Case::guest("trap 'echo bye' EXIT; echo hello; exit 3").exits(3);
    trap_signal: Case::guest("trap 'echo got usr1' USR1; kill -USR1 $$; echo after; trap - USR1; trap 'echo term; exit 9' TERM; kill $$; echo never").exits(9);
    /// A trapped signal interrupts the shell's `wait`. The test sends the signal only once `sh` is in
    /// `sigsuspend`, because an earlier signal would not interrupt the `wait`.
    trap_in_wait: Case::guest("mkfifo go; trap 'echo usr1' USR1; p=$$; (until grep -q suspend /proc/$p/wchan; do :; done; kill -USR1 $p; read x < go) & wait $!; echo $?; echo > go; wait; echo done");
    trap_of_child: Case::guest_bash("exec 2> /dev/null; set -m; trap 'echo child' CHLD; true & wait; trap - CHLD; echo end");
    background_and_wait: Case::guest("(exit 3) & a=$!; (exit 4) & b=$!; wait $b; echo $?; wait $a; echo $?; wait; echo $?");
    many_background: Case::guest("for i in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20; do (echo $i > f$i) & done; wait; cat f* | sort -n | tr '\n' ' '");
    wait_any: Case::guest_bash("sleep 30 & a=$!; (exit 6) & wait -n; echo $?; kill $a; wait $a; echo $?");
    /// A guest shell gets the right exit status for a child that it kills.
    ///
    /// The script calls `wait` only after the child has disappeared, to make the output deterministic. dash
    /// prints "Killed" if the child dies during `wait`, but otherwise reaps it silently.
    kill_child: Case::guest("sleep 60 & kill $!; while [ -e /proc/$! ]; do :; done; wait $!; echo $?; sleep 60 & kill -9 $!; while [ -e /proc/$! ]; do :; done; wait $!; echo $?; kill -0 $!; echo $?").stderr("No such process");
    kill_group: Case::guest_bash("set -m; (sleep 60 & sleep 60 & wait) & until [ $(pgrep -g $! -c sleep) = 2 ]; do :; done; kill -TERM -- -$!; wait $!; echo $?").stderr("Terminated");
    /// A signal to a process group also kills children that are just being forked. A survivor would keep the
    /// output pipe open and hang the test.
    ///
    /// The test uses Python because bash and perl can themselves lose such a signal. A child of bash can lose
    /// it between `fork` and `exec`. A child of perl misses a signal that arrives while perl has signals
    /// blocked for `fork`.
    kill_groups: Case::guest("python3 groups.py | uniq -c").setup(&format!("cat > groups.py <<'END'\n{GROUPS}END\n")).tools(&["python3"]);
    /// `/proc` shows state `T` once the main thread has stopped, but the shell is notified only when all of
    /// the deputy's threads have.
    stop_and_continue: Case::guest_bash("set -m; sleep 60 & p=$!; kill -STOP $p; until grep -q '^State:.T' /proc/$p/status; do :; done; until jobs -s | grep -q .; do :; done; jobs %1 | tr -s ' '; kill -CONT $p; until jobs -r | grep -q .; do :; done; kill $p; wait $p; echo $?").stderr("sleep 60");
    /// `/dev/stdin` and `/dev/stdout` reopen a regular file with an independent offset.
    standard_streams_by_name: Case::home_bash("seq 3 > in; (read x; $AF cat /dev/stdin; cat) < in; (echo aaaaaa; $AF sh -c 'echo t > /dev/stdout') > out; cat out");
    /// A guest shell consumes only its own lines from a pipe that it shares with home's shell and with its
    /// children.
    standard_input_shared: Case::home_bash("seq 9 | (read a; $AF sh -c 'read b; sh -c \"read c; echo child \\$c\"; read d; echo $b $d'; read e; echo $a $e; $AF cat)");
    /// A guest `sh` reads its script from a pipe. The test uses `cat` to write the whole script at once. A
    /// bash builtin would write line by line, so the amount that `sh` reads would depend on timing.
    script_from_a_pipe: Case::home_bash("printf 'echo one\nread x\nwords to read\necho \"$x\"\ncat\nthe rest\n' > script; cat script | $AF sh; seq 200000 | $AF sort -rn | head -n 3; echo ${PIPESTATUS[@]}; rm script").stderr("words: not found");
    /// Lines that several guests write to the same standard output stay intact, even if that output is read
    /// slowly.
    standard_output_shared: Case::home_bash("(for k in 1 2 3 4; do $AF sh -c 'for i in $(seq $((500 * SCALE))); do echo $0 a line of some length; done' $k & done; wait; echo end) | (while read -r line; do echo \"$line\"; done | sort | uniq -c)");
    standard_output_full: Case::home_bash("$AF head -c 3000000 /dev/zero | dd bs=100 status=none | wc -c; $AF yes | head -n 1; echo ${PIPESTATUS[@]}; ($AF seq 2000; echo home; $AF sh -c 'echo a; echo b >&2; echo c') > f 2>&1; tail -n 5 f; ($AF seq 3) >> f; cksum < f");
    /// While a guest runs an executable, opening it for writing at home fails with `ETXTBSY`.
    ///
    /// The test waits for the guest to start by polling `/proc`. It cannot simply retry the open, because an
    /// open for writing could prevent home from write-protecting the file.
    written_program: Case::home_bash("cp /bin/sleep prog; $AF ./prog 30 & executed() { for e in /proc/[0-9]*/exe; do [ $e -ef prog ] && return; done; }; until executed; do sleep 0.05; done; true 2> /dev/null >> prog; echo $?; kill $!; wait $!; echo $?; until echo >> prog; do sleep 0.01; done 2> /dev/null; echo $?");
    /// When a guest invokes `afield run`, the new program runs on that guest's node.
    afield_in_afield: Case::home_bash("$AF sh -c \"$AF sh -c 'echo in it; exit 5'; echo \\$?\"");
    /// A job sees its caller's mount namespace, even if home's agent daemon was started in another one.
    other_mounts: Case::home_bash("mkdir m; echo outside > m/f; $AF cat m/f; unshare -rm bash -c 'mount -t tmpfs none m; echo inside > m/f; $AF cat m/f; $AF sh -c \"echo made > m/g\"; cat m/g'; ls m").tools(&["unshare"]);
    nested_shells: Case::guest("sh -c 'sh -c \"sh -c \\\"exit 42\\\"; echo \\$?; exit 43\"; echo $?; exit 44'; echo $?");
    exec_replaces: Case::guest("echo before; exec sh -c 'echo $0 $1; exit 5' zero one").exits(5);
    /// An ignored signal does not make a guest's `execve` fail. The signal arrives while the `execve` is
    /// waiting for home to close a locked file.
    exec_while_signalled: Case::home_bash("$AF perl again.pl $((15 * SCALE)) & p=$!; while kill -WINCH $p 2> /dev/null; do sleep 0.001; done; wait $p; echo $?")
        .setup("echo 'use Fcntl q(:flock); $n = shift; $n or exit 7; open F, q(>>f) or die; flock F, LOCK_EX; syswrite F, 1; exec $^X, $0, $n - 1' > again.pl").tools(&["perl"]);
    exec_redirects: Case::guest("exec 3>out 4<>rw; echo three >&3; echo four >&4; exec 3>&-; cat out rw; echo x >&3; echo $?").stderr("Bad file descriptor");
    many_descriptors: Case::guest_bash("for i in {3..200}; do eval \"exec $i>f$i\"; done; for i in {3..200}; do eval \"echo $i >&$i\"; done; cat f* | sort -n | md5sum");
    read_lines: Case::guest("while read -r a b; do echo \"$b-$a\"; done").stdin("1 one\n2 two\n3 three\n");
    read_exactly: Case::guest("read a; sh -c 'read b; echo child $b'; read c; echo $a $c; cat").stdin("1\n2\n3\n4\n5\n");
    glob: Case::guest("touch a1 a2 b1 .h 'sp ace'; echo *; echo a*; echo [!a]*; echo .*; echo no*pe");
    echo_of_parents: Case::guest("[ $PPID -gt 0 ] && [ $(sh -c 'echo $PPID') = $$ ] && echo the parent is the parent");
    own_pid_in_proc: Case::guest("[ $(readlink /proc/self/cwd) = \"$PWD\" ] && [ -d /proc/$$ ] && tr '\\0' ' ' < /proc/$$/cmdline | cut -c1-20");
    test_files: Case::guest("mkfifo p; ln -s nowhere l; mkdir d; :>f; for x in p l d f n /dev/null; do for t in b c d e f g h k L p r s S u w x; do [ -$t $x ] && printf %s $t; done; echo \" $x\"; done");
    /// A new process starts with zero CPU times, whatever its parent has used. The cost of `fork` is not
    /// tested.
    times_of_children: Case::guest_bash("i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done; times | head -n 1 | grep -c '^0m0.0.*s 0m0.0'; times | tail -n 1; ( i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done ); times | tail -n 1; times > t; tail -n 1 t | grep -c '^0m0.0'; rm t");
    big_environment: Case::guest_bash("for i in {1..500}; do printf -v V$i %0200d $i; export V$i; done; env | grep ^V | sort | md5sum; sh -c 'echo ${#V500}'");
    long_argument_list: Case::guest_bash("printf '%s\n' {1..40000} | wc -l; /bin/echo {1..20000} | md5sum; /bin/echo $(printf %0200000d 1) 2>&1 | cut -c1-60");
    xargs: Case::guest("seq 1 1000 | xargs -n 50 -P 4 sh -c 'echo $#' x | sort | uniq -c");
    tee_and_fifo: Case::guest("mkfifo p; (tr a-z A-Z < p > out) & seq 1 5 | sed 's/^/line/' > p; wait; cat out");
    sleep_zero: Case::guest("sleep 0; timeout 0.2 sleep 30; echo $?; timeout -s KILL 0.2 sleep 30; echo $?").stderr("Killed");
    date_within: Case::guest("a=$(date +%s); b=$(date +%s); [ $((b - a)) -le 5 ] && TZ=UTC date -d @0");
    dd_blocks: Case::guest("dd if=/dev/zero bs=1000 count=5 2>/dev/null | dd bs=512 iflag=fullblock 2>&1 >/dev/null | head -n 1 | cut -d+ -f1");
    awk_and_system: Case::guest("awk 'BEGIN { system(\"echo sub\"); \"echo pipe\" | getline x; print x; print \"b\\na\" | \"sort\"; exit 3 }'; echo $?");
    find_exec: Case::guest("mkdir -p a/b; touch a/1 a/b/2; find a -type f -exec sh -c 'echo $# $0' {} + | sort; find a -name '[0-9]' -delete -print | sort; find a -empty");
}
