//! Spreads builds over three nodes, loses nodes at random moments, and compares the files with a native build.

use std::time::Duration;

use afield_e2e::{Arena, Backoff, Process, Random, require, rounds};
use rustix::process::Signal;

use super::{Fault, cluster, inject, read, script, session_with, signal};

/// Generates a C or C++ project in which every file causes a warning.
const MAKE_PROJECT: &str = script!("rerun/builds/make_project.sh");

/// Script that generates a Cargo project in which each crate depends on the previous one. Cargo starts
/// compiling each crate before the previous one has finished.
const CARGO_PROJECT: &str = r#"mkdir p; cd p; previous=
for c in a b c .; do
    mkdir -p $c/src
    printf '[package]\nname = "%s"\nedition = "2021"\n[dependencies]\n%s\n' ${c/./program} "$previous" > $c/Cargo.toml
    for i in $(seq 12); do echo "pub fn f$i(n: u64) -> Vec<u64> { (0..n).map(|x| x * $i).collect() }"; done > $c/src/lib.rs
    [ -z "$previous" ] || echo "pub use ${previous%% *}::f1 as g;" >> $c/src/lib.rs
    previous="$c = { path = \"$PWD/$c\" }"
done
rm src/lib.rs; echo 'fn main() { println!("{:?}", c::g(3)) }' > src/main.rs; echo '[workspace]' >> Cargo.toml"#;

/// Creates `when_ready COMMAND…`, which executes the command once its job sends programs to a node.
const WHEN_READY: &str = r#"printf '#!/bin/sh\nexec "$A" ps\n' > probe; chmod +x probe
echo 'until ../probe | grep running > /dev/null; do :; done; exec "$@"' > when_ready"#;

/// Stops a session while it runs a compiler, so that a fault cannot miss.
fn stop_during_compilation(arena: &Arena) -> Process {
    let compiles = |guest: &Process| {
        ["cc1", "cc1plus", "rustc"].contains(&guest.comm.as_str()) && guest.command_line.contains("out/")
    };
    super::until("a compiler on a node", || {
        let session = Process::read(session_with(arena, compiles)?)?;
        session.stop();

        // A program whose start has not reached home cannot be lost. It is merely started elsewhere.
        let log = arena.run(&arena.afield(&["log"])).output();
        let is_known = |guest: &Process| {
            let pid = guest.inner_pid.unwrap_or_default().to_string();
            let reports_start = |line: &str| line.split_whitespace().skip(2).take(2).eq(["start", &pid]);
            guest.comm != "rustc" || log.lines().any(reports_start)
        };
        let is_caught = |guest: &Process| compiles(guest) && guest.is_below(session.pid) && is_known(guest);
        if session_with(arena, is_caught).is_none() {
            session.resume();
            return None;
        }
        Some(session)
    })
}

/// Checks that a build produces the same files as natively despite node failures.
///
/// The command `build` loses a compiler in every repetition, and later suffers another fault. Each element
/// of `sent` is a list of programs to run on nodes, and each repetition picks one list at random. `files`
/// names the outputs to compare, relative to the project.
fn survives(test: &str, setup: &str, build: &str, sent: &[&str], files: &str) {
    let mut arena = cluster(3);
    let mut random = Random::seeded(test);
    arena.prepare(setup);
    arena.prepare(WHEN_READY);
    let command = |prefix: &str| {
        format!(
            "cd p
rm -rf out
mkdir out
{prefix} {build} 2> ../log
echo $?
md5sum {files}
grep -o 'warning: #warning .' ../log | sort
touch ../done"
        )
    };
    let native = arena.run(&script(&arena, &command(""))).output();
    assert!(native.starts_with("0\n"), "{native}{}", read(&arena, "log"));

    for round in 0..rounds(1, 20) {
        std::fs::remove_file(arena.work().join("done")).unwrap();
        arena.run(&arena.afield(&["nodes"]));
        let prefix = format!(
            "AFIELD_GO=probe,{} $A run --spread sh ../when_ready",
            random.choose(sent).unwrap()
        );
        let job = arena.start(&script(&arena, &command(&prefix)));

        let kinds = [
            Fault::KillSession,
            Fault::KillSession,
            Fault::Silence,
            Fault::KillAgent,
        ];
        let (first, session) = (*random.choose(&kinds).unwrap(), stop_during_compilation(&arena));
        inject(&arena, first, session.pid);

        let (mut faults, mut stopped, mut pace) = (vec![first], vec![session.pid], Backoff::new());
        while faults.len() < 2 && !arena.work().join("done").exists() {
            let is_running = |guest: &Process| !stopped.iter().any(|&session| guest.is_below(session));
            let Some(session) = session_with(&arena, is_running) else {
                pace.pause();
                continue;
            };
            let scale = 50 << random.below(5);
            std::thread::sleep(Duration::from_millis(random.below(scale)));
            let fault = *random.choose(&kinds).unwrap();
            stopped.extend(inject(&arena, fault, session));
            faults.push(fault);
        }
        super::until("the build", || arena.work().join("done").exists().then_some(()));
        stopped
            .into_iter()
            .for_each(|session| signal(session, Signal::CONT));
        let outcome = job.wait();
        let log = read(&arena, "log");
        assert_eq!(
            outcome.output(),
            native,
            "round {round}, {prefix}, {faults:?}:\n{log}"
        );
        assert!(
            log.contains(" again"),
            "round {round}, {prefix}, {faults:?}: no program was lost\n{log}"
        );
    }
    // A node keeps a killed agent's guests until it hears from the next one.
    arena.run(&arena.afield(&["nodes"]));
    arena.expect_clean();
}

#[test]
fn c() {
    require(&["make"]);
    let setup = format!("SUFFIX=c; {MAKE_PROJECT}");
    survives(
        "builds::c",
        &setup,
        "make -s -j4 CC=gcc",
        &["cc1", "cc1,as,ld", "gcc"],
        "out/*",
    );
}

#[test]
#[ignore = "long run"]
fn c_plus_plus() {
    require(&["g++"]);
    let setup = format!("SUFFIX=cc; {MAKE_PROJECT}; sed -i '1i #include <vector>' a.cc main.cc");
    let sent = ["g++", "cc1plus,as,collect2"];
    survives(
        "builds::c_plus_plus",
        &setup,
        "make -s -j4 CC=g++",
        &sent,
        "out/*",
    );
}

#[test]
#[ignore = "long run"]
fn cargo() {
    let build = "env PATH=$RUST/bin:$PATH CARGO_HOME=$PWD/cargo cargo build --release --offline -q -j4 --target-dir out";
    survives(
        "builds::cargo",
        CARGO_PROJECT,
        build,
        &["rustc"],
        "out/release/build/*/*/out/* 2>&1",
    );
}
