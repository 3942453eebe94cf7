//! Full disks, killed programs and exhausted descriptors.

use std::time::Duration;

use afield_e2e::{Arena, Case, Mode, cases, check_with, script};

/// Builds a case whose `script` runs at home, next to a file `test.py` that holds `source`.
fn with_python(source: &str, script: &str) -> Case {
    Case::home_bash(script)
        .file("test.py", source)
        .tools(&["python3", "unshare"])
        .seconds(180)
}

cases! {
    /// The namespace has its own agent, whose log the harness does not see.
    a_lost_write_is_no_success: with_python(
        include_str!("../../programs/lost_writes.py"),
        script!("losses/a_lost_write_is_no_success.sh"),
    ).no_guest();
    killed_from_home: Case::home("$BIN/killed $AF").with_program("killed");
    killed_while_spread [remote]: Case::home("$BIN/killed ${AF:+$BIN/afield run --spread}").with_program("killed").no_guest();
    killed_by_a_guest: Case::program("killed");
    out_of_descriptors: with_python(
        include_str!("../../programs/descriptor_limit.py"),
        script!("losses/out_of_descriptors.sh"),
    );
}

/// With `--summary`, the pid of a job is that of its supervisor.
#[test]
fn killed_through_its_supervisor() {
    let case =
        Case::home("$AF true; AFIELD_PTRACE_SCOPE=1 $BIN/killed ${AF:+$BIN/afield run --summary --on node}")
            .with_program("killed");
    let delay = |arena: &mut Arena| arena.start_delay(Duration::from_millis(10));
    check_with("killed", &case, Mode::TCP, delay, |_| Vec::new());
}
