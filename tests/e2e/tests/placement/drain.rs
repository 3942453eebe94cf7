//! Tests draining nodes, freezing and preempting jobs, and memory pressure. The scenarios are functions in
//! `drain/scheduling.sh`.

use afield_e2e::script;

use crate::common::scheduling::scenarios;

scenarios! {
    prepare = |_| "";

    a_drain_saves_every_guest;
    the_owner_limits_a_drain;
    frozen_guests_survive_a_drain;
    a_writing_process_moves_intact;
    freezing_is_invisible_to_the_parent;
    frozen_jobs_can_be_killed;
    a_failure_leaves_a_frozen_job_intact;
    a_job_gives_way_to_a_higher_priority;
    a_job_gives_way_when_its_slice_is_used_up;
    a_job_gives_way_when_a_signal_needs_home;
    a_long_queue_refuses_jobs_beyond_its_limit;
    stop_cancels_the_queued_jobs_of_its_project;
    memory_pressure_moves_guests_to_a_node_or_home;
    memory_pressure_freezes_a_guest_that_fits_nowhere;
    a_guest_that_cannot_leave_is_killed_at_the_limit;
}

scenarios! {
    prepare = |arena| {
        arena.write("daemon.sh", script!("orphans/daemon.sh"));
        ""
    };

    a_drain_does_not_wait_for_a_dead_agent;
}
