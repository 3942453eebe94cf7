//! Tests spread jobs whose processes share POSIX semaphores across machines.

use afield_e2e::{Arena, Mode, require, rounds};

/// `spread COMMAND…` runs a job in which only `afield move` moves processes. `same COMMAND…` compares its output
/// with that of a native run. `stop_node` serves the request of `pools.py` to signal the second node.
const FUNCTIONS: &str = r#"
set -eo pipefail
# `stay` keeps the balancer from sending these to nodes, and `go` from bringing them home.
pinned=python3,semaphore_code,sh,grep
spread() { SPREAD=1 AFIELD_STAY=$pinned AFIELD_GO=$pinned afield run --spread "$@"; }
same() { "$@" > native; spread "$@" > spread; diff native spread >&2; [ -s native ]; }
# A killed daemon's sessions outlive it briefly, and so do their guests.
stop_node() {
    local signal=$(cat signal) processes=($NODE2 $(pgrep -P $NODE2))
    $AS_NODE kill -$signal $NODE2
    for pid in "${processes[@]}"; do await not grep -qs . /proc/$pid/cmdline; done
    : > stopped
}
mkfifo signal stopped
"#;

fn run(needs: &[&'static str], script: &str) {
    let mode = Mode::TCP;
    require(&["python3", "pgrep"]);
    require(needs);

    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(1);
    arena.install_program("semaphore_code");
    arena.write("pools.py", include_str!("../../programs/pools.py"));

    let (node, tours) = (arena.node_pids()[1], rounds(1, 20));
    arena.output(&format!("export NODE2={node} TOURS={tours}{FUNCTIONS}{script}"));
    arena.expect_clean();
}

#[test]
fn pool_by_fork() {
    run(&[], "same python3 pools.py pool fork");
}

#[test]
#[ignore = "long run"]
fn executor_by_spawn() {
    run(&[], "same python3 pools.py executor spawn");
}

#[test]
fn waits_time_out_and_survive_signals_and_moves() {
    run(&[], "same python3 pools.py waits forkserver");
}

#[test]
#[ignore = "long run"]
fn every_start_method() {
    run(
        &[],
        "for test in {pool,executor,waits}' '{fork,spawn,forkserver}; do same python3 pools.py $test; done",
    );
}

#[test]
fn a_contended_lock_loses_no_count() {
    run(&[], "same python3 pools.py counter");
}

#[test]
fn read_only_arrays_keep_no_worker_at_home() {
    run(&[], "same python3 pools.py arrays");
}

#[test]
fn instructions_are_interpreted_exactly_or_at_home() {
    run(&[], "same semaphore_code");
}

#[test]
fn a_drain_saves_a_worker_that_holds_a_lock() {
    run(&[], "stop_node & same python3 pools.py drain");
}

#[test]
fn a_lost_lock_ends_the_job() {
    let script = "stop_node & spread python3 pools.py loss 2> errors || status=$?
        cat errors >&2; [ $status = 143 ]; grep 'wait for a lock or queue of a process that was lost' errors";
    run(&[], script);
}

#[test]
#[ignore = "long run"]
fn a_lost_result_ends_the_job() {
    let script = "stop_node & spread python3 pools.py loss_of_result || status=$?; [ $status = 143 ]";
    run(&[], script);
}

#[test]
#[ignore = "long run"]
fn a_lost_lock_of_a_manager_ends_its_clients() {
    let script = "stop_node & spread python3 pools.py loss_with_manager || status=$?; [ $status = 125 ]";
    for place in ["", "node"] {
        run(&[], &format!("export WAITER={place}; {script}"));
    }
}

#[test]
#[ignore = "long run"]
fn a_lost_lock_ends_waits_with_timeouts() {
    let script = "stop_node & spread python3 pools.py loss_with_timeouts || status=$?; [ $status = 143 ]";
    run(&[], script);
}

#[test]
#[ignore = "long run"]
fn a_job_that_computes_may_recover_from_a_lost_lock() {
    let script = "stop_node & spread --allow-lost-workers python3 pools.py loss_with_recovery";
    run(&[], script);
}

#[test]
#[ignore = "long run"]
fn joblib() {
    run(
        &["/usr/lib/python3/dist-packages/joblib"],
        "same python3 pools.py joblib",
    );
}

#[test]
#[ignore = "long run"]
fn scikit_learn() {
    run(
        &["/usr/lib/python3/dist-packages/sklearn"],
        "same python3 pools.py scikit_learn",
    );
}
