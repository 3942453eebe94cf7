//! Network outages between home and the node. A build, a pipeline and an editor survive outages of 1, 20 and
//! 90 seconds, and a job starts during one.

use std::time::{Duration, Instant};

use afield_e2e::samples::PROJECT;
use afield_e2e::{Arena, Ended, Job, Mode, require, script};

/// Rebuilds in a loop until the file `enough` exists.
const BUILD: &str = "while [ ! -e enough ]; do make -B -s -j2 -C p || exit 9; done; p/program; exit 3";

/// A pipeline with both ends at home and a guest in the middle that modifies each line.
const PIPELINE: &str = script!("outages/pipeline.sh");

#[test]
#[ignore = "long run"]
fn tcp() {
    require(&["make", "cc", "vim"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("120");
    arena.start_node();
    arena.prepare(PROJECT);
    let mut build = arena.afield_script(BUILD);
    let mut pipeline = Job::new(Duration::ZERO);
    pipeline.arguments = ["bash", "-c", PIPELINE, "pipeline"].map(Into::into).to_vec();
    pipeline.arguments.extend(arena.prefix());
    let mut editor = Job::new(Duration::ZERO);
    editor.arguments = arena.prefix();
    let words = ["vim", "-u", "NONE", "-N", "-i", "NONE", "-n", "text"];
    editor.arguments.extend(words.map(Into::into));
    editor.environment.push(("TERM".into(), "xterm".into()));
    for job in [&mut build, &mut pipeline, &mut editor] {
        job.timeout = Duration::from_mins(10);
    }
    let (build, pipeline) = (arena.start(&build), arena.start(&pipeline));
    let editor = arena.open_terminal(&editor, &arena.work(), (24, 80));
    editor.until("text");
    for seconds in [1, 20, 90] {
        editor.keys(&format!("obefore {seconds}\x1b"));
        arena.set_network_up(false);
        // The user keeps typing during the outage.
        editor.keys(&format!("oduring {seconds}\x1b"));
        std::thread::sleep(Duration::from_secs(seconds));
        arena.set_network_up(true);
        editor.keys(&format!(":redraw! | echo \"after\" {seconds} * 7\r"));
        editor.until(&format!("after {}", seconds * 7));
    }
    editor.keys(":wq\r");
    let (ended, _) = editor.wait();
    assert_eq!(ended, Ended::Exit(0));
    let text = std::fs::read_to_string(arena.work().join("text")).expect("the editor has written it");
    let lines = [1, 20, 90].map(|seconds| format!("before {seconds}\nduring {seconds}\n"));
    assert_eq!(text, format!("\n{}", lines.concat()));
    arena.write("enough", "");
    build.wait().expect_exit(3);
    pipeline.wait().expect_exit(0);
    arena.expect_clean();
}

/// Tests starting a job while its node is unreachable. If an earlier job is still running on that node, the
/// new job shows a notice and waits. Otherwise the new job fails.
#[test]
#[ignore = "long run"]
fn a_job_begins_without_contact() {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.start_node();
    let mut other = arena.start(&arena.afield_script("echo up; exec sleep 1000"));
    other.until_output("up");
    arena.set_network_up(false);
    until_lost(&arena);
    let terminal = arena.open_terminal(&arena.afield_script("exit 3"), &arena.work(), (24, 80));
    terminal.until("no contact for");
    arena.set_network_up(true);
    assert_eq!(terminal.wait().0, Ended::Exit(3));
    let pid = rustix::process::Pid::from_raw(other.pid()).expect("a child's");
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("it has not been waited for");
    other.wait().expect_signal(15);

    arena.set_network_up(false);
    until_lost(&arena);
    let outcome = arena.run(&arena.afield_script("exit 3"));
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("cannot reach node"),
        "{}",
        outcome.message()
    );
    arena.set_network_up(true);
    arena.run(&arena.afield_script("exit 4")).expect_exit(4);
    arena.expect_clean();
}

/// Waits until home reports that it has lost contact with the node.
fn until_lost(arena: &Arena) {
    let until = Instant::now() + Duration::from_secs(30);
    loop {
        let status = arena.run(&arena.afield(&["agent", "status"]));
        if status.output().contains("no contact for") {
            return;
        }
        assert!(Instant::now() < until, "{}", status.output());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A login that, while the file `expired` exists, prints a long link and waits.
const GATE: &str = r#"cd "${0%/*}"; echo $$ > login
    [ ! -e expired ] || printf 'Visit https://sso.invalid/%0600d-end\nand enter CODE\n' 0 >&2
    while [ -e expired ]; do sleep 0.05; done; exec sh"#;

#[test]
fn a_reconnection_is_announced_and_shows_its_link() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.set_grace("600");
    let gate = arena.work().join("gate");
    std::fs::write(&gate, GATE).unwrap();
    let config = format!("[node.box]\noptions = 'priority=normal'\ncommand = ['sh', {gate:?}]\n");
    arena.write("config.toml", config);

    let script = "echo begun; while [ ! -e go ]; do sleep 0.1; done";
    let job = arena.afield(&["--config=config.toml", "run", "--on=box", "sh", "-c", script]);
    let (terminal, mut unattended) = (
        arena.open_terminal(&job, &arena.work(), (24, 1000)),
        arena.start(&job),
    );
    terminal.until("begun");
    unattended.until_output("begun");

    arena.prepare(": > expired; kill -KILL $(cat login)");
    for text in ["the job continues", "afield reconnects", "0-end", "enter CODE"] {
        terminal.until(text);
    }
    arena.prepare("rm expired; : > go");

    assert_eq!(terminal.wait().0, Ended::Exit(0));
    let outcome = unattended.wait();
    outcome.expect_exit(0);
    assert_eq!(
        outcome.message().matches("0-end").count(),
        1,
        "{}",
        outcome.message()
    );
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    arena.expect_clean();
}
