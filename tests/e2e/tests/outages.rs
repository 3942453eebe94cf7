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
    let mode = Mode::TCP;
    require(&["make", "cc", "vim"]);
    let mut arena = Arena::new(mode);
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
        job.timeout = Duration::from_secs(600);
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
    std::fs::write(arena.work().join("enough"), "").expect("the test's own directory");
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
