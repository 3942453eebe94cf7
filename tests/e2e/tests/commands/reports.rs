//! Tests of the status line, summaries, timelines, the event log and `afield top`.

use std::time::{Duration, Instant};

use afield_e2e::{Arena, Backoff, Job, Mode, Terminal, write_files};
use serde_json::Value;

const BOUND: Duration = Duration::from_mins(2);

/// The text with which afield's status line on the terminal begins.
const STATUS: &str = "afield 0:";

/// Shell functions for the test scripts. `sent NAME COMMAND…` repeats a command until program `NAME` has
/// started on a node. Repeating is needed because afield uses a node only once it is connected and has a free
/// CPU.
const FUNCTIONS: &str = r#"
logged() { afield log | grep -E "^ *[0-9]+ [0-9:]+ $1" >/dev/null; }
sent() { until "${@:2}"; logged "start +[0-9]+ on [a-z]+: [^ ]*$1"; do :; done; }
export -f await _report _diagnose logged sent
export AFIELD_STAY=bash,sh,grep,sleep,make,cc,python3,seq,stty
"#;

fn script(arena: &Arena, script: &str) -> Job {
    let mut job = Job::new(BOUND);
    let script = format!("PATH={}:$PATH\n{FUNCTIONS}{script}", arena.bin().display());
    job.arguments.extend(["bash", "-ec", &script].map(Into::into));
    job
}

fn run(arena: &Arena, text: &str) -> String {
    let outcome = arena.run(&script(arena, text));
    outcome.expect_exit(0);
    outcome.output()
}

/// Opens an interactive shell on a terminal of 80 by 24, after running `setup`.
fn shell(arena: &Arena, setup: &str) -> Terminal {
    let job = script(
        arena,
        &format!("{setup}\nTERM=xterm HISTFILE= PS1='ready> ' exec bash --norc -i"),
    );
    let terminal = arena.open_terminal(&job, &arena.work(), (24, 80));
    terminal.until("ready>");
    terminal
}

#[track_caller]
fn until(terminal: &Terminal, holds: impl Fn(&str) -> bool) {
    let (deadline, mut pace) = (Instant::now() + BOUND, Backoff::new());
    while !holds(&terminal.text()) {
        assert!(Instant::now() < deadline, "the screen is\n{}", terminal.text());
        pace.pause();
    }
}

/// Checks that afield's status line is gone and that the shell can use all `rows` of the terminal again, then
/// exits the shell.
fn close(mut arena: Arena, terminal: Terminal, rows: usize) {
    until(&terminal, |screen| !screen.contains(STATUS));
    terminal.keys("kill $(jobs -p); wait; seq 50; stty size\r");
    terminal.until(&format!("50\n{rows} 80\nready>"));
    assert_eq!(terminal.text().lines().count(), rows);
    terminal.keys("exit\r");
    terminal.wait();
    arena.expect_clean();
}

#[test]
fn three_commands_lead_to_a_spread_build_with_a_summary() {
    let arena = Arena::with_node(Mode::EMBEDDED);
    let terminal = shell(
        &arena,
        r#"export AFIELD_GO=cc1 there="env HOME=$PWD/n XDG_CONFIG_HOME=$PWD/n AFIELD_RUNTIME_DIR=$PWD/r"
        echo 'int main() { return 0; }' >a.c
        printf 'SHELL=bash\nall:\n\t@sent cc1 cc -o a a.c; ./a && echo built; read key\n' >Makefile"#,
    );
    terminal.keys("$there afield node --invite --listen 127.0.0.1:0 --options priority=normal >line &\r");
    run(&arena, "await test -s line");
    terminal.keys("afield node add big $(<line) && afield run --spread make\r");
    terminal.until("the default node");
    terminal.keys("n\r");
    terminal.until("built");
    terminal.until(" at home, 0 on big | ");
    terminal.keys("\r");
    terminal.until("iB received");
    let screen = terminal.text();
    assert!(
        screen.contains(" programs: ") && !screen.contains(" 0 on big"),
        "{screen}"
    );
    assert!(screen.contains("afield: nodes contributed "), "{screen}");
    close(arena, terminal, 24);
}

