//! How the processes of a container end, and which terminals they get.

use afield_e2e::{Arena, Mode, Running, modes, require, script};

/// No process needs `SIGKILL`, however slow it is, and one that has missed its `SIGTERM` fails the test.
const TIMERS: &str = "termination,stop-wait";

fn scenario(mode: Mode, function: &str) {
    scenario_in(Arena::new(mode), function);
}

/// Runs a function of `endings.sh`.
fn scenario_in(mut arena: Arena, function: &str) {
    require(&["python3"]);
    arena.lengthen_timers(TIMERS);
    arena.start_node();
    arena.write("terminals.py", script!("contain/terminals.py"));

    let node = arena.node_pid().map_or("embedded", |_| "node");
    let functions = [
        script!("contain/scenarios.sh"),
        script!("contain/projects.sh"),
        script!("contain/endings.sh"),
    ];
    arena.output(&format!(
        "set -eu; node={node}; {}\n{function}",
        functions.join("\n")
    ));
    arena.expect_clean();
}

/// Starts a project's server on a node whose network is then down. `timer` is shortened.
fn server_without_contact(timer: &'static str) -> (Arena, Running) {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("120");
    arena.lengthen_timers(TIMERS);
    arena.shorten_timer(timer);
    arena.start_node();
    arena.output("echo 'contain = \"project\"' > afield.toml; afield init --approve");
    let saves = "trap 'echo data > saved; exit 3' TERM; echo ready; while :; do sleep 0.05; done";
    let mut server = arena.start(&arena.afield(&["run", "--on", "node", "sh", "-c", saves]));
    server.until_output("ready");

    arena.set_network_up(false);
    (arena, server)
}

const AWAIT_OUTAGE: &str = "await sh -c 'afield log | grep -q \"no contact\"'";

#[test]
fn stop_waits_for_a_node_without_contact() {
    let (mut arena, server) = server_without_contact("none");
    let stop = arena.start(&arena.afield(&["stop"]));
    arena.output(AWAIT_OUTAGE);
    arena.set_network_up(true);

    stop.wait().expect_exit(0);
    server.wait().expect_exit(3);
    assert_eq!(arena.output("cat saved"), "data\n");
    arena.expect_clean();
}

#[test]
fn stop_fails_while_a_node_stays_without_contact() {
    let (mut arena, server) = server_without_contact("stop-wait");
    let stop = arena.run(&arena.afield(&["stop"]));
    stop.expect_exit(125);
    assert!(
        stop.message().contains("get SIGTERM as soon as that is back"),
        "{}",
        stop.message()
    );

    arena.set_network_up(true);
    server.wait().expect_exit(3);
    assert_eq!(arena.output("cat saved"), "data\n");
    arena.expect_clean();
}

#[test]
fn a_node_without_contact_postpones_no_kill_on_another() {
    let (mut arena, server) = server_without_contact("termination");
    let stays = "trap '' TERM; echo ready; exec sleep 1000";
    let mut stubborn = arena.start(&arena.afield(&["run", "--on", "embedded", "sh", "-c", stays]));
    stubborn.until_output("ready");
    arena.output(AWAIT_OUTAGE);

    let stop = arena.start(&arena.afield(&["stop"]));
    stubborn.wait().expect_signal(libc::SIGKILL);
    assert!(server.is_alive());

    // On a busy machine, the short time may be too short for the server.
    arena.set_network_up(true);
    server.wait();
    stop.wait().expect_exit(0);
    arena.expect_clean();
}

modes! {
    stop_terminates_every_process: |mode| scenario(mode, "stop_reaches_every_process");
    stop_works_inside_a_container: |mode| scenario(mode, "stop_from_inside");
    stop_names_the_other_jobs_of_a_container: |mode| scenario(mode, "stop_with_a_pid");
    stop_finds_a_renamed_project: |mode| {
        if std::env::temp_dir().metadata().unwrap().created().is_err() {
            afield_runner::skip("the temporary directory has no birth times, by which a renamed project is found");
        }
        scenario(mode, "stop_after_a_rename");
    };
    daemons_end_before_a_stopped_agent: |mode| scenario(mode, "a_forced_stop");
    daemons_end_before_the_agent_at_a_shutdown: |mode| scenario(mode, "a_shutdown");
    stop_keeps_the_status_of_an_ending_job: |mode| scenario_in(Arena::with_pause_points(mode), "stop_after_the_exit");
    stop_reaches_daemons_that_change_their_deputy: |mode| scenario_in(Arena::with_pause_points(mode), "during_a_handover 143 stop");
    a_shutdown_reaches_daemons_that_change_their_deputy: |mode| {
        scenario_in(Arena::with_pause_points(mode), "during_a_handover 125 agent stop --force");
    };
    a_closed_terminal_ends_the_foreground_job: |mode| scenario(mode, "a_closed_terminal");
    a_project_keeps_its_host_name: |mode| scenario(mode, "host_names");
    each_session_has_its_own_controlling_terminal: |mode| scenario(mode, "controlling_terminals");
    no_name_leads_home_to_another_terminal: |mode| scenario(mode, "terminal_names");
    a_pane_has_no_number_of_homes: |mode| scenario(mode, "pane_numbers");
    keyboxd_serves_a_container_from_home: |mode| scenario(mode, "key_boxes");
    pinentry_at_home_gets_the_keys: |mode| scenario(mode, "a_passphrase");
    tmux_runs_on_both_sides: |mode| {
        require(&["tmux"]);
        scenario(mode, "two_tmux_servers");
    };
}
