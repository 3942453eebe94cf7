//! Tests `afield setup --apparmor` in a user namespace with a private `/opt`. The tests load no AppArmor
//! profile into the kernel.

use afield_e2e::Outcome;

use super::{arena_with, script};

/// Runs two shell scripts, giving the second a private `/opt`. `outside` runs first. `inside` then runs as
/// root in new user and mount namespaces, where the test's directory `root/opt` is bind-mounted on `/opt`.
fn with_own_opt(outside: &str, inside: &str) -> Outcome {
    let mut arena = arena_with("[node.box]\noptions = 'priority=normal'\ncommand = [\"sh\"]\n");
    arena.write("inside", format!("mount --bind root/opt /opt\n{inside}"));
    let outcome = arena.run(&script(&arena, &format!("{outside}\nunshare -rm sh -e inside")));
    arena.expect_clean();
    outcome
}

#[test]
fn only_nodes_of_the_same_build_use_the_exempt_copy() {
    let outcome = with_own_opt(
        "afield setup --apparmor --prefix root > written
        grep -h ^profile root/etc/apparmor.d/*
        cp $(command -v afield) other; echo >> other",
        r#"copy=$(echo /opt/afield/apparmor/*/afield)
        report() { if [ /proc/$2/exe -ef $copy ]; then echo "$1: exempt"; else echo "$1: restricted"; fi; }
        afield run --on box -- echo computed
        afield run --on embedded -- echo computed
        report daemon $(cut -d ' ' -f 2 ~/.cache/afield/node-*/daemon)
        agent=$(afield agent status --json | grep -o '"pid": *[0-9]*' | head -1 | tr -dc 0-9)
        report agent $agent
        report embedded $(pgrep -P $agent -f embedded-fd)
        afield agent stop > stopped
        mkfifo ready
        AFIELD_RUNTIME_DIR=$PWD/run other node --listen 127.0.0.1:0 > ready &
        read line < ready
        report other $!
        kill $!; wait"#,
    );
    outcome.expect_exit(0);
    assert_eq!(
        outcome.output(),
        "profile afield /opt/afield/apparmor/*/afield flags=(unconfined) {\ncomputed\ncomputed\n\
         daemon: exempt\nagent: restricted\nembedded: exempt\nother: restricted\n"
    );
}

#[test]
fn a_directory_that_others_can_write_is_refused() {
    let outcome = with_own_opt(
        "mkdir -p -m 777 root/opt/afield; ln -s /bin/false apparmor_parser",
        "afield setup --apparmor",
    );
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("/opt/afield must belong to root"),
        "{}",
        outcome.message()
    );
}
