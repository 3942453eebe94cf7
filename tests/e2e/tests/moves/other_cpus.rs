//! Tests a home and a node with different kernel builds and CPUs.
//!
//! The tests simulate the differences by changing the vDSO and hiding CPU features. An always-invalid
//! instruction stands in for one that only the node lacks. This works because afield migrates the process
//! before delivering `SIGILL` in either case.
//!
//! For tests on emulated CPUs, see `tests/external/machines/try`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, script};

/// Shell functions that control the test program `other_machine`. `start [PREFIX...]` runs the program and
/// sets `$p` to its pid. `ask WORD` sends a command and prints the reply. `stop` ends the program and prints
/// its exit status.
const PRELUDE: &str = r#"
exec 2>&1; PATH=$BIN:$PATH; mkfifo in out
start() { "$@" other_machine < in > out & p=$!; exec 3> in 4< out; ask ready > /dev/null; }
ask() { echo $1 >&3; read answer <&4; echo "$answer"; }
stop() { exec 3>&- 4<&-; wait $p; echo "status $?"; }
where() { afield ps | grep -q other_machine && echo "on the node" || echo "at home"; }
move() { afield move $p "$@" > /dev/null; }
# Runs a command below --spread, once the node takes programs.
spread() {
    AFIELD_GO=other_machine,awk,bash afield run --spread sh -c '
        until awk "BEGIN { exit system(\"afield ps | grep -q awk\") }" < /dev/null; do :; done; "$@"; exit $?' sh "$@"
}
"#;

/// Runs `script` with the given CPU features hidden at home and on the node, and compares its output with
/// `expected`.
#[track_caller]
fn check((home_lacks, node_lacks): (&'static str, &'static str), script: &str, expected: &[&str]) {
    if (home_lacks, node_lacks) != ("", "") {
        afield_runner::require_x86_64("the CPU features that it hides");
    }

    let mut arena = Arena::new(Mode::TCP);
    arena.mask_cpu_features(home_lacks, node_lacks);
    arena.start_node();
    arena.install_program("other_machine");
    let mut job = Job::new(Duration::from_secs(90));
    job.arguments = vec!["sh".into(), "-c".into(), format!("{PRELUDE}{script}").into()];
    job.environment.push(("BIN".into(), arena.bin().into()));
    let outcome = arena.run(&job);
    assert_eq!(outcome.output().lines().collect::<Vec<_>>(), expected);
    outcome.expect_exit(0);
    arena.expect_clean();
}

#[test]
fn moves_between_kernel_builds_can_be_repeated() {
    // At most three copies remain: the first vDSO, the previous one, and one that the handler returns into.
    let script = script!("other_cpus/moves_between_kernel_builds_can_be_repeated.sh");
    check(("", ""), script, &["1", "status 0"]);
}

#[test]
fn a_process_that_may_not_create_code_returns_home() {
    // The first moves add code to the process. Before Linux 6.3, `deny` fails and nothing is refused.
    let script = "start; move node; move home; denied=$(ask deny); move node; ask vdso; move home; where; stop
        start; ask jit; ask deny > /dev/null; move node
        echo $denied $(move home 2>&1 | grep -c 'PR_SET_MDWE.*writable code') | grep -cx -e 'deny 0 1' -e 'deny -1 0'; stop";
    check(
        ("", ""),
        script,
        &["vdso 0", "at home", "status 0", "jit 0", "1", "status 0"],
    );
}

#[test]
fn a_process_returns_from_a_richer_node() {
    let script = "start; move node; where; move home; where; grep TracerPid /proc/$p/status; stop";
    check(
        ("sse4_2,aes", ""),
        script,
        &["on the node", "at home", "TracerPid:\t0", "status 0"],
    );
}

#[test]
fn a_missing_instruction_brings_a_guest_home() {
    let script = "start afield run --on node; ask trap; where; ask fault; where; move node; where; ask fault; where; stop";
    check(
        ("", "cx16"),
        script,
        &[
            "trap 1",
            "on the node",
            "fault 1",
            "at home",
            "on the node",
            "fault 1",
            "at home",
            "status 0",
        ],
    );
}

#[test]
fn a_program_for_a_newer_cpu_is_warned_of_misread_instructions() {
    let script = "start afield run --on node 2> said; ask trap; grep -c . said
        ask fault; where; stop; grep -c 'may have computed wrong results.*abm' said";
    if !std::fs::read_to_string("/proc/cpuinfo")
        .unwrap()
        .contains(" abm ")
    {
        afield_runner::skip("home's CPU lacks lzcnt");
    }
    check(
        ("", "abm"),
        script,
        &["trap 1", "0", "fault 1", "at home", "status 0", "1"],
    );
}

