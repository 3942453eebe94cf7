//! `afield run --spread`: jobs that run at home and place the programs they execute on nodes.

use std::fs;
use std::time::Duration;

use afield_e2e::samples::PROJECT;
use afield_e2e::{Arena, Case, Ended, Job, Mode, cases, modes, require, script};

use crate::common::cgroup::Limit;

/// Builds a test case from a shell script, in which `$S COMMAND` runs a command with `--spread`. Once the
/// node is connected, that command's `awk`, C compiler and `burn` subprocesses run on the node. `burn` is a
/// CPU-bound test script.
fn spread(script: &str) -> Case {
    const BEGIN: &str = script!("spread/begin.sh");
    Case::home(&format!("{BEGIN}\n{script}"))
}

/// Like [`spread`], but `$S` starts its command only once the node takes programs.
fn when_connected(script: &str) -> Case {
    const WAIT: &str = script!("spread/await_node.sh");
    spread(&format!(
        "echo '{WAIT}' > $BIN/wait; S=${{S:+$S sh $BIN/wait}}; {script}"
    ))
}

cases! {
    /// The second program's limit leaves no room for a deputy.
    little_memory: when_connected(r#"$S bash -c 'awk "BEGIN { print 1 }"; ulimit -d 1000; awk "BEGIN { print 2 }"; exit $?'"#);
    programs [basic]: when_connected(script!("spread/programs.sh")).tools(&["awk"]);
    make: when_connected(script!("spread/make.sh")).setup(PROJECT).tools(&["make", "cc"]).seconds(120);
    /// A process that outlives its `--spread` job can still execute programs. afield intercepts `execve` in
    /// such a job, so the call must keep working after the intercepting process exits or is killed.
    left_behind: spread(script!("spread/left_behind.sh")).tools(&["awk"]).no_guest();
}

cases! {
    ends: spread(script!("spread/ends.sh")).stderr("Killed").no_guest();
    /// `afield run --spread` can be nested in another afield job. The test invokes it from another `--spread`
    /// job and from a guest on a node.
    in_another_job: spread(script!("spread/in_another_job.sh"));
    signals: spread(script!("spread/signals.sh")).no_guest();
    /// Under `--spread`, programs start correctly with a custom `argv[0]`, as a script, in another working
    /// directory, through `execveat`, and from a secondary thread.
    ways_to_execute: when_connected(script!("spread/ways_to_execute.sh")).tools(&["awk", "python3"]).seconds(60);
    input [basic]: when_connected(script!("spread/input.sh")).stdin("one\ntwo\nthree\n").setup("seq 5 > f").tools(&["awk"]);
}

modes! {
    over_three_nodes in compilers_on_three_nodes [remote];
    build_tool_on_a_node in a_build_tool_is_recognized_on_a_node [remote];
    node_killed in a_killed_node_is_named [basic_remote];
    interrupted in ctrl_c_ends_all_programs [remote];
    cmake in a_project_with_cmake_and_ninja [long_remote];
}

const BOUND: Duration = Duration::from_mins(1);

/// Builds an `afield run --spread` job for a script. Programs named in `go` are sent to nodes.
fn spread_script(arena: &Arena, go: &str, script: &str) -> Job {
    let mut job = arena.afield(&["run", "--spread", "--verbose", "sh", "-c", script]);
    job.timeout = BOUND;
    job.environment.push(("AFIELD_GO".into(), go.into()));
    job
}

/// Builds a copy of the project. Once all nodes take programs, the compilers start, and wait in an empty header
/// until each node has one.
const GATED_BUILD: &str = r#"set -e
on_all() { for node in node node2 node3; do $A log | grep "start .* on $node: [^ ]*cc1 .*$1" > /dev/null || return 1; done; }
until on_all PROBE; do for i in 1 2 3 4 5 6; do cc -E -DPROBE -xc /dev/null > /dev/null & done; wait; done
cp -r p far; mkdir gates; for file in p/*.c; do mkfifo gates/${file#p/}; done
make -s -C far -j11 'CPPFLAGS=-include ../gates/$<' & make=$!
until on_all gates; do sleep 0.1; done
for gate in gates/*; do : > $gate & done
wait $make; wait; diff -r far native"#;

/// A parallel make with compilers on three nodes produces the same files as natively.
fn over_three_nodes(mode: Mode) {
    require(&["make"]);
    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(2);
    arena.prepare(PROJECT);
    arena.prepare("cp -r p native; make -s -C native -j2");

    let script = format!("A={}; {GATED_BUILD}", arena.bin().join("afield").display());
    let mut job = spread_script(&arena, "cc1", &script);
    job.environment
        .push(("AFIELD_STAY".into(), "afield,cc,grep,make,sleep".into()));
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

/// Tests that home records whether a program on a node executes other programs, as build tools do. A fork
/// without `execve` must not count.
fn build_tool_on_a_node(mode: Mode) {
    // `AFIELD_GO` applies only while the node has capacity. Start blocked copies until one runs there, and
    // release only that one.
    const SCRIPT: &str = r#"
on_node() {
  cp /bin/sh $1
  until p=$($A ps | awk "/ node +running .* [.]\/$1 -c/ { print \$1; exit }"); [ "$p" ]; do ./$1 -c "read x < gate; $2; :" & done
  for other in $(jobs -p); do [ $other = $p ] || { kill -9 $other; wait $other; }; done
  echo > gate; wait $p
}
mkfifo gate; on_node builder /bin/true && on_node forker '(:)'"#;
    require(&["awk"]);
    let mut arena = Arena::with_node(mode);
    let script = format!("A={}{SCRIPT}", arena.bin().join("afield").display());
    let mut job = spread_script(&arena, "builder,forker", &script);
    job.arguments[4] = "bash".into();
    arena.run(&job).expect_exit(0);
    let known = arena.run(&arena.afield(&["explain", "--json"]));
    let known: Vec<serde_json::Value> = serde_json::from_slice(&known.stdout).unwrap();
    for (name, executes) in [("builder", true), ("forker", false)] {
        let program = known.iter().find(|program| program["program"] == name);
        let program = program.unwrap_or_else(|| panic!("{name} is not among {known:?}"));
        assert!(program["home_calls"].is_number(), "it ran at home: {program}");
        assert_eq!(program["executes_others"], executes, "{program}");
    }
    arena.expect_clean();
}

/// A software build to test with `--spread`. The files that it writes to the directory `out` must match those
/// of a native build. `clean` is a script that removes them, and `go` names the programs to run on nodes.
struct Build {
    go: &'static str,
    setup: &'static str,
    build: &'static str,
    clean: &'static str,
}

/// Checksums the build output, excluding the build tools' own files, which contain timestamps.
const SUMS: &str = script!("spread/sums.sh");

/// Build timeout, generous enough for large compilers on a busy machine.
const BUILD_BOUND: Duration = Duration::from_secs(400);

fn compare(mode: Mode, build: &Build) {
    let mut arena = Arena::new(mode);
    let Build {
        go,
        setup,
        build,
        clean,
    } = build;
    let mut native = Job::new(BUILD_BOUND);
    let script = format!("{setup}\n{build}\n{SUMS} > native; test -s native\n{clean}");
    native.arguments = vec!["bash".into(), "-euc".into(), script.into()];
    arena.run(&native).expect_exit(0);
    arena.start_node();
    arena.start_more_nodes(2);
    // A short build could finish before any node is connected. The log gives an expected run time as the reason
    // for a placement, here that of `grep`, only if a node has capacity.
    let connected = format!(
        "until {} log | grep ': [e]xpected ' > /dev/null; do :; done",
        arena.bin().join("afield").display()
    );
    let script = format!("set -e\n{connected}\n{build}\n{SUMS} > spread; diff native spread");
    let mut job = spread_script(&arena, go, &script);
    job.timeout = BUILD_BOUND;
    let outcome = arena.run(&job);
    outcome.expect_exit(0);
    let message = outcome.message();
    // "afield: N programs: A on node, B on node2, C on node3"
    assert!(
        message.contains(" programs: ") && !message.contains(": 0 on node, 0 on node2, 0 on node3"),
        "{message}"
    );
    arena.expect_clean();
}

fn cmake(mode: Mode) {
    require(&["cmake", "ninja"]);
    let build = Build {
        go: "cc1",
        setup: r#"
mkdir p
for i in 1 2 3 4 5 6 7 8; do
  printf '#include <stdio.h>\n#include <stdlib.h>\nint f%d(int x) { return printf("%%d\\n", x * %d + abs(x)); }\n' $i $i > p/f$i.c
  printf 'int f%d(int x);\n' $i >> p/all.h
done
printf '#include "all.h"\nint main(void) { return f1(1) + f2(2) + f8(8) == 0; }\n' > p/main.c
cat > p/CMakeLists.txt <<'END'
cmake_minimum_required(VERSION 3.16)
project(p C)
add_library(l STATIC f1.c f2.c f3.c f4.c f5.c f6.c f7.c f8.c)
add_executable(program main.c)
target_link_libraries(program l)
add_custom_command(OUTPUT said COMMAND program > said DEPENDS program)
add_custom_target(says ALL DEPENDS said)
END
cmake -S p -B out -G Ninja -DCMAKE_BUILD_TYPE=RelWithDebInfo > log"#,
        build: "ninja -C out -j6 > log",
        clean: "ninja -C out -t clean > log",
    };
    compare(mode, &build);
}

/// Spreads a Go build, which runs one compiler process per package, over nodes.
#[test]
#[ignore = "long run: compiles a part of the standard library"]
fn a_project_in_go() {
    require(&["go"]);
    let build = Build {
        go: "compile",
        setup: script!("spread/a_project_in_go.sh"),
        build: "cd g; HOME=$PWD go build -p 6 -trimpath -buildvcs=false -o ../out/program .; cd ..; out/program",
        clean: "rm -r out/program g/.cache",
    };
    let mode = Mode::TCP;
    compare(mode, &build);
}

/// Spreads a cargo build over nodes.
#[test]
#[ignore = "long run"]
fn a_project_in_rust() {
    let setup = script!("spread/a_project_in_rust_setup.sh");
    let cargo = script!("spread/cargo.sh");
    let build = Build {
        go: "rustc",
        setup,
        build: cargo,
        clean: "rm -r out",
    };
    let mode = Mode::TCP;
    compare(mode, &build);
}

/// Returns a script that starts `sleep` processes until one runs on `node`.
///
/// Each process first appends to a file; this side effect keeps afield from rerunning the process if the node
/// is lost. The script also sets `$A` to the afield binary.
fn sleep_until_on(arena: &Arena, node: &str) -> String {
    let afield = arena.bin().join("afield");
    // The pattern must not match this `grep`, or the shell about to execute it, which may be on a node too.
    format!(
        "A={}; until $A ps | grep -q '{node}  *running .* [s]leep 1000$'; do dash -c ': >> log; exec sleep 1000;' & done; ",
        afield.display()
    )
}

/// Kills all processes of a node.
fn kill_node(arena: &Arena, number: usize) {
    let node = arena.node_pids()[number];
    let its = arena.watch().all().into_iter();
    its.filter(|process| process.session == node)
        .for_each(|process| process.kill());
}

/// A program in a `--spread` job exits with status 125 when its node dies. The program's parent sees that
/// status, afield's error message names the node, and the job fails too.
fn node_killed(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(2);
    let script = sleep_until_on(&arena, "node3")
        + "echo up; wait -n; echo first $?; kill $(jobs -p); wait; true; echo again $?";
    let mut job = spread_script(&arena, "dash", &script);
    job.environment.push(("AFIELD_STAY".into(), "sleep".into()));
    job.arguments[4] = "bash".into();
    let mut job = arena.start(&job);
    job.until_output("up");
    kill_node(&arena, 2);
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert_eq!(
        outcome.output(),
        "up\nfirst 125\nagain 0\n",
        "{}",
        outcome.message()
    );
    assert!(
        outcome.message().contains("node3 is gone"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

/// Once a node has been unreachable for a minute, a `--spread` job abandons the programs there that cannot be
/// rerun. It does not wait for the link's much longer reconnection timeout.
#[test]
#[ignore = "long run"]
fn a_silent_node_is_given_up() {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.start_node();
    // Wait until the program has started; otherwise it would fall back to home.
    let begun = "until $A ps | grep -v starting | grep -q 'node .* [s]leep 1000$'; do :; done; ";
    arena.prepare("mkfifo go");
    let rest = "echo up; wait -n; echo first $?; kill $(jobs -p); wait; echo ended; read x < go";
    let script = sleep_until_on(&arena, "node") + begun + rest;
    let mut job = spread_script(&arena, "dash", &script);
    job.environment.push(("AFIELD_STAY".into(), "sleep".into()));
    job.arguments[4] = "bash".into();
    job.timeout = BUILD_BOUND;
    let mut job = arena.start(&job);
    job.until_output("up");
    arena.set_network_up(false);
    job.until_output("ended");
    // The node learns that the programs were abandoned only once the link resumes.
    arena.set_network_up(true);
    let left = arena.watch().until_none(BOUND, |process| process.is_guest());
    assert!(left.is_empty(), "{} guests are left", left.len());
    // Run this only now: a job started without contact replaces the session, whose guests then remain for the
    // grace period.
    arena.run(&arena.afield_script("exit 3")).expect_exit(3);
    arena.prepare("echo > go");
    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert_eq!(outcome.output(), "up\nfirst 125\nended\n", "{message}");
    assert!(message.contains("is gone: no contact for 6"), "{message}");
    arena.expect_clean();
}

/// With more long-running programs than home has CPUs, some are transparently moved to a node.
#[test]
#[ignore = "long run"]
fn long_programs_move_to_a_free_node() {
    let mut arena = Arena::with_node(Mode::TCP);
    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get());
    let burn = format!(
        r#"for i in $(seq {}); do awk "BEGIN {{ for (i = 0; i < 100000000; i++) x += i % $i; print x }}" > $i & done
        wait; cat [0-9]*; rm [0-9]*"#,
        2 * cpus
    );
    let mut native = Job::new(BUILD_BOUND);
    native.arguments = vec!["sh".into(), "-c".into(), burn.clone().into()];
    let native = arena.run(&native);
    let mut job = spread_script(&arena, "nothing", &burn);
    job.timeout = BUILD_BOUND;
    let spread = arena.run(&job);
    spread.expect_exit(0);
    assert_eq!(native.output(), spread.output());
    assert!(
        spread.message().contains("moved while running"),
        "{}",
        spread.message()
    );
    arena.expect_clean();
}

/// A long-running program migrates home from a slow node once home becomes idle. The program is the last one
/// left in its job, and its output must not change.
#[test]
#[ignore = "long run"]
fn a_long_program_comes_home_from_a_slow_node() {
    let (Some(home), Some(node)) = (Limit::cpu("home", 90), Limit::cpu("node", 25)) else {
        afield_runner::skip("control groups cannot be created");
    };
    // The job enters its control group itself, which needs root.
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    let pid = arena.node_pid().expect("a node");
    fs::write(node.processes(), pid.to_string()).expect("a control group");
    let run = |script: &str| {
        let mut job = spread_script(&arena, "nothing", script);
        let processes = home.processes().to_string_lossy().into_owned();
        let enter = ["sh", "-c", "echo $$ > $0; exec \"$@\"", &processes];
        job.arguments.splice(0..0, enter.map(Into::into));
        job.timeout = BUILD_BOUND;
        let outcome = arena.run(&job);
        outcome.expect_exit(0);
        outcome
    };
    // This run teaches the planner that the program is long-running.
    let burn = r#"awk "BEGIN { for (i = 0; i < 100000000; i++) x += i % 7; print x }""#;
    let expected = run(burn);
    // Start more copies than home has CPUs, so that one goes to the node, then kill the others.
    let spread = run(&format!(
        r#"for name in a b c d; do {burn} > $name & echo $! > $name.pid; done
        until P=$({} ps | sed -n 's/^ *\([0-9]*\) node .*BEGI[N].*/\1/p') && [ "$P" ]; do :; done
        kill $(cat *.pid | grep -vx $P); wait; cat $(grep -lx $P *.pid | sed 's/.pid//'); rm a* b* c* d*"#,
        arena.bin().join("afield").display()
    ));
    let message = spread.message();
    assert_eq!(expected.output(), spread.output(), "{message}");
    assert!(message.contains("; 1 process moved while running"), "{message}");
    arena.expect_clean();
}

/// Ctrl-C ends a spread job on all nodes.
fn interrupted(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(2);
    let script = sleep_until_on(&arena, "node3") + "echo up $((1)); wait";
    let terminal = arena.open_terminal(&spread_script(&arena, "dash", &script), &arena.work(), (24, 80));
    terminal.until("up 1");
    terminal.keys("\x03");
    let (ended, trouble) = terminal.wait();
    assert!(matches!(ended, Ended::Signal { number: 2, .. }), "{ended}");
    assert!(trouble.is_empty(), "{trouble:?}");
    arena.expect_clean();
}
