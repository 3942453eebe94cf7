//! A process's questions about itself, which the node answers from its cache.

use afield_e2e::{Case, cases, script};

cases! {
    follow_changes [everywhere]: Case::program("own_queries");
    need_no_round_trips [remote]: Case::home_bash(script!("own_queries/trips.sh")).with_program("own_queries").tools(&["python3"]);
}
