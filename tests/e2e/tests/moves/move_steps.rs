//! Tests faults, signals and debuggers at chosen steps of a move. The scenarios are in the directory `move_steps`.

use afield_e2e::Arena;

use crate::common::scheduling::scenarios;

fn install(arena: &Arena) -> &'static str {
    arena.copy_programs("move_steps");
    "source ./scenarios; "
}

fn install_with_pause_points(arena: &Arena) -> &'static str {
    arena.require_pause_points();
    arena.copy_programs("move_steps");
    "export AFIELD_TEST_PAUSE_POINTS=$PWD/pause-points; source ./scenarios; "
}

scenarios! {
    prepare = install_with_pause_points;

    a_copy_that_dies_after_the_commit_ends_the_job: "pgrep";
    cancelling_ends_the_pause: "pgrep";
    a_late_start_keeps_the_clocks;
    a_new_program_discards_the_precopy;
    a_continue_during_the_restore_wins: "python3";
    a_stop_during_the_restore_wins: "python3";
    a_log_may_be_rotated_during_the_pause: "python3";
}

scenarios! {
    prepare = install;

    a_traced_deputy_keeps_its_guest: "strace";
    gdb_attaches_to_a_deputy: "gdb";
    a_process_survives_the_agent_during_its_capture: "strace";
    a_drain_gives_up_a_silent_target: "python3";
    a_stopped_child_does_nothing: "python3";
    a_job_that_is_killed_in_an_outage_is_not_lost: "pgrep";
    a_slow_node_still_reports_a_killed_childs_time: "python3";
    locks_move_beside_other_descriptors: "python3";
    mappings_may_exceed_their_memfd: "python3";
}