#[test]
fn an_equal_cpu_delivers_sigill() {
    check(
        ("", ""),
        "start afield run --on node; ask fault; ask fault; where; stop",
        &["fault 1", "fault 1", "on the node", "status 0"],
    );
}

#[test]
fn a_missing_instruction_at_home_returns_a_process_to_its_node() {
    let script = script!("other_cpus/a_missing_instruction_at_home_returns_a_process_to_its_node.sh");
    check(
        ("cx16", ""),
        script,
        &[
            "trap 1",
            "child 1",
            "at home",
            "fault 1",
            "on the node",
            "status 0",
        ],
    );
}

#[test]
fn an_invalid_instruction_does_not_move_a_process_for_ever() {
    check(
        ("cx16", "popcnt"),
        "start afield run --on node; ask fault; where; stop",
        &["fault 1", "at home", "status 0"],
    );
}

#[test]
fn an_unsafe_move_is_refused_by_name_unless_forced() {
    let script = script!("other_cpus/an_unsafe_move_is_refused_by_name_unless_forced.sh");
    check(
        ("", "sse4_2,cx16"),
        script,
        &[
            "1",
            "at home",
            "on the node",
            "status 0",
            "1",
            "can_move_home\": true",
            "can_move_there\": false",
        ],
    );
}

#[test]
fn a_portable_job_comes_home_from_a_richer_node() {
    let script = script!("other_cpus/a_portable_job_comes_home_from_a_richer_node.sh");
    check(
        ("sse4_2", ""),
        script,
        &[
            "1",
            "status 0",
            "at home",
            "status 0",
            "x86-64-v2 (supported, searched)",
            "x86-64-v2",
        ],
    );
}

#[test]
fn a_portable_job_leaves_a_richer_home() {
    let script = script!("other_cpus/a_portable_job_leaves_a_richer_home.sh");
    check(
        ("", "avx2,xsavec"),
        script,
        &["2", "1", "status 0", "on the node", "status 0", "x86-64-v3"],
    );
}

#[test]
#[ignore = "long run"]
fn portable_numpy_uses_only_common_features() {
    for (lacks, places) in [
        (("avx2", ""), "from=node to=home"),
        (("", "avx2"), "from=home to=node"),
    ] {
        let script = format!("{places}\n{}", script!("other_cpus/portable_numpy.sh"));
        check(lacks, &script, &["[] 125000.0", "status 0"]);
    }
}

#[test]
fn spreading_remembers_a_missing_instruction() {
    let script = "start spread; where; ask fault; where; stop; start spread; where; stop";
    check(
        ("", "cx16"),
        script,
        &[
            "on the node",
            "fault 1",
            "at home",
            "status 0",
            "at home",
            "status 0",
        ],
    );
}

#[test]
fn native_options_are_spread_only_to_an_equal_cpu() {
    let script = script!("other_cpus/native_options_are_spread_only_to_an_equal_cpu.sh");
    check(("cx16", ""), script, &["0", "status 0"].repeat(3));
    check(("", ""), script, &["1", "status 0"].repeat(3));
}

#[test]
fn native_options_on_a_named_node_get_one_warning() {
    let script = script!("other_cpus/native_options_on_a_named_node_get_one_warning.sh");
    check(("", "cx16"), script, &["1"]);
}

#[test]
fn lazy_binding_survives_a_cpu_with_other_registers() {
    let script = concat!(
        "cat > lazy_binding.c <<'END'\n",
        include_str!("../../programs/lazy_binding.c"),
        "END\n",
        include_str!("../../programs/lazy_binding.sh")
    );
    check(
        ("avx", ""),
        script,
        &[
            "unmoved: status 139",
            "dynamic: status 0",
            "static: status 0",
            "xsave: status 0",
            "interpreter: status 0",
            "midway: status 0",
            "restored: status 0",
            "signal stack of 3072 bytes",
            "status 0",
        ],
    );
}

#[test]
fn an_ignored_signal_ends_no_transfer_of_a_process_that_is_watched_at_home() {
    afield_e2e::require(&["python3"]);
    let script = format!(
        "cat > transfers.py <<'END'\n{}\nEND
        python3 transfers.py 'afield run --on node' 'afield move $p home' \\
            'until grep \"TracerPid:.[1-9]\" /proc/$p/status; do :; done' \
            'for t in $(ls /proc/$p/task); do python3 -c \"import ctypes; ctypes.CDLL(None).tgkill($p, $t, 28)\"; done'",
        script!("transfers/transfers.py")
    );
    check(("aes", ""), &script, &["status 0"]);
}