#[test]
fn the_status_line_leaves_the_output_intact() {
    let arena = Arena::with_node(Mode::EMBEDDED);
    let terminal = shell(
        &arena,
        r#"mkfifo gate
        cat >job <<'END'
seq 40; printf 'half a '; read <gate; printf 'line\n'
for i in $(seq 30); do printf '\r[%d/30] progress\e[K' $i; sleep 0.04; done; printf '\nlast\n'; read
END"#,
    );
    terminal.keys("afield run --spread --on home bash job\r");
    terminal.until("half a");
    terminal.until(STATUS);
    run(&arena, "echo >gate");
    let numbers: String = (22..=40).map(|number| format!("{number}\n")).collect();
    let expected = format!("{numbers}half a line\n[30/30] progress\nlast\n\n{STATUS}");
    until(&terminal, |screen| screen.starts_with(&expected));
    terminal.resize(30, 80);
    until(&terminal, |screen| {
        screen.lines().position(|line| line.starts_with(STATUS)) == Some(29)
    });
    terminal.keys("\r");
    terminal.until("little was spread: no node");
    close(arena, terminal, 30);
}

#[test]
fn the_status_line_yields_the_terminal() {
    let arena = Arena::with_node(Mode::EMBEDDED);
    let terminal = shell(&arena, write_files!("reports/", "job.py"));
    terminal.keys("afield run --spread --on home python3 job.py\r");
    terminal.until(STATUS);
    terminal.keys("\r");
    until(&terminal, |screen| screen.trim() == "row 24");
    terminal.keys("q");
    // ncurses restores the saved screen, including the old status line, before it restores canonical mode.
    terminal.until("last row reserved");
    terminal.until(STATUS);
    terminal.keys("\x1a");
    terminal.until("Stopped");
    terminal.keys("bg; sleep 1; stty size\r");
    terminal.until("24 80");
    assert!(!terminal.text().contains(STATUS), "{}", terminal.text());
    terminal.keys("fg\r");
    terminal.until(STATUS);
    run(&arena, "kill -KILL -$(<group)");
    terminal.until("Killed");
    terminal.keys("afield run --spread --on home -q sleep 1; echo quiet $?\r");
    terminal.until("echo quiet $?\nquiet 0");
    close(arena, terminal, 24);
}

#[test]
fn a_summary_goes_to_a_pipe_only_on_request() {
    let mut arena = Arena::with_node(Mode::TCP);
    assert_eq!(run(&arena, "afield run --spread sleep 0.7 2>&1"), "");
    let summary = run(
        &arena,
        "afield run --spread --summary sh -c 'sleep 0; sleep 0' 2>&1",
    );
    assert!(
        summary.starts_with("afield: 3 programs: 0 on node, 3 at home\n"),
        "{summary}"
    );
    assert!(
        summary.contains("little was spread: ") && !summary.contains('\x1b'),
        "{summary}"
    );
    assert_eq!(
        run(
            &arena,
            "afield run --spread --timeline no/file echo ran 2>&1 || echo $?"
        ),
        "afield: timeline no/file: No such file or directory\n125\n"
    );
    let explained = run(&arena, "afield explain sleep");
    assert!(explained.contains(": sleep 0"), "{explained}");
    arena.expect_clean();
}

#[test]
fn the_summary_counts_the_descendants_of_a_program_on_a_node() {
    let mut arena = Arena::with_node(Mode::TCP);
    let summary = run(
        &arena,
        r#"cp /bin/sh worker
        echo 'import time
while time.process_time() < 0.2: pass' >burn.py
        AFIELD_GO=worker afield run --spread --summary bash -c 'sent worker ./worker -c "python3 burn.py; :"' 2>&1"#,
    );
    assert!(summary.contains(": 2 on node, "), "{summary}");
    let (_, cpu) = summary.split_once("nodes contributed ").unwrap();
    assert!(
        cpu.split(' ').next().unwrap().parse::<f64>().unwrap() >= 0.19,
        "{summary}"
    );
    arena.expect_clean();
}

