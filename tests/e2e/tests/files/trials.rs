//! Runs everyday tools in a checkout that the job holds, while the user saves files and uses git there.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script, variants};

/// Where `tests/install --long` puts mypy, pytest and tsc.
const TOOLS: &str = "/var/cache/afield-e2e/tools/bin";

fn trial(tool: &str, company: &str) {
    require(&["cc", "git", "python3"]);
    if !["cargo", "make"].contains(&tool) {
        require(&[&format!("{TOOLS}/{tool}")]);
    }
    let rounds = std::env::var("AFIELD_TRIAL_ROUNDS").unwrap_or_else(|_| "100".to_owned());

    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_delay(Duration::from_millis(15));
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,volumes=yes {home}\n"));
    arena.write("trials.py", script!("holding/trials.py"));

    let mut job = arena.bash(&format!(
        "PATH={TOOLS}:$RUST/bin:$PATH python3 trials.py {tool} {company} {rounds} {}",
        arena.node_address()
    ));
    job.timeout = Duration::from_secs(3400);
    let outcome = arena.run(&job);
    eprint!("{}", outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}

variants! {
    alone {
        #[ignore = "long run"] mypy: trial("mypy", "alone");
        #[ignore = "long run"] pytest: trial("pytest", "alone");
        #[ignore = "long run"] tsc: trial("tsc", "alone");
        #[ignore = "long run"] cargo: trial("cargo", "alone");
        #[ignore = "long run"] make: trial("make", "alone");
    }

    /// Each edit also starts the tool at home. Two runs of make in one tree fail natively too.
    twice {
        #[ignore = "long run"] mypy: trial("mypy", "twice");
        #[ignore = "long run"] pytest: trial("pytest", "twice");
        #[ignore = "long run"] tsc: trial("tsc", "twice");
        #[ignore = "long run"] cargo: trial("cargo", "twice");
    }
}
