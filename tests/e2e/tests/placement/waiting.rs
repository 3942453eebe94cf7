//! Work that mostly waits on a distant node stays there, unless its job is spread.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};

/// Runs a function of the script at home.
fn check(function: &str) {
    require(&["perl", "script", "cc", "unshare"]);
    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_delay(Duration::from_millis(25));
    arena.write("configure", include_str!("../../programs/configure.sh"));

    arena.output(&format!("{}\n{function}", script!("waiting/scenarios.sh")));
    arena.expect_clean();
}

macro_rules! scenarios {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            check(stringify!($name));
        }
    )*};
}

scenarios! {
    a_job_stays_on_its_node
    a_forced_move_is_announced_once
    a_summarized_job_gets_signals
    a_spread_process_follows_its_phases
    a_spread_script_comes_home
    a_spread_archive_is_unpacked_exactly
}
