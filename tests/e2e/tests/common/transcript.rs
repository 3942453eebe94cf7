//! Tests that compare a script's output with a fixed text, for behavior that has no native counterpart.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Place};

/// Runs `script` at home as an unprivileged user. In it, `run` stands for `afield run --on $NODE`. A second node is
/// started if the script mentions `node2`.
pub fn check(place: Place, script: &str, expected: &str) {
    let mode = if place == Place::Tcp {
        Mode::TCP
    } else {
        Mode::EMBEDDED
    };
    let mut arena = Arena::with_node(mode);
    if script.contains("node2") {
        arena.start_more_nodes(1);
    }
    let node = match place {
        Place::Tcp => arena.node_address(),
        _ => "embedded".to_owned(),
    };
    let bin = arena.bin().display();
    let script = format!("PATH={bin}:$PATH NODE={node}; run() {{ afield run --on $NODE \"$@\"; }}\n{script}");
    let job = Job::new(Duration::from_mins(5)).with_arguments(["bash", "-ec", &script]);
    let outcome = arena.run(&job);
    assert_eq!(outcome.output(), expected, "{}", outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}

/// Generates tests that compare a script's output with a fixed text.
///
/// Each entry `name: script => output;` produces two tests. `name::tcp` uses a node reached over TCP.
/// `name::embedded` uses a node that `afield run` starts locally, and runs only with `--include-ignored`.
macro_rules! transcripts {
    ($($(#[$attribute:meta])* $name:ident: $script:expr => $expected:expr;)*) => { $(
        mod $name {
            #[allow(unused_imports)]
            use super::*;

            #[test]
            $(#[$attribute])*
            fn tcp() {
                crate::common::transcript::check(afield_e2e::Place::Tcp, $script, $expected);
            }

            #[test]
            #[ignore = "long run"]
            fn embedded() {
                crate::common::transcript::check(afield_e2e::Place::Embedded, $script, $expected);
            }
        }
    )* };
}
pub(crate) use transcripts;
