//! Tests how a spread job's workers reach the nodes, and what happens when those go away. The scenarios and the jobs are
//! in the directory `workers`.

use afield_e2e::Arena;

use crate::common::scheduling::scenarios;

fn install(arena: &Arena) -> &'static str {
    arena.copy_programs("workers");
    "source ./scenarios; source ./counts; "
}

scenarios! {
    prepare = install;

    shell_workers_use_three_nodes: "bash";
    #[ignore = "long run"]
    perl_workers_use_three_nodes: "perl";
    python_workers_use_three_nodes: "python3";
    #[ignore = "long run"]
    ruby_workers_use_three_nodes: "ruby";
    #[ignore = "long run"]
    r_workers_use_three_nodes: "Rscript";
    drained_workers_send_a_common_heap_once: "python3";
    siblings_share_their_heap_on_a_node: "python3";
    a_forked_sibling_notices_an_overwritten_program: "cc";
    the_workers_of_an_orphan_use_a_node: "bash";
    workers_of_a_lost_node_are_reported: "bash";
    a_spread_job_fails_without_a_program: "bash";
    a_spread_job_fails_without_the_agent: "bash";
    a_worker_that_is_killed_with_its_node_is_lost: "bash";
    a_job_on_a_node_fails_without_a_moved_child: "bash";
    a_job_that_came_home_fails_without_its_child: "bash";
    a_pool_that_converts_files_uses_a_node: "python3";
    a_pool_after_a_dropped_value_uses_a_node: "python3";
    short_pools_use_a_node_once_they_have_repeated: "python3";
    surplus_workers_load_their_data_on_nodes: "python3";
    small_workers_stay_and_large_ones_end_without_a_node: "python3";
    surplus_workers_that_cannot_move_start_at_home: "python3";
    a_pool_returns_when_its_tasks_become_short: "python3";
    #[ignore = "long run"]
    a_spawned_pool_uses_three_nodes: "python3";
    #[ignore = "long run"]
    a_fork_servers_pool_uses_three_nodes: "python3";
    #[ignore = "long run"]
    joblib_uses_three_nodes: "/usr/lib/python3/dist-packages/joblib";
    #[ignore = "long run"]
    a_grid_search_uses_three_nodes: "/usr/lib/python3/dist-packages/sklearn";
    #[ignore = "long run"]
    pandas_groups_use_three_nodes: "/usr/lib/python3/dist-packages/pandas";
    #[ignore = "long run"]
    forked_futures_use_three_nodes: "/usr/lib/R/site-library/future";
    #[ignore = "long run"]
    sessions_of_futures_use_three_nodes: "/usr/lib/R/site-library/future";
    #[ignore = "long run"]
    psutil_shows_the_memory_of_workers_on_nodes: "/usr/lib/python3/dist-packages/psutil";
    #[ignore = "long run"]
    a_fast_writer_moves_with_a_short_pause: "python3";
    #[ignore = "long run"]
    a_worker_leaves_again_after_opening_a_semaphore: "python3";
    workers_that_share_memory_stay: "python3";
    workers_stay_while_they_read_proc: "python3";
    #[ignore = "long run"]
    workers_that_start_sharing_memory_return: "python3";
    workers_leave_the_node_of_their_launcher: "perl";
    a_launcher_of_short_programs_comes_home: "bash";
}

scenarios! {
    prepare = install;

    tools_count_the_cpus_of_all_machines: "ninja";
    workers_can_be_pinned_to_any_counted_cpu: "taskset";
    python_counts_them_only_for_processes: "python3";
    the_environment_is_the_users: "python3";
    a_failed_job_hears_of_the_count: "python3";
    #[ignore = "long run"]
    joblib_and_pytest_count_them: "pytest-3";
    a_pool_of_homes_size_gets_advice: "bash";
    parallel_counts_them_unless_it_has_a_number: "parallel";
    home_is_not_flooded_after_a_loss: "bash";
    #[ignore = "long run"]
    lost_programs_do_not_flood_home: "bash";
    delayed_programs_may_wait_for_each_other: "bash";
    a_plain_job_tells_where_it_ran: "script";
    jobs_that_start_together_use_all_nodes: "bash";
}
