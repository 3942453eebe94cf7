//! A job does not get the groups and restrictions with which an earlier command has started the agent.

use afield_e2e::{Arena, Mode, require, script, variants};

use crate::common::groups::run_with_groups;

fn check(scenario: &str) {
    require(&["prlimit", "pgrep"]);
    run_with_groups(Mode::TCP, &format!("{}\n{scenario}", script!("groups/agent.sh")));
}

fn require_landlock() {
    let arena = Arena::new(Mode::EMBEDDED);
    arena.install_program("landlocked");
    if arena.output("landlocked true; echo $?") == "77\n" {
        afield_runner::skip("the kernel lacks Landlock");
    }
}

variants! {
    groups {
        idle: check("an_idle_agent_is_replaced");
        parallel: check("parallel_jobs_agree_on_a_successor");
        busy: check("a_busy_agent_refuses");
        foreground: check("an_agent_in_the_foreground_stays");
    }
    restrictions {
        limits: check("limits_do_not_outlast_their_command");
        landlock: {
            require_landlock();
            check("landlock_is_neither_escaped_nor_inherited")
        };
    }
}
