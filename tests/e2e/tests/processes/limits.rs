//! Tests the clocks, cgroup limits and CPU affinity that a guest sees. All three can differ between home and
//! a node.

use std::fs;

use afield_e2e::{Arena, Mode, require, write_files};

use crate::common::cgroup::Limit;

/// Runs `programs/suspended.c`, which simulates home having been suspended, and migrates it to each machine
/// in `route`. Returns any migration errors and the program's output.
fn after_suspension(arguments: &str, route: &str) -> String {
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    arena.install_program("suspended");
    let script = format!(
        "unshare -T --monotonic 100000 --boottime 100000 suspended {arguments} > out & p=$!
         await test -s out
         for to in {route}; do afield move $p $to > log 2>&1 || cat log; done
         touch enough; wait $p; cat out"
    );
    let text = arena.output(&script);
    arena.expect_clean();
    text
}

#[test]
fn clocks_never_go_back_on_any_route() {
    let text = after_suspension("5000", "node embedded home node home");
    assert_eq!(text, "begun\nended\n");
}

#[test]
#[ignore = "long run"]
fn an_unprivileged_process_waits_for_homes_clock() {
    let text = after_suspension("8 unprivileged", "node home");
    assert_eq!(text, "begun\nended\n");
}

#[test]
fn a_long_pause_is_refused() {
    let text = after_suspension("5000 unprivileged", "node home");
    assert!(
        text.contains("s ahead of home's") && text.ends_with("\nbegun\nended\n"),
        "{text}"
    );
}

#[test]
fn a_pause_does_not_hold_up_a_drain() {
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    arena.install_program("suspended");
    let script = format!(
        "set -e; for i in 1 2; do
             unshare -T --monotonic 100000 --boottime 100000 suspended 5000 unprivileged > $i &
             await test -s $i; afield move $! node >&2
         done
         kill {0}; await not eval 'ps -o stat= {0} | grep -qv Z'
         for p in $(jobs -p); do basename $(readlink /proc/$p/exe); kill -9 $p; done; wait",
        arena.node_pid().unwrap()
    );
    assert_eq!(arena.output(&script), "suspended\nsuspended\n");
    arena.expect_clean();
}

#[test]
fn each_job_starts_with_homes_current_clock() {
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    let script = "afield run --on node true
        for offset in 5000 0 9000; do
            unshare -Tf --boottime $offset sh -c 'cat /proc/uptime; afield run --on node cat /proc/uptime; cat /proc/uptime' |
                awk '{ t[NR] = $1 } END { print NR, t[1] <= t[2], t[2] <= t[3] }'
        done";
    assert_eq!(arena.output(script), "3 1 1\n".repeat(3));
    arena.expect_clean();
}

#[test]
fn taskset_limits_the_number_of_cpus_across_moves() {
    require(&["taskset"]);
    let mut arena = Arena::with_node(Mode::TCP);
    let script = r#"cpu=$(taskset -cp $$ | grep -o '[0-9]*$'); mkfifo ask answer
        for prefix in "taskset -c $cpu afield run --on node" "afield run --on node taskset -c $cpu" "afield run --on node"; do
            $prefix sh -c 'while read x; do nproc; done' < ask > answer & p=$!
            exec 3> ask 4< answer
            for to in '' embedded home node; do
                [ -z "$to" ] || afield move $p $to >&2 3>&- || exit
                echo >&3; read count <&4; echo $count
            done
            exec 3>&- 4<&-; wait $p
        done"#;
    assert_eq!(
        arena.output(script),
        "1\n".repeat(8) + &arena.output("nproc").repeat(4)
    );
    arena.expect_clean();
}

