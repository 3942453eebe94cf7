//! Tests git in a checkout that the job holds.

use std::time::Duration;

use afield_e2e::{Arena, script};

use crate::common::trees::{arena, job, trips};

/// Makes the repository `main`, whose branch `topic` has two commits to rebase, and its worktree `linked`.
fn repository() -> Arena {
    let arena = arena();
    arena.prepare(script!("repositories/create.sh"));
    arena
}

#[test]
fn git_gives_its_native_results_and_waits_only_for_races() {
    let mut arena = repository();
    arena.write("day.sh", script!("repositories/day.sh"));
    for checkout in ["main", "linked"] {
        arena.prepare(&format!(
            "cp -a main saved; cp -a linked saved.linked; (cd {checkout}; sh ../day.sh) > native; rm -rf main linked; mv saved main; mv saved.linked linked"
        ));
        let script = format!("(cd {checkout}; sh ../day.sh) > {checkout}.out");
        let (_, causes) = trips(&arena, (&format!("--own {checkout}"), &script), &[]);
        arena.prepare(&format!(
            "diff native {checkout}.out; git -C {checkout} fsck --strict"
        ));

        // Each of its 20 objects, and each of its 100 locks, would otherwise wait for one of these too.
        let waits = |name: &str| {
            causes["change"]["operations"][name]["trips"]
                .as_u64()
                .unwrap_or(0)
        };
        assert!(
            waits("link") + waits("rename") + waits("unlink") <= 40,
            "{checkout}: {causes:#}"
        );
    }
    arena.expect_clean();
}

#[test]
fn a_lock_in_git_has_one_owner() {
    let mut arena = repository();
    arena.start_delay(Duration::from_millis(1));
    arena.write("count.py", script!("repositories/count.py"));

    let at_home = arena.start(&arena.bash("python3 -S count.py home"));
    arena
        .run(&job(&arena, "--own main", "python3 -S count.py job"))
        .expect_exit(0);
    at_home.wait().expect_exit(0);
    arena.prepare(r#"cd main/.git; for name in counter refs/heads/counter; do equal "$(cat $name)" 200; done; equal "$(wc -l < logs/counter)" 400"#);
    arena.expect_clean();
}

/// Natively too, `git gc` can make another git fail for a lock, so this is no part of the usual suite.
#[test]
#[ignore = "long run"]
fn git_at_home_works_beside_a_job() {
    let mut arena = repository();
    arena.start_delay(Duration::from_millis(2));
    let rounds = std::env::var("AFIELD_TRIAL_ROUNDS").unwrap_or_else(|_| "20".to_owned());
    arena.write("rounds.sh", script!("repositories/rounds.sh"));

    let mut trial = arena.bash(&format!(
        "set -eu; rounds={rounds} node={}\n{}",
        arena.node_address(),
        script!("repositories/trial.sh")
    ));
    trial.timeout = Duration::from_secs(3400);
    arena.run(&trial).expect_exit(0);
    arena.expect_clean();
}
