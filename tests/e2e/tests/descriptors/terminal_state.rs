//! Cached state of terminals and parents saves waits, and changes no result.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, script};

/// Runs a scenario natively, and on a remote node.
fn check(scenario: &str) {
    require(&["python3"]);
    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_delay(Duration::from_millis(1));
    arena.write("scenarios.py", script!("terminal_state/scenarios.py"));

    for prefix in [Vec::new(), arena.prefix()] {
        let mut job = Job::new(Duration::from_mins(2)).with_arguments(["python3", "scenarios.py", scenario]);
        job.arguments.extend(prefix);
        arena.run(&job).expect_exit(0);
    }
    arena.expect_clean();
}

#[test]
fn changes_at_home_precede_the_news_of_them() {
    check("changes");
}

#[test]
fn only_home_says_that_a_query_has_no_answer() {
    check("answers");
}

#[test]
fn repeated_queries_and_writes_do_not_wait() {
    check("repeats");
}

#[test]
fn writes_through_several_open_files_keep_their_order() {
    check("order");
}

#[test]
fn children_share_only_what_they_have_inherited() {
    check("children");
}

#[test]
fn large_reads_from_a_pipe_get_the_right_data() {
    check("pipe");
}
