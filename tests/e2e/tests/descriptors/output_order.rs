//! Tests that a guest's output arrives at home before anything that the guest does afterwards.

use afield_e2e::{Arena, Mode, require, script};

/// Each `chdir` makes home hold the next output until the deputy has changed its directory too.
const SCRIPT: &str = r#"cat > reader.py <<'END'
import os, select, signal, subprocess
WRITER = """
import os, signal, sys
for round in range(300):
    os.chdir(('/', '/usr')[round % 2])
    os.write(1, b'x')
    os.kill(int(sys.argv[1]), signal.SIGUSR1)
    os.read(0, 1)
"""
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
command = ['afield', 'run', '--stay', '--on', 'node', '/usr/bin/python3', '-c', WRITER, str(os.getpid())]
late = 0
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as writer:
    for _ in range(300):
        signal.sigwait([signal.SIGUSR1])
        late += not select.select([writer.stdout], [], [], 0)[0]
        writer.stdin.write(writer.stdout.read(1))
print(late, 'late, status', writer.returncode)
END
/usr/bin/python3 reader.py"#;

#[test]
fn output_precedes_a_later_signal() {
    require(&["python3"]);
    let mut arena = Arena::with_node(Mode::TCP);
    assert_eq!(arena.output(SCRIPT), "0 late, status 0\n");
    arena.expect_clean();
}

/// Returns the status and the messages of a job whose deputy has this `cause` to block.
fn blocked(cause: &str) -> String {
    require(&["python3"]);
    let mut arena = Arena::with_node(Mode::TCP);
    arena.write("blocked.py", script!("output_order/blocked.py"));

    let result = arena.output(&format!("/usr/bin/python3 blocked.py {cause}"));
    arena.expect_clean();
    result
}

#[test]
fn a_lingering_close_keeps_the_order() {
    assert_eq!(blocked("linger"), "0 ");
}

#[test]
fn an_unread_notice_keeps_the_order() {
    let result = blocked("notice");
    assert!(
        result.starts_with("0 afield: ") && result.lines().count() == 1,
        "{result}"
    );
}

#[test]
#[ignore = "long run"]
fn a_debugger_that_holds_output_back_ends_the_job() {
    let result = blocked("debugger");
    assert!(
        result.starts_with("125 ") && result.contains("check for a debugger"),
        "{result}"
    );
}
