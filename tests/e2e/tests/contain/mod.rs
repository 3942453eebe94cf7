//! Jobs with `--contain`. Tests of other subjects run in this way too, under names that begin with `contained::`.

mod callers;
mod endings;
mod failures;
mod ports;
mod projects;
mod services;

use afield_e2e::{Arena, Case, Ended, Mode, Pair, Session, cases, modes, require, script};

/// The tests of other subjects that also run contained, by the start of their names.
const SHARED: &[&str] = &[
    "files::coherence::",
    "security::lending::root_",
    "recovery::losses::a_lost_write",
    "recovery::losses::killed_from_home",
    "calls::old_kernels::inherited_storm",
    "calls::programs::attributes::tcp",
    "calls::programs::edges_of_processes",
    "calls::programs::files::tcp",
    "calls::programs::locks::tcp",
    "calls::programs::mapping::tcp",
    "calls::programs::names::tcp",
    "calls::programs::namespaces",
    "calls::programs::watches_of",
    "applications::projects::",
    "files::moved_directories::",
    "files::writes::",
];

/// Those of [`SHARED`] that need what a contained job gives up.
const EXCEPTIONS: &[&str] = &[
    "files::coherence::ordered_by_signal",
    "files::coherence::owned::where_it_works",
    "files::coherence::where_it_works",
    "files::coherence::working_directories",
    "files::writes::disk_fills_up",
    "files::writes::mapped_after_passing",
    "files::writes::store_published_by_signal",
];

pub fn is_shared(name: &str) -> bool {
    let is_in = |list: &[&str]| list.iter().any(|start| name.starts_with(start));
    is_in(SHARED) && !is_in(EXCEPTIONS)
}

/// Runs a function of `scenarios.sh`.
fn scenario(mode: Mode, function: &str) {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);

    for (name, text) in [
        ("confinement.py", script!("contain/confinement.py")),
        ("network.py", script!("contain/network.py")),
        ("watching.py", script!("contain/watching.py")),
    ] {
        arena.write(name, text);
    }
    let node = if arena.node_pid().is_some() {
        "node"
    } else {
        "embedded"
    };
    arena.start_neighbour();
    let (bin, functions) = (arena.bin().display(), script!("contain/scenarios.sh"));
    arena.prepare(&format!("PATH={bin}:$PATH node={node}; {functions}\n{function}"));
    arena.expect_clean();
}

modes! {
    pids_and_temporary_files_are_its_own [everywhere]: |mode| scenario(mode, "namespaces");
    private_tmp_keeps_the_working_directory: |mode| scenario(mode, "private_tmp");
    files_in_shared_memory_are_kept: |mode| scenario(mode, "leftovers");
    results_in_tmpdir_are_kept [everywhere]: |mode| scenario(mode, "temporary_results");
    nice_and_renice_apply [local]: |mode| scenario(mode, "priorities");
    known_pid_files_are_refused: |mode| scenario(mode, "pid_files");
    homes_processes_are_alive_but_get_no_signal: |mode| scenario(mode, "homes_processes");
    private_files_are_locked_without_home [remote]: |mode| scenario(mode, "private_locks");
    processes_outlast_the_first: |mode| scenario(mode, "outlasting");
    commands_name_the_option: |mode| scenario(mode, "reports");
    a_nested_command_runs_in_place: |mode| scenario(mode, "nested");
    edits_arrive_with_the_next_job [remote]: |mode| scenario(mode, "edits");
    the_name_of_homes_terminal_needs_no_search [remote]: |mode| scenario(mode, "terminal_name");
    shells_and_children_do_not_wait [remote]: |mode| scenario(mode, "repetitions");
    only_named_ports_lead_home [remote]: |mode| scenario(mode, "network");
    one_watcher_covers_both_machines [local]: |mode| scenario(mode, "watching");
    layers_and_own_directories_apply: |mode| scenario(mode, "layers");
    a_lent_node_confines_it [every_account]: |mode| scenario(mode, "confinement");
    a_lent_node_hides_the_memory_of_init [basic_remote]: |mode| scenario(mode, "memory_of_init");
    debuggers_work_on_ones_own_account [local]: |mode| {
        require(&["gdb", "strace"]);
        scenario(mode, "debuggers");
    };
    a_debugger_makes_a_limited_write_fail [local]: |mode| {
        require(&["strace"]);
        scenario(mode, "debugged_write");
    };
    keys_and_job_control_reach_it;
    a_shell_has_its_own_terminal;
    a_hangup_ends_its_input;
}

