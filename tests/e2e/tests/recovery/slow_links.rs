//! Keys, transfers and their progress on a slow link. The link's unit tests cover the timing, in simulated time.

use std::time::Duration;

use afield_e2e::{Arena, Ended, Mode, Pair, Session, modes, require};
use serde_json::Value;

modes! {
    keys in keys_reach_readline_and_the_programs_after_it [remote];
    unread in a_key_that_is_only_awaited_stays_at_home [remote];
    progress in progress_is_shown_and_removed [remote];
    contained in progress_of_a_contained_job_is_on_the_screen [remote];
    intact in paced_transfers_arrive_intact [remote];
}

fn start(mode: Mode, bytes_per_second: u64) -> Arena {
    let mut arena = Arena::with_node(mode);
    arena.shorten_timer("progress");
    arena.start_slow_link(Duration::from_millis(1), Some(bytes_per_second));
    arena
}

fn keys(mode: Mode) {
    let pair = Pair::open(mode, &Session::bash(), &["bash"]);
    // Readline must take nothing beyond its line.
    pair.line("stty -icrnl; echo set $((1))", "set 1\n$");
    pair.keys("head -c 5 | tr a-z A-Z; echo\nahead");
    pair.until("AHEAD\n$");

    let shortcuts = pair.arena.json(&["explain", "--shortcuts", "--json"]);
    let keys = shortcuts
        .as_array()
        .expect("an array")
        .iter()
        .find(|shortcut| shortcut["name"] == "keys");
    let hits = keys.and_then(|keys| keys["hits"].as_object()?.values().next()?.as_u64());
    assert!(hits > Some(40), "{keys:?}");

    // A signal and a move each interrupt the wait for a key.
    pair.keys("dropped");
    pair.until_row("$ dropped");
    pair.until_ready("bash");
    pair.keys("\x03");
    pair.until_row("$");
    pair.keys("echo mov");
    pair.until_row("$ echo mov");
    let pid = pair.afield.pid().to_string();
    pair.arena
        .run(&pair.arena.afield(&["move", &pid, "home"]))
        .expect_exit(0);
    pair.keys("ed $((1))\n");
    pair.until("moved 1\n$");

    pair.keys("exit 3\n");
    assert_eq!(pair.end(), Ended::Exit(3));
}

fn unread(mode: Mode) {
    let pair = Pair::open(mode, &Session::home_bash().with_program("unread_key"), &["bash"]);
    pair.line(
        "stty -icanon -echo; echo go $((1)); $AF $BIN/unread_key; echo +$(head -c 1)",
        "go 1",
    );
    pair.keys("abcd");
    pair.until("abc+d\n$");
    pair.keys("exit\n");
    assert_eq!(pair.end(), Ended::Exit(0));
}

fn progress(mode: Mode) {
    let mut arena = start(mode, 1 << 20);
    arena.prepare("head -c 60M /dev/urandom >big");
    let mut job = arena.afield_script("trap 'echo after; read line; exit 3' INT; echo before; cksum big");
    job.environment.push(("TERM".into(), "xterm".into()));
    let terminal = arena.open_terminal(&job, &arena.work(), (24, 100));
    terminal.until("sending big: ");

    let processes = arena.json(&["ps", "--json"]);
    let path = arena.work().join("big");
    let is_upload =
        |transfer: &Value| transfer["path"].as_str() == path.to_str() && transfer["direction"] == "to_node";
    assert!(
        processes
            .as_array()
            .expect("an array")
            .iter()
            .any(|process| is_upload(&process["transfer"])),
        "{processes:#?}"
    );

    terminal.keys("\x03");
    terminal.until("after");
    assert_eq!(
        Vec::from_iter(terminal.text().lines().take(2)),
        ["before", "^Cafter"]
    );
    terminal.keys("\n");
    assert_eq!(terminal.wait().0, Ended::Exit(3));
    arena.expect_clean();
}

fn contained(mode: Mode) {
    let mut arena = start(mode, 1 << 20);
    arena.prepare("head -c 60M /dev/urandom >big");
    let script = "trap 'echo after; read line; exit 3' INT; echo before; cksum big";
    let mut job = arena.afield_script(script);
    if !afield_e2e::is_contained() {
        job.arguments.insert(2, "--contain".into());
    }
    job.environment.push(("TERM".into(), "xterm".into()));
    let terminal = arena.open_terminal(&job, &arena.work(), (24, 100));
    terminal.until("sending big: ");

    terminal.keys("\x03");
    terminal.until("after");
    assert!(!terminal.text().contains("sending"), "{}", terminal.text());
    terminal.keys("\n");
    assert_eq!(terminal.wait().0, Ended::Exit(3));
    arena.expect_clean();
}

/// Reads a file and a pipe, and writes a file, an inherited file and a socket, all at once.
const TRANSFERS: &str = r#"
import socket, subprocess, sys
data, server, run = open('data', 'rb').read(), socket.create_server(('127.0.0.1', 0)), sys.argv[1:]
send = f"""import socket
with socket.create_connection({server.getsockname()}) as peer, open('data', 'rb') as file:
    while block := file.read(8192): peer.sendall(block)"""
jobs = [subprocess.Popen([*run, sys.executable, '-c', send]),
        subprocess.Popen([*run, 'dd', 'if=data', 'of=copy', 'bs=100000']),
        subprocess.Popen(['sh', '-c', 'cat data | "$@" cat >piped', 'sh', *run])]
assert server.accept()[0].makefile('rb').read() == data
assert [job.wait() for job in jobs] == [0, 0, 0]
assert open('copy', 'rb').read() == open('piped', 'rb').read() == data
"#;

fn intact(mode: Mode) {
    require(&["python3"]);
    let mut arena = start(mode, 5 << 20);
    arena.prepare("head -c 3M /dev/urandom >data");

    let mut job = afield_e2e::Job::new(Duration::from_mins(1));
    job.arguments = ["python3", "-c", TRANSFERS].map(Into::into).to_vec();
    job.arguments.extend(arena.prefix());
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}
