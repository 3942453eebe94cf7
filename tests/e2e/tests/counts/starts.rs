//! Tests that a sandbox makes its mounts without waiting for home. No job's report has these round trips, so they are counted in
//! the agent's log.

use afield_e2e::{Arena, Mode, modes, script};

modes! {
    new_session [remote]: |mode| run(mode, "new_session");
    other_worktree [remote]: |mode| run(mode, "other_worktree");
    without_prefetching [remote]: |mode| run(mode, "without_prefetching");
}

fn run(mode: Mode, scenario: &str) {
    let mut arena = Arena::undisturbed(mode);
    arena.start_node();
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,volumes=yes {home} the home\n"));

    let functions = script!("counts/starts/scenarios.sh");
    arena.output(&format!("node={}\n{functions}\n{scenario}", arena.node_address()));
    arena.expect_clean();
}
