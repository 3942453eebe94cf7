//! A process that mostly waits on a distant node goes to its files, and returns when it computes.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, script};

/// Runs a function of the script at home.
fn check(function: &str) {
    require(&["perl", "script"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.start_node();
    arena.start_delay(Duration::from_millis(25));

    let script = format!(
        "PATH={}:$PATH\n{}\n{function}",
        arena.bin().display(),
        script!("waiting/scenarios.sh")
    );
    let mut job = Job::new(Duration::from_secs(180));
    job.arguments = ["bash", "-c", &script].map(Into::into).to_vec();
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_process_follows_its_phases() {
    check("phases");
}

#[test]
fn a_process_takes_its_layers_along() {
    check("phases --hide hidden");
}

#[test]
fn an_archive_is_unpacked_exactly() {
    check("unpacking");
}

#[test]
fn a_process_that_is_too_large_stays_and_names_own() {
    check("too_large");
}
