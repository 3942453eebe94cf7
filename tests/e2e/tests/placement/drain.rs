//! Tests draining nodes, freezing and preempting jobs, and memory pressure. The scenarios are functions in
//! `scheduling.sh`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode};

fn run(scenario: &str) {
    run_with(scenario, |_| "");
}

/// Runs a scenario. `prepare` returns further shell code, which may define it.
pub fn run_with(scenario: &str, prepare: impl FnOnce(&Arena) -> &'static str) {
    let mode = Mode::TCP;
    let mut arena = Arena::new(mode);
    arena.install_program("holder");
    let script = format!(
        "PATH={}:$PATH; {}{}",
        arena.bin().display(),
        prepare(&arena),
        afield_e2e::script!("drain/scheduling.sh")
    );
    let mut job = Job::new(Duration::from_secs(240));
    job.arguments = ["bash", "-c", &script, "bash", scenario].map(Into::into).to_vec();
    let outcome = arena.run(&job);
    eprint!("{}{}", outcome.output(), outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}

macro_rules! scenarios {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            run(stringify!($name));
        }
    )*};
}

scenarios! {
    a_drain_saves_every_guest
    the_owner_limits_a_drain
    frozen_guests_survive_a_drain
    a_writing_process_moves_intact
    freezing_is_invisible_to_the_parent
    frozen_jobs_can_be_killed
    a_failure_leaves_a_frozen_job_intact
    a_job_gives_way_to_a_higher_priority
    a_job_gives_way_when_its_slice_is_used_up
    a_job_gives_way_when_a_signal_needs_home
    a_long_queue_refuses_jobs_beyond_its_limit
    memory_pressure_moves_guests_to_a_node_or_home
    memory_pressure_freezes_a_guest_that_fits_nowhere
    a_guest_that_cannot_leave_is_killed_at_the_limit
}
