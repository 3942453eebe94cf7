//! Moves, checkpoints, lost nodes and layers, with nothing but a shell.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, modes, script};

modes! {
    a_job_visits_every_machine [basic_remote]: |mode| scenario(mode, "tour");
    a_checkpoint_is_restored_on_another_node [basic_remote]: |mode| scenario(mode, "restored node2");
    a_checkpoint_is_restored_at_home [basic_remote]: |mode| scenario(mode, "restored home");
    a_job_resumes_when_its_node_is_lost [basic_remote]: |mode| scenario(mode, "resumed");
    a_job_is_retried_when_its_node_is_lost [basic_remote]: |mode| scenario(mode, "retried");
    hidden_and_read_only_files_are_protected [basic_remote]: |mode| scenario(mode, "protected");
    scratch_changes_stay_private_until_kept [basic_remote]: |mode| scenario(mode, "scratch");
    accesses_are_audited [basic_remote]: |mode| scenario(mode, "audited");
    a_file_lock_excludes_every_machine [basic_remote]: |mode| scenario(mode, "file_lock");
}

/// Runs a function of `scenarios.sh` with two nodes.
fn scenario(mode: Mode, call: &str) {
    let mut arena = Arena::new(mode);
    arena.set_grace("600");
    arena.start_node();
    arena.start_more_nodes(1);

    let (bin, daemon) = (arena.bin().display(), arena.node_pids()[0]);
    let functions = script!("basics/scenarios.sh");
    let script = format!("PATH={bin}:$PATH daemon={daemon}; {functions}\n{call}");
    let job = Job::new(Duration::from_mins(1)).with_arguments(["bash", "-c", &script]);

    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}
