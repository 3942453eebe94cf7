//! Signals and keys for a contained job that a script, make or `timeout` has started.

use afield_e2e::{Case, cases, script};

fn part(name: &str) -> Case {
    let program = script!("contain/callers.py");
    Case::home(&format!("python3 -S - {name} $AF <<'END'\n{program}\nEND"))
        .tools(&["python3", "bash", "dash", "make", "timeout", "setsid", "flock"])
        .seconds(300)
}

cases! {
    signals_reach_the_caller_and_the_job: part("pairs");
    keys_follow_the_jobs_terminal: part("keys");
    only_detached_leftovers_survive: part("leftovers");
}