#[test]
fn the_timeline_has_lanes_programs_moves_and_waits() {
    let mut arena = Arena::with_node(Mode::TCP);
    let trace = run(
        &arena,
        r#"cp /bin/sh worker
        AFIELD_GO=worker afield run --spread --queue --timeline trace bash -ec '
            sent worker ./worker -c "/bin/echo \"\\\\\"; exit 3"
            sleep 1000 & await logged "place +$! "; await grep -qx sleep /proc/$!/comm
            afield move $! node; afield move $! home; kill $!; wait' >&2
        cat trace"#,
    );
    let trace: Value = serde_json::from_str(&trace).unwrap();
    let events = trace["traceEvents"].as_array().unwrap();
    let find = |pid: u32, name: &str| {
        let is_named = |event: &&Value| event["name"] == name || event["args"]["name"] == name;
        let found = events.iter().filter(is_named).find(|event| event["pid"] == pid);
        found.unwrap_or_else(|| panic!("no {name} in {trace}"))
    };
    for name in [
        "home",
        "CPU 0",
        "bash",
        "wait in the queue",
        "move from node to home",
    ] {
        find(1, name);
    }
    for name in [
        "node",
        "CPU 0",
        "echo",
        "wait for the start on the node",
        "move from home to node",
    ] {
        find(2, name);
    }
    assert_eq!(find(2, "worker")["args"]["status"], "exit 3");
    let bars: Vec<_> = events.iter().filter(|event| event["cat"] == "program").collect();
    assert_eq!(
        bars.iter()
            .filter(|bar| bar["args"]["pid"] == find(2, "sleep")["args"]["pid"])
            .count(),
        3,
        "{trace}"
    );
    let mut free = std::collections::HashMap::new();
    for bar in bars {
        let [lane, start, length] = ["tid", "ts", "dur"].map(|key| bar[key].as_u64().unwrap());
        assert!(free.insert(lane, start + length) <= Some(start), "{bar} overlaps");
    }
    let programs: Value = serde_json::from_str(&run(&arena, "afield explain --json")).unwrap();
    let worker = programs
        .as_array()
        .unwrap()
        .iter()
        .find(|one| one["program"] == "worker");
    assert_eq!(worker.unwrap()["runs_on_nodes"], 1);
    arena.expect_clean();
}

#[test]
fn the_log_tells_the_story_of_each_process() {
    let mut arena = Arena::with_node(Mode::TCP);
    let printed = run(
        &arena,
        r#"story() { await logged "end +$1 "; afield log | sed -nE "s/^ *[0-9]+ [0-9:]+ ([a-z]+) +$1 /\1 /p"; }
        printf '/bin/false "\033[31m" & echo $! >child; wait; kill $$' >job
        afield run --on node sh job & wait $! || :
        story $!; story $(<child) | sed "s/$!/PARENT/"
        afield explain $(<child) | sed -n '1s/[0-9]* //p'
        afield log --json | grep -cE '"signal":15|"exit_code":1,'

        afield run --on node sleep 1000 & await eval "afield ps | grep -q running"
        { afield move $! home; afield move $! node; afield move $! home; } >&2; kill $!; wait
        afield log | awk -v pid=$! '$4 == pid { printf "%s ", $3 }'
        afield explain $! | sed -n '2s/;.*//p'

        afield run --spread sh -c 'sleep 0 & echo $! >child; wait'
        story $(<child) | head -1"#,
    );
    assert_eq!(
        printed,
        "place on node: selected by --on, AFIELD_ON, --queue or a volume: sh job\n\
         start on node: sh job\n\
         end on node: signal 15: sh job\n\
         start on node: forked by PARENT\n\
         exec on node: /bin/false ?[31m\n\
         end on node: exit 1: /bin/false ?[31m\n\
         ended on node\n\
         2\n\
         place start move move move at home\n\
         place at home: listed in `stay`: sleep 0\n"
    );
    arena.expect_clean();
}

#[test]
fn top_and_log_cover_home_and_other_mount_namespaces() {
    let arena = Arena::with_node(Mode::TCP);
    let terminal = shell(&arena, "afield agent start");
    terminal.keys("unshare -cm afield run --on node sleep 1001 &\r");
    terminal.keys("afield run --spread sh -c 'trap \"kill \\$!\" TERM; sleep 1002 & wait' & afield top\r");
    run(
        &arena,
        "await logged 'start .* sleep 1001'; await logged 'place .*: sleep 1002'",
    );
    terminal.until("afield top: 1 node,");
    terminal.keys("t");
    terminal.until("└─ sleep 1002");
    for text in [
        "this machine",
        "CPUs busy",
        "Memory used",
        "Link traffic",
        "sleep 1001",
    ] {
        terminal.until(text);
    }
    for key in ["?", "\x1bOP"] {
        terminal.keys(key);
        terminal.until("this help");
        terminal.keys(" ");
        terminal.until("sleep 1001");
    }
    terminal.keys("q");
    terminal.until("ready>");
    close(arena, terminal, 24);
}
