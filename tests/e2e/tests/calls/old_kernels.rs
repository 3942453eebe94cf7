//! Kernels that lack features. `tests/external/machines/try` boots a real one.

use afield_abi::syscalls::nr;
use afield_e2e::{Arena, Case, Mode, cases, require};

/// Runs a program as on a kernel without `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`.
fn masked(program: &'static str, arguments: &[&'static str]) -> Case {
    Case::program(program)
        .arguments(arguments)
        .env("AFIELD_TEST_NO_KILLABLE_WAIT", "1")
        .seconds(120)
}

fn inherited_storm() -> Case {
    Case::home("$BIN/inherited_storm $AF $BIN/inherited_storm job").with_program("inherited_storm")
}

cases! {
    storm: masked("storm", &[]);
    storm_with_killable_waits: Case::program("storm").seconds(120);
    inherited_storm: inherited_storm().env("AFIELD_TEST_NO_KILLABLE_WAIT", "1");
    inherited_storm_with_killable_waits: inherited_storm();
    signals [long]: masked("signals", &[]);
    stops: masked("stops", &[]);
    children: masked("children", &[]);
    connecting: masked("connecting", &[]);
    passing: masked("passing", &["named"]);
    sharing_signals [long]: masked("sharing", &["signals"]);
    sharing_threads: masked("sharing", &["threads"]);
    moving_pipes: masked("moving", &["pipes"]);
    clone3_with_namespaces: masked("namespaces", &["clone3"]).comes_home();
}

fn expect_refusal(script: &str, words: &str) {
    require(&["cc"]);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.install_program("without_call");
    let mut job = arena.afield(&[]);
    let script = format!("PATH={}:$PATH; {script}", arena.bin().display());
    job.arguments = ["sh", "-ec", &script].map(Into::into).to_vec();

    let outcome = arena.run(&job);
    outcome.expect_exit(125);
    assert!(outcome.message().contains(words), "{}", outcome.message());
    arena.expect_clean();
}

#[test]
fn missing_features_are_named() {
    for (call, words) in [
        (nr::OPENAT2, "lacks openat2"),
        (nr::SECCOMP, "lacks seccomp user notification"),
    ] {
        expect_refusal(&format!("without_call {call} afield run true"), words);
    }
}

#[test]
fn a_listening_node_needs_a_network_namespace() {
    let script = r#"key=$(afield key --fingerprint); afield trust admit $key home
        AFIELD_RUNTIME_DIR=$PWD/node unshare -c --keep-caps sh -c 'echo 0 > /proc/sys/user/max_net_namespaces
            exec setpriv --ambient-caps=-all --inh-caps=-all afield node --listen 127.0.0.1:0' > log 2>&1 &
        trap "kill $!; wait" EXIT
        await grep -qs '^listening on ' log
        afield trust add limited $(sed -n 's/^listening on //p' log) $key
        afield run --on limited true"#;
    expect_refusal(script, "user.max_net_namespaces");
}

#[test]
fn filters_turn_on_no_mitigations() {
    require(&["cc"]);
    let mut arena = Arena::new(Mode::EMBEDDED_NO_SUBIDS);
    arena.install_program("without_mitigations");

    // The limit makes the tracer add a filter.
    let script = r#"for way in --stay --contain --spread; do afield run --on embedded $way sh -c "ulimit -f 9; /bin/true"; done"#;
    arena.prepare(&format!(
        "PATH={}:$PATH; without_mitigations sh -ec '{script}'",
        arena.bin().display()
    ));
    arena.expect_clean();
}
