//! Checks that process state survives several migrations in a row. Also tests migration under conditions that
//! `state.rs` does not cover.

use afield_e2e::{Arena, Case, Mode, check_with, write_files};

/// Shell helpers for migration tests. `$far` names the node on which guests start. `go PID PLACE...` migrates
/// a process to each named machine in turn, or does nothing if the script runs without afield.
const GO: &str = r#"
far=${AF#*--on }; far=${far%% *}
go() {
    local pid=$1 place why; shift
    [ "$AF" = "$far" ] || for place; do why=$("${AF%% run*}" move $pid $place 2>&1) || echo "$why"; done
}
"#;

fn script(text: &str) -> Case {
    Case::home_bash(&format!("{GO}{text}")).comes_home()
}

/// Runs a test case as an unprivileged user, with two nodes. The first node runs guests at idle scheduling
/// priority, which is afield's default (`priority=idle`).
fn check(name: &str, case: &Case) {
    let mode = Mode::TCP;
    let prepare = |arena: &mut Arena| {
        arena.start_more_nodes(1);
        arena.admit(&format!("{}\n", arena.fingerprint(arena.afield(&[]))));
    };
    check_with(name, case, mode, prepare, |_| Vec::new());
}

#[test]
fn the_idle_policy_of_a_node_stays_there() {
    let text = r#"
        policy() { chrt -p $1 | grep -o 'SCHED_.*'; }
        chrt --batch 0 sleep 100 & a=$!; $AF sleep 100 & b=$!
        for p in $a $b; do await grep -q sleep /proc/$p/comm; done
        go $a $far node2 $far home; go $b node2 home
        policy $a; policy $b; kill $a $b; wait"#;
    check("idle_policy", &script(text));
}

#[test]
fn removed_files_survive_further_moves() {
    let text = r#"
        for probe in data library executable; do
            rm -f out; $BIN/state_memory REMOVED_FILE__$probe > out & p=$!
            await test -s out; go $p node2 $far home node2 home
            kill -PWR $p; wait $p; echo $?; grep -v @ out
        done
        rm -r out probe-*"#;
    check("removed_files", &script(text).with_program("state_memory"));
}

/// The file cannot be opened again, and its watcher must see no `IN_CLOSE_WRITE`.
#[test]
fn a_written_file_stays_open() {
    let text = r#"
        mkfifo in; $BIN/moved_files < in > out & p=$!
        seq 20000 > input; exec 3> in; await test -s out
        go $p $far; chmod 444 output; go $p node2 home
        echo >&3; wait $p; echo $?; rm in"#;
    check("written_file", &script(text).with_program("moved_files"));
}

#[test]
fn an_unreadable_sibling_keeps_sharing_the_offset() {
    let text = r#"
        mkfifo first second
        {
            python3 -c 'import ctypes, os; ctypes.CDLL(None).prctl(4, 0, 0, 0, 0); open("second").read(); os.write(5, b"sibling")' &
            sh -c 'read line < first; echo moved >&5' & p=$!
        } 5> log
        exec 3> first 4> second; go $p $far
        echo >&3; wait $p; exec 4>&-; wait; rm first second"#;
    check("unreadable_sibling", &script(text).tools(&["python3"]));
}

/// Starts `stopped_waits`, runs `before`, and then stops, continues and moves the program.
fn check_stopped_wait(kind: &str, before: &str) {
    afield_runner::require_x86_64("the system call poll");
    let text = format!(
        r#"
        mkfifo in out; $BIN/stopped_waits {kind} < in > out & p=$!
        state() {{ await grep -q "^State:.$1" /proc/$p/status; }}
        exec 3> in 4< out; read <&4; state S; {before}
        kill -STOP $p; state T; kill -CONT $p; state S; go $p $far
        head -1 <&4; echo >&3; wait $p; rm in out"#
    );
    check(
        &format!("{kind}_wait"),
        &script(&text).with_program("stopped_waits"),
    );
}

#[test]
fn an_unidentified_wait_does_not_end_early() {
    check_stopped_wait("ambiguous", "");
}

#[test]
fn a_wait_does_not_end_with_an_equal_earlier_one() {
    check_stopped_wait("repeated", "go $p $far home; echo >&3; read <&4; state S");
}

#[test]
fn a_stopped_pipeline_moves_piece_by_piece() {
    let text = r#"
        mkfifo in; $AF sh -c 'cat in | tr a-z A-Z' & p=$!
        exec 3> in; await pgrep -P $p -x tr > /dev/null
        all="$p $(pgrep -P $p -x 'cat|tr')"; kill -STOP $all
        for each in $all; do await grep -q '^State:.T' /proc/$each/status; done
        echo text >&3; exec 3>&-
        for each in $all; do go $each node2 home node2; grep State /proc/$each/status; done
        kill -CONT $all; wait $p; echo $?; rm in"#;
    check("stopped_pipeline", &script(text));
}

/// An `expect` script that repeatedly suspends, migrates and resumes an interactive shell's job, which reads
/// the terminal.
const JOB_CONTROL: &str = r#"
log_user 0; set timeout 60
spawn bash --norc -i
expect_after timeout { puts "no answer"; exit 1 }
send "sh -c 'echo \$\$ > pid; exec sed s/^/got-/'\r"
while {![file exists pid]} { after 20 }
foreach place {node2 first home} {
    send "$place\r"; expect got-$place
    send "\032"; expect Stopped
    puts [exec bash -c "go \$(cat pid) \${$place:-$place}"]
    send "jobs\r"; expect -re {Stopped.*\n}
    send "fg\r"; expect -re {sed.*\n}
}
send "end\r"; expect got-end
send "\004"; expect -re {[$#] $}
send "exit\r"; expect eof; puts [lindex [wait] 3]
"#;

#[test]
fn ctrl_z_move_fg() {
    let case = script("export AF far first=$far; export -f go; expect session; rm pid")
        .file("session", JOB_CONTROL)
        .tools(&["expect"]);
    check("ctrl_z", &case);
}

/// `SIGTRAP` kills a guest, which migrates home with the signal pending in order to dump core.
#[test]
fn sigtrap_ends_a_process() {
    let text =
        "ulimit -c 8; { $AF sh -c 'kill -TRAP $$; echo survived'; } 2> /dev/null; echo $?; rm -f core*";
    check("sigtrap", &script(text).dumps_core());
}

#[test]
#[ignore = "long run"]
fn java_with_an_unpacked_library() {
    let setup = r#"
        echo 'int Java_Main_next(void) { static int count; return ++count; }' | cc -shared -fPIC -x c -o lib.so -
        echo 'import java.io.File; public class Main { static native int next();
            public static void main(String[] a) throws Exception {
                var library = new File("lib.so"); System.load(library.getAbsolutePath()); next(); library.delete();
                while (!new File("enough").exists()) Thread.sleep(20);
                System.out.println(next()); } }' > Main.java; javac Main.java"#;
    let text =
        "java Main & p=$!; await test ! -e lib.so; go $p node2 $far home; : > enough; wait $p; echo $?";
    check(
        "java_library",
        &script(text).setup(setup).tools(&["javac"]).seconds(300),
    );
}

#[test]
fn cpu_time_survives_further_moves() {
    let text = r#"
        probe() {
            rm -f out; $BIN/state_process $1 > out & p=$!
            await test -s out; go $p "${@:2}"
            kill -PWR $p; wait $p; echo $?; grep -v @ out
        }
        probe CPU_CLOCKS node2 home $far node2 home
        probe CPU_CLOCKS__busy node2 home node2 home
        probe USAGE node2 $far node2
        rm -r out probe-*"#;
    check("cpu_time", &script(text).with_program("state_process"));
}

/// `RLIMIT_CPU` includes the CPU time that a guest used before migrating. The test program uses too little
/// time on its new node for that kernel to send `SIGXCPU`. It then sleeps until afield sends the signal.
#[test]
#[ignore = "long run"]
fn the_cpu_limit_includes_time_on_earlier_machines() {
    let text = concat!(
        write_files!("moved_state/", "cpu_limit.py"),
        "
        mkfifo in; python3 cpu_limit.py < in > out & p=$!
        exec 3> in; await test -s out; go $p node2; echo >&3
        wait $p; cat out; rm in out"
    );
    check("cpu_limit", &script(text));
}
