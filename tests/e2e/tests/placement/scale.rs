//! Slow links, many nodes and long queues (the scenarios in `scale/scenarios.sh`), and the benchmarks that measure them.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_mins(15);

fn check(scenario: &str) {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let mut job = arena.bash(script!("scale/scenarios.sh"));
    job.arguments.push("bash".into());
    job.arguments.extend(scenario.split(' ').map(Into::into));
    job.timeout = TIMEOUT;
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn files_are_compressed_on_a_slow_link() {
    check("files_are_compressed_on_a_slow_link");
}

#[test]
fn moves_are_compressed_on_a_slow_link() {
    check("moves_are_compressed_on_a_slow_link");
}

#[test]
fn nodes_share_the_descriptors_of_the_agent() {
    check("nodes_share_the_descriptors_of_the_agent");
}

#[test]
fn a_slow_helper_loses_no_signal() {
    check("a_slow_helper_loses_no_signal");
}

#[test]
#[ignore = "long run"]
fn many_spread_jobs_leave_the_agent_responsive() {
    check("many_spread_jobs_leave_the_agent_responsive");
}

#[test]
#[ignore = "long run"]
fn the_queue_holds_thousands_of_jobs() {
    // Each is a process, which takes 2.4 MB in a debug build.
    check("the_queue_holds 2400");
}

/// Runs `afield bench` on simulated machines, and passes the JSON results to `inspect`.
fn bench(arguments: &str, inspect: impl FnOnce(&[Value])) {
    // Only root can create the network namespaces of the simulated machines.
    let mut arena = Arena::new(Mode::EMBEDDED_ROOT);
    // No link fails here, and hundreds of machines on two CPUs cannot keep to the fixture's two seconds.
    arena.set_grace("60");
    let mut job = arena.afield(&["bench", "--json"]);
    job.arguments.extend(arguments.split(' ').map(Into::into));
    job.timeout = TIMEOUT;
    let outcome = arena.run(&job);
    outcome.expect_exit(0);
    inspect(&serde_json::from_slice::<Vec<Value>>(&outcome.stdout).expect("JSON"));
    arena.expect_clean();
}

#[test]
#[ignore = "long run"]
fn two_hundred_nodes_run_a_thousand_guests() {
    bench("scale --nodes 200", |rows| {
        let held = rows.iter().find(|row| row["phase"] == "hold").expect("a row");
        assert_eq!(held["guests"], 1000);
        assert_eq!(held["nodes_with_guests"], 200);
    });
}

#[test]
#[ignore = "long run"]
fn the_spread_benchmark_compares_all_contenders() {
    require(&["distcc", "icecc"]);
    bench("spread --nodes 1 --files 4", |rows| {
        for field in ["nodes", "native", "afield", "distcc", "icecc", "calls"] {
            assert!(rows[0][field].as_f64() > Some(0.0), "{field}: {rows:?}");
        }
        let warm = &rows[0]["builds"][2];
        assert_eq!(
            json!([warm["contender"], warm["outputs"], warm["different"]]),
            json!(["afield", 6, []])
        );
    });
}

#[test]
#[ignore = "long run"]
fn the_task_benchmarks_compare_all_contenders() {
    require(&["dask"]);
    bench("spread --trial --workloads pool,fork,pytest,short,heap", |rows| {
        let runs: Vec<_> = rows
            .iter()
            .map(|row| row["builds"].as_array().unwrap().len())
            .collect();
        assert_eq!(runs, [4, 4, 4, 2, 1]);
    });
}
