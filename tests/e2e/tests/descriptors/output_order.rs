//! Tests that a guest's output arrives at home before anything that the guest does afterwards.

use afield_e2e::{Arena, Mode, require, script, write_files};

/// Each `chdir` makes home hold the next output until the deputy has changed its directory too.
const SCRIPT: &str = concat!(
    write_files!("output_order/", "reader.py"),
    "/usr/bin/python3 reader.py"
);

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