fn exclusion(script: &'static str) -> Case {
    let case = Case::home(script).file("exclusion.py", script!("contain/exclusion.py"));
    case.tools(&["python3"])
}

cases! {
    descriptors_and_status [basic]: Case::guest("cat; echo error >&2; echo 1 > file; exit 3").stdin("input").stderr("error").exits(3);
    a_failed_start_leaves_its_message: Case::home("echo '#!/missing' > s; chmod +x s; { $AF ./s; seq 99; } > out 2>&1; grep -cF ./s out && rm out");
    signals: Case::home(script!("contain/signals.sh")).tools(&["flock"]);
    locks_in_tmpdir_exclude_home: exclusion("python3 -SB exclusion.py locks $AF");
    a_pid_of_home_is_alive_until_it_ends: exclusion("python3 -SB exclusion.py pids $AF");
    pipes_passed_to_another_job: Case::home(script!("contain/passing.sh")).tools(&["python3"]);
    a_file_size_limit_spares_streams: Case::home(concat!("python3 - $AF <<'END'\n", include_str!("../../scripts/contain/size_limit.py"), "END")).tools(&["python3"]);
    inotify_has_the_announced_bytes: Case::guest("python3 -S event_sizes.py").file("event_sizes.py", script!("contain/event_sizes.py")).tools(&["python3"]);
    owners_stay_exact [every_account]: Case::guest("python3 -S owners.py").file("owners.py", script!("contain/owners.py")).tools(&["python3"]);
    process_substitution: Case::home("$AF bash -c 'seq 100000 > >(sleep 0.3; gzip -n > a.gz; echo done)' | cat; zcat a.gz | cksum").tools(&["bash", "gzip"]);
}

#[test]
fn owners_are_translated_for_a_user_namespace() {
    let case =
        Case::guest("for map in -r -c ''; do unshare -U $map stat -c %u:%g /etc/passwd . || exit; done");
    afield_e2e::check(
        "user_namespace",
        &case.tools(&["unshare"]),
        Mode::EMBEDDED_NO_SUBIDS,
    );
}

fn keys_and_job_control_reach_it(mode: Mode) {
    let pair = Pair::open(mode, &Session::home_bash(), &["bash"]);
    pair.until_row("$");

    // While the job runs, home's terminal has other modes.
    pair.keys("$AF sh -c 'echo $((6 * 7))x; exec sed s/a/b/g'\r");
    pair.until_both("42x");
    pair.keys("aaa\r");
    pair.until_both("bbb");

    pair.keys("\x1a");
    pair.until("Stopped");
    pair.until_row("$");
    pair.keys("fg\r");
    pair.until_both("$ fg\n$AF");
    pair.keys("caac\r");
    pair.until_both("cbbc");

    pair.keys("\x03");
    for terminal in [&pair.native, &pair.afield] {
        terminal.until("^C\n$");
    }
    pair.keys("exit\r");
    assert_eq!(pair.end(), Ended::Exit(130));
}

fn a_shell_has_its_own_terminal(mode: Mode) {
    let pair = Pair::open(mode, &Session::bash(), &["bash"]);
    pair.until_both("$");
    pair.keys("stty size < /dev/tty; until stty size | grep 30; do sleep 0.02; done\r");
    pair.until_both("24 80");
    pair.resize(30, 100);
    pair.until_both("30 100");

    pair.keys("sh -c 'echo $((6 * 7))x; exec cat'\r");
    pair.until_both("42x");
    pair.keys("\x1a");
    pair.until_both("Stopped");
    pair.keys("kill -9 %1; wait -f; exec sh -c 'exit 3'\r");
    assert_eq!(pair.end(), Ended::Exit(3));
}

fn a_hangup_ends_its_input(mode: Mode) {
    let session = Session::guest(&["sh", "-c", "trap '' HUP; echo ready; cat; exit 3"]);
    let pair = Pair::open(mode, &session, &[]);
    pair.until_both("ready");
    assert_eq!(pair.hang_up(), Ended::Exit(3));
}