#[test]
fn programs_see_the_limits_of_the_machine_that_they_compute_on() {
    const MEMORY: u64 = 900 << 20;
    let (Some(cpu), Some(memory)) = (Limit::cpu("small", 100), Limit::memory("small", MEMORY)) else {
        afield_runner::skip("control groups cannot be created");
    };
    require(&["java"]);
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    arena.start_more_nodes(1);
    let mut enter = String::new();
    for group in [&cpu, &memory] {
        fs::write(group.processes(), arena.node_pids()[0].to_string()).unwrap();
        enter += &format!("echo $$ > {}; ", group.processes().display());
    }
    let java = |prefix: &str| {
        let sizes =
            "java -XX:+UseG1GC -XX:+PrintFlagsFinal -version | grep -Ew 'MaxHeapSize|ParallelGCThreads'";
        arena.output(&format!("{prefix} {sizes}"))
    };
    let (free, limited) = (java(""), java(&enter));
    assert_ne!(free, limited);
    assert_eq!(java("afield run --on node --"), limited);
    assert_eq!(java(&format!("{enter} afield run --on node2 --")), free);

    // Home's version 2 group need not have the controllers. Go keeps `cpu.max` open, also across moves.
    let script = r#"cd $(findmnt -fnt cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
        afield run --on node -- sh -ec 'cat cpu.max memory.max; exec 3< cpu.max; echo $$; exec sleep 1000' |
            { read a; read b; read p; echo $a $b; afield move $p node2 >&2 && afield move $p home >&2 && echo moved; kill $p; }"#;
    assert_eq!(arena.output(script), format!("100000 100000 {MEMORY}\nmoved\n"));

    let nodes: Vec<serde_json::Value> = serde_json::from_str(&arena.output("afield nodes --json")).unwrap();
    let node = nodes.iter().find(|node| node["node"] == "node").unwrap();
    assert!(
        (1..=MEMORY).contains(&node["memory_bytes_free"].as_u64().unwrap()),
        "{node}"
    );
    arena.expect_clean();
}

/// A guest can read files when home runs in an unprivileged user namespace. Home is root in that namespace,
/// but may not call `setgroups`.
#[test]
fn a_guest_drops_capabilities_in_a_rootless_home() {
    let mut arena = Arena::with_node(Mode::TCP);
    let script =
        "echo contents > file; cp -r $XDG_CONFIG_HOME own; XDG_CONFIG_HOME=$PWD/own unshare -Ur sh -c '
        afield run --stay --on node setpriv --bounding-set -sys_time cat file; afield agent stop'";
    assert_eq!(arena.output(script), "contents\n");
    arena.expect_clean();
}

#[test]
fn a_guest_leaves_a_node_whose_memory_is_nearly_full() {
    let Some(memory) = Limit::memory("full", 600 << 20) else {
        afield_runner::skip("control groups cannot be created");
    };
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    arena.install_program("holder");
    fs::write(memory.processes(), arena.node_pids()[0].to_string()).unwrap();
    let script = "afield run --on node holder big 545 &
        is_short() { afield log | grep 'is short of memory: process'; }; await is_short
        touch big.end; wait $!";
    assert!(arena.output(script).contains("has moved to home"));
    arena.expect_clean();
}

/// The deputy keeps the NUMA policy with which the process left home.
#[test]
fn a_numa_policy_that_was_reset_on_a_node_stays_reset() {
    if !std::path::Path::new("/proc/self/numa_maps").exists() {
        afield_runner::missing("the kernel lacks NUMA support");
    }
    let mut arena = Arena::with_node(Mode::TCP);
    let script = concat!(
        write_files!("limits/", "numa_policy.py"),
        "
        mkfifo ready moved
        /usr/bin/python3 numa_policy.py &
        for to in node home; do cat ready; afield move $! $to >&2 || echo refused; : > moved; done; wait $!"
    );
    assert_eq!(arena.output(script), "local\ndefault\n");
    arena.expect_clean();
}

/// In a new pid namespace, the inherited process group has the ID 0. Forwarding a signal must not change it.
#[test]
fn spreading_works_in_a_process_group_from_another_pid_namespace() {
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    let script = r#"cat > job <<'END'
        trap 'cut -d" " -f5 /proc/$PPID/stat; exit 7' USR1
        kill -USR1 $PPID; while :; do sleep 0.02; done
END
        unshare -pf --mount-proc sh -c 'afield run --spread --on home bash job; echo $?; afield agent stop --force >&2'"#;
    assert_eq!(arena.output(script), "0\n7\n");
    arena.expect_clean();
}

/// The inherited session has the ID 0 too.
#[test]
fn a_contained_job_has_a_terminal_in_a_session_from_another_pid_namespace() {
    afield_e2e::require(&["script", "unshare"]);
    let mut arena = Arena::with_node(Mode::TCP_ROOT);
    let script = r#"echo 'afield run --on node --contain test -t 0; echo $? > status; afield agent stop --force' > job
        script -qec 'unshare -pf --mount-proc sh job' /dev/null >&2; cat status"#;
    assert_eq!(arena.output(script), "0\n");
    arena.expect_clean();
}
