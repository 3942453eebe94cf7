//! Tests checkpointing and restoring jobs. The scripts and test programs are in the directory `checkpoints`.

use std::time::Duration;

use afield_e2e::{Arena, Ended, Job, Mode, require};

/// Runs one checkpoint test with a home and two nodes. `words` names a shell function in the file
/// `scenarios`, followed by any arguments.
fn scenario(words: &str, mode: Mode) {
    let tools: Vec<_> = words
        .split(' ')
        .filter(|word| ["xz", "ffmpeg", "java", "go"].contains(word))
        .collect();
    require(&tools);
    if words.starts_with("sample ") {
        afield_runner::require_x86_64("the stored checkpoints");
    }
    if words == "urgent_pair" {
        afield_runner::require_urgent_pairs();
    }

    let mut arena = Arena::new(mode);
    arena.set_grace("600");
    arena.start_node();
    arena.start_more_nodes(1);
    arena.copy_programs("checkpoints");
    let (bin, nodes) = (arena.bin().display(), arena.node_pids());
    let script = format!(
        "PATH={bin}:$PATH NODE_PIDS='{} {}' exec bash scenarios {words}",
        nodes[0], nodes[1]
    );
    let mut job = Job::new(Duration::from_mins(3));
    job.arguments = vec!["bash".into(), "-c".into(), script.into()];
    arena.run(&job).expect_exit(0);
}

