//! Jobs that share their project's container.

use afield_e2e::{Arena, Mode, modes, require, script, until};

/// Runs a function of `projects.sh`.
fn scenario(mode: Mode, function: &str) {
    scenario_in(Arena::with_node(mode), function);
}

fn scenario_in(mut arena: Arena, function: &str) {
    require(&["python3"]);
    arena.write("confinement.py", script!("contain/confinement.py"));
    arena.write("editor.py", script!("contain/editor.py"));
    arena.write("peers.py", script!("contain/peers.py"));

    let node = arena.node_pid().map_or("embedded", |_| "node");
    let (helpers, functions) = (script!("contain/scenarios.sh"), script!("contain/projects.sh"));
    arena.output(&format!(
        "set -eu; node={node}; {helpers}\n{functions}\n{function}"
    ));
    arena.expect_clean();
}

modes! {
    jobs_share_pids_loopback_and_temporary_files [everywhere]: |mode| scenario(mode, "sharing");
    jobs_that_start_together_get_one_container: |mode| scenario(mode, "together");
    a_build_server_is_reused: |mode| scenario(mode, "build_server");
    jobs_and_home_share_the_locks_in_tmpdir: |mode| {
        require(&["flock"]);
        scenario(mode, "shared_locks");
    };
    a_lock_holder_can_be_pinged: |mode| scenario(mode, "pinged");
    signals_and_kills_reach_one_job [everywhere]: |mode| scenario(mode, "separate_signals");
    a_job_whose_init_is_killed_leaves_no_process: |mode| scenario(mode, "killed_init");
    a_lent_node_confines_them [remote]: |mode| scenario(mode, "shared_confinement");
    a_tmpdir_inside_the_project_is_kept: |mode| scenario(mode, "tmpdir_in_project");
    a_tmpdir_in_memory_is_copied [remote]: |mode| scenario(mode, "tmpdir_in_memory");
    each_job_has_its_own_terminal: |mode| scenario(mode, "terminals");
    only_equal_jobs_join: |mode| scenario(mode, "unequal");
    a_private_tmp_is_shared [everywhere]: |mode| scenario(mode, "shared_tmp");
    a_private_tmp_shows_only_the_ssh_agent: |mode| {
        require(&["ssh-agent"]);
        scenario(mode, "ssh_agent");
    };
    a_job_joins_although_the_network_is_down [remote];
    the_last_job_frees_tmpdir_before_it_ends [remote];
    other_groups_get_another_container [root]: |mode| scenario(mode, "other_groups");
    each_job_has_its_own_ports [remote]: |mode| scenario(mode, "ports");
    a_stopped_job_carries_no_datagrams_of_others [remote]: |mode| scenario(mode, "datagrams");
    a_daemons_writes_arrive_with_the_job: |mode| scenario(mode, "daemon_writes");
    a_daemon_holds_the_directories_of_running_jobs [remote]: |mode| scenario(mode, "daemon_holds_for_jobs");
    a_daemon_holds_no_directory_between_jobs [remote]: |mode| scenario(mode, "daemon_holds_nothing_alone");
    daemons_have_no_place_in_the_queue: |mode| scenario(mode, "daemons_and_queue");
    containers_are_listed_and_stopped: |mode| scenario(mode, "listing");
    the_last_job_keeps_shared_memory: |mode| scenario(mode, "shared_memory");
    calls_of_a_coding_agent_end_separately: |mode| scenario(mode, "agents_calls");
    a_watch_for_opens_slows_no_later_job [remote]: |mode| scenario(mode, "ended_watch");
    gradle_is_warned_of_locks_elsewhere: |mode| scenario(mode, "gradle_locks");
    sccache_serves_later_jobs: |mode| {
        require(&["sccache", "cc"]);
        scenario(mode, "real_sccache");
    };
}

#[test]
fn a_language_server_sees_the_volumes() {
    require(&["clangd"]);
    scenario(Mode::EMBEDDED, "language_server");
}

#[test]
fn jobs_join_although_home_has_changed_the_directory_behind_a_volume() {
    scenario(Mode::EMBEDDED, "changes_behind_a_volume");
}

#[test]
fn moving_a_module_with_a_volume_ends_the_jobs_inside() {
    scenario(Mode::EMBEDDED, "moved_module");
}

#[test]
fn each_job_says_why_it_shares_a_volume_with_another_container() {
    scenario(Mode::EMBEDDED, "shared_volume");
}

#[test]
fn a_job_that_has_ended_shares_no_volume() {
    scenario_in(Arena::with_pause_points(Mode::EMBEDDED), "ended_while_starting");
}

#[test]
fn a_nested_job_fails_without_its_projects_volume() {
    scenario(Mode::EMBEDDED, "nested_in_another_project");
}

#[test]
fn a_restricted_node_does_not_reach_the_ssh_agent() {
    let script = r#"
        printf '%s\n' 'contain = "project"' 'private_tmp = true' > afield.toml; afield init --approve
        place=$(mktemp -d /tmp/ssh-XXXXXXXX); export SSH_AUTH_SOCK=$place/agent
        ssh-agent -D -a $SSH_AUTH_SOCK > /dev/null & await test -S $SSH_AUTH_SOCK
        fails 'No such file' afield run --on node ssh-add -L
        kill $!; wait; rm -r $place"#;
    crate::common::restricted::check(&["ssh-agent"], script);
}

/// The next container would otherwise get another `TMPDIR` if this one's init were slow.
fn the_last_job_frees_tmpdir_before_it_ends(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    arena.output("echo 'contain = \"project\"' > afield.toml; afield init --approve");
    let waits = "echo ready; until [ -e go ]; do sleep 0.02; done; echo done";
    let mut job = arena.start(&arena.afield(&["run", "--on", "node", "sh", "-c", waits]));
    job.until_output("ready");

    let mut all = arena.watch().all().into_iter();
    let init = all.find(|it| it.comm == "afield-project").unwrap();
    init.stop();
    arena.write("go", "");
    job.until_output("done");
    arena.output("afield run --on node --no-project --contain true");
    assert!(job.is_alive());

    init.resume();
    job.wait().expect_exit(0);
    arena.expect_clean();
}

fn a_job_joins_although_the_network_is_down(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.set_grace("120");
    arena.start_node();
    arena.output("echo 'contain = \"project\"' > afield.toml; afield init --approve");
    let start =
        |script: &str| arena.start(&arena.bash(&format!("exec afield run --on node sh -c '{script}'")));

    let mut server = start("uname -n > host; echo ready; exec sleep 1000");
    server.until_output("ready");
    arena.set_network_up(false);

    // The first asks the silent node, and the second finds the link down.
    let jobs = [(); 2].map(|()| {
        let job = start("test $(uname -n) = $(cat host)");
        until("the job's admission", || {
            let all = arena.json(&["ps", "--json"]);
            all.as_array()?
                .iter()
                .any(|it| it["pid"] == job.pid())
                .then_some(())
        });
        job
    });
    arena.set_network_up(true);
    jobs.into_iter().for_each(|job| job.wait().expect_exit(0));

    arena.output("afield stop");
    server.wait().expect_signal(libc::SIGTERM);
    arena.expect_clean();
}