/// Generates two tests per checkpoint scenario: one as an unprivileged user and one as root. Root is a
/// separate case because it needs no namespaces. The root test runs only with `--include-ignored`.
macro_rules! scenarios {
    ($($(#[$attribute:meta])* $name:ident: $words:literal;)*) => { $(
        mod $name {
            #[test]
            $(#[$attribute])*
            fn user() {
                super::scenario($words, afield_e2e::Mode::TCP);
            }

            #[test]
            #[ignore = "long run"]
            fn root() {
                super::scenario($words, afield_e2e::Mode::TCP_ROOT);
            }
        }
    )* };
}

scenarios! {
    xz_is_restored: "restored xz home node home";
    #[ignore = "long run"]
    ffmpeg_is_restored: "restored ffmpeg home node home";
    #[ignore = "long run"]
    numpy_is_restored: "restored numpy node home node2";
    #[ignore = "long run"]
    java_is_restored: "restored java home node home";
    #[ignore = "long run"]
    go_is_restored: "restored go home node home";
    native_descriptors_are_restored: "restored state home home node";
    guest_descriptors_are_restored: "restored state node node2 home";
    a_guests_nice_value_is_restored: "priority";
    a_directory_walk_is_restored: "directory_walk";
    a_followed_file_is_recognized: "followed_file";
    a_pipeline_is_restored: "restored pipeline node home node";
    a_pool_is_restored: "restored pool home node home";
    #[ignore = "long run"]
    a_forking_script_is_restored: "restored forks home node home node2 node";
    #[ignore = "long run"]
    a_full_pipe_is_restored: "restored backlog home node home";
    #[ignore = "long run"]
    a_forking_script_resumes: "resumed forks";
    a_job_without_a_checkpoint_starts_again: "lost_early";
    xz_resumes: "resumed xz";
    #[ignore = "long run"]
    ffmpeg_resumes: "resumed ffmpeg";
    #[ignore = "long run"]
    numpy_resumes: "resumed numpy";
    #[ignore = "long run"]
    java_resumes: "resumed java";
    #[ignore = "long run"]
    descriptors_survive_resuming: "resumed state";
    #[ignore = "long run"]
    a_pipeline_resumes: "resumed pipeline";
    appends_happen_once_if_the_node_dies: "appends KILL";
    #[ignore = "long run"]
    appends_happen_once_if_the_node_falls_silent: "appends STOP";
    appends_happen_once_if_the_agent_dies: "appends agent";
    checkpoints_are_incremental: "increments";
    clocks_continue_after_a_reboot: "rebooted";
    #[ignore = "long run"]
    the_command_is_killed_while_writing: "interrupted client";
    a_process_is_killed_while_it_is_saved: "killed_while_saved home";
    a_guest_is_killed_while_it_is_saved: "killed_while_saved node";
    an_interrupted_seek_is_repeated_at_home: "seeking";
    the_agent_is_killed_while_writing: "interrupted agent";
    the_agent_is_killed_during_injected_calls: "injections 4";
    #[ignore = "long run"]
    the_agent_is_killed_during_many_injected_calls: "injections 100";
    connections_between_processes_are_restored: "restored connections home node home";
    a_pidfd_from_clone_is_restored: "restored clone_pidfd node home";
    the_command_stands_for_a_group_leader: "proxy leader";
    the_command_stands_for_a_group_member: "proxy member";
    a_batch_job_keeps_its_programs: "batch home";
    #[ignore = "long run"]
    a_guest_keeps_its_programs: "batch node";
    a_file_is_reopened_by_its_remaining_link: "relinked home";
    a_guests_file_is_reopened_by_its_remaining_link: "relinked node";
    a_background_step_outlives_its_script: "background";
    time_in_the_file_does_not_count: "paused_clock home";
    #[ignore = "long run"]
    time_in_the_file_does_not_count_on_a_node: "paused_clock node";
    a_lost_pid_is_reported: "new_pid";
    a_restored_original_is_recognized: "restored_twice";
    an_interactive_shell_continues: "interactive";
    version_1_is_restored: "sample version-1-home";
    version_1_with_increments_is_restored: "sample version-1-node";
    a_temporary_name_is_not_saved: "temporary_name";
    databases_resume_from_an_early_checkpoint: "databases";
    the_changes_of_common_tools_are_undone: "tools";
    changes_through_hard_links_are_undone: "hard_links";
    a_file_that_an_orphan_shares_is_not_copied: "orphan";
    an_orphan_on_a_node_is_saved_or_named: "guest_orphan";
    data_around_an_urgent_byte_is_not_changed: "urgent_connection";
    a_pair_with_an_urgent_byte_is_refused: "urgent_pair";
    state_that_cannot_be_saved_is_named: "unsaved_state";
    an_open_writer_and_a_missing_log_are_named: "open_writer";
    the_lock_of_an_open_file_prevents_undoing: "lock_without_pid open_file";
    a_lock_outside_the_container_prevents_undoing: "lock_without_pid container";
    a_second_writer_prevents_resuming: "second_writer";
    an_inherited_directory_stays_shared: "inherited_directory";
    a_directory_in_use_stays: "shared_directory";
    a_full_disk_leaves_the_files_as_they_were: "full_disk";
    nothing_is_guessed_without_a_log: "no_log";
    a_killed_restore_changes_nothing: "killed_restore";
    an_emptied_log_is_continued: "requeued_log";
    a_pipe_without_a_reader_loses_no_data: "no_reader";
    a_peeked_empty_datagram_is_restored: "peeked_datagram";
    a_pending_reset_is_not_consumed: "unsaved reset home pending.error";
    messages_that_cannot_be_counted_are_refused: "unsaved closed home peer.is.closed";
    another_holders_peeks_are_not_disturbed: "unsaved shared home another.process";
    refusals_name_their_cause: "refusals";
    a_scripts_log_is_not_cut_back: "shared_log";
    commands_reach_into_namespaces: "namespaces";
    losses_are_named: "losses node";
}

#[test]
fn random_file_operations_resume() {
    let seed = afield_e2e::Random::seeded("random_file_operations_resume").number();
    scenario(
        &format!("file_model {seed} {}", afield_e2e::rounds(3, 10)),
        Mode::TCP,
    );
}

#[test]
fn the_terminal_is_the_restoring_commands() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let program = "import os, tty; tty.setcbreak(0); print('ready'); print('got', os.read(0, 1))";
    let mut job = Job::new(Duration::from_mins(1));
    job.arguments = vec!["python3".into(), "-c".into(), program.into()];
    let first = arena.open_terminal(&job, &arena.work(), (24, 80));
    first.until("ready");
    arena
        .run(&arena.afield(&["checkpoint", &first.pid().to_string(), "--exit", "-o", "saved"]))
        .expect_exit(0);
    first.wait();
    let second = arena.open_terminal(&arena.afield(&["restore", "saved"]), &arena.work(), (24, 80));
    second.keys("x");
    second.until("got b'x'");
    assert_eq!(second.wait(), (Ended::Exit(0), Vec::new()));
    arena.expect_clean();
}
