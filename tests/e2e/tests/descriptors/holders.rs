//! An object whose holders are on several machines, or unknown, is shared or refused, but never copied.

use afield_e2e::{Case, cases, script, variants, write_files};

use crate::common::two_nodes;

fn case(name: &str) -> Case {
    Case::home(&format!("python3 holders.py {name} $AF"))
        .file("holders.py", script!("holders/holders.py"))
        .tools(&["python3"])
}

fn check(command: &str, expected: &str) {
    two_nodes::check(
        &["python3"],
        &format!(
            "{}python3 holders.py {command}",
            write_files!("holders/", "holders.py")
        ),
        expected,
    );
}

cases! {
    a_passed_timer_stays_shared: case("timer");
    a_sealed_memfd_has_one_offset: case("sealed");
    a_file_that_is_passed_twice_has_one_offset: case("twice");
    a_user_of_asynchronous_io_shares_its_offset: case("asynchronous");
    a_socket_pair_keeps_its_options: case("options");
    an_unlinked_file_is_readable_through_proc: case("shown");
    an_unread_urgent_byte_joins_the_stream: case("urgent");
    an_urgent_byte_at_the_mark_is_replaced: case("replaced");
    a_pipe_in_transit_stays_connected [remote]: case("transit");
    a_move_does_not_disturb_peeks [remote]: case("peeked");
    an_inherited_directory_has_one_offset: case("listed").comes_home();
    a_sent_directory_has_one_offset: case("sent").comes_home();
    a_received_directory_has_one_offset: case("received").comes_home();
    a_received_directory_keeps_its_lock_without_a_move: case("locked");
    each_open_file_of_a_directory_has_its_own_lock: case("separate 9< .");
    an_inherited_directory_is_locked_until_its_last_close: case("inherited");
    an_inherited_directory_has_one_set_of_flags: case("flags 9< .");
    a_passed_file_is_not_closed_early: case("written");
    a_childs_registration_lasts: case("registered");
    two_open_files_of_a_directory_come_home: case("both 8< . 9< .").comes_home();
    paths_from_an_inherited_directory_need_no_move:
        Case::home("mkdir d; echo text > d/f; exec 9< d; flock d $AF find d -type f -exec cat {} /dev/fd/9/f ';'");
}

#[test]
fn what_cannot_be_shared_is_refused() {
    check(
        "refused afield run -v --on node 2> why; grep -oE 'a signalfd|an epoll instance|in-flight descriptors' why | LC_ALL=C sort -u",
        "True\nTrue\nTrue\na signalfd\nan epoll instance\nin-flight descriptors\n",
    );
}

#[test]
fn a_directory_that_cannot_be_sent_is_named() {
    check(
        "sent afield run --stay --on node 2> why || grep -c 'to pass a directory' why",
        "[]\n1\n",
    );
}

#[test]
fn a_descriptor_that_misses_a_confined_guest_is_unusable() {
    check("missed afield run --on node --read-only /usr", "b'te'\nEBADF\n");
}

#[test]
fn a_checkpoint_that_would_omit_unread_data_is_refused() {
    check("unread afield", "True False\n");
}

variants! {
    an_indirect_path_does_not_reach_the_deputys_descriptor {
        plain: check("indirect afield run --on node 2> why; grep -q 'leads indirectly' why", "True 2\n95 95\n95 95\n");
        confined: check("indirect afield run --on node --read-only /usr", "True 2\n95 95\n95 95\n");
    }
}

#[test]
fn a_fork_leaves_home_and_returns_to_use_what_it_shares() {
    check(
        "forks afield",
        "wait [] True\nadd [1, 1] True\nremove [] True\nlist [1] False\n",
    );
}

#[test]
fn a_pool_moves_with_its_event_loop() {
    check("pool afield run --on node", &"1 []\n".repeat(3));
}

fn list_inherited_directory(option: &str) {
    let script = format!(
        "exec 9< .; afield run {option} --on node python3 -c 'import os; os.listdir(9)' 2> why ||
            grep -c 'come home to use a directory' why"
    );
    two_nodes::check(&["python3"], &script, "1\n");
}

variants! {
    a_directory_that_cannot_be_shared_is_named {
        staying: list_inherited_directory("--stay");
        confined: list_inherited_directory("--read-only=/usr");
        contained: list_inherited_directory("--contain");
    }
}

#[test]
fn another_jobs_queued_descriptors_obstruct_nothing() {
    check("stranger afield run --on node", "b'one'\nb'two'\n");
}

/// Runs `commands`, which use the functions of `restored.sh`.
fn restored(commands: &str, expected: &str) {
    let (program, functions) = (
        write_files!("holders/", "restored.py"),
        script!("holders/restored.sh"),
    );
    two_nodes::check(
        &["python3"],
        &format!("{program}{functions}\n{commands}"),
        expected,
    );
}

variants! {
    restored_processes_share_what_they_shared {
        empty_epoll_from_home: restored("save empty env; compare --force --on node2", "");
        empty_epoll_from_a_node: restored("save empty afield run --portable --on node; compare --force --on node2", "");
        used_epoll_from_home: restored("save watch env; compare", "");
        used_epoll_from_a_node: restored("save watch afield run --portable --on node; compare", "");
        used_epoll_reaches_a_node_only_by_force: restored(
            "save watch afield run --portable --on node; : > out
            afield restore --on node2 image 2> why || grep -c 'share an epoll instance.*--force' why
            test ! -s out && afield restore --force --on node2 image 2> why && wc -l < out",
            "1\n3\n",
        );
    }
}

#[test]
fn a_contained_job_seeks_on_a_duplicate_of_its_output() {
    let script = r#"code='import os; os.dup2(1, 40); os.write(1, b"abcdef"); os.lseek(1, 0, 1); os.write(40, b"gh"); os.lseek(40, -3, 1)'
        for launcher in env 'afield run --contain --on node'; do
            { $launcher python3 -c "$code" < /dev/null; printf X; } 2>&1 > out | cat
            cat out; echo
        done"#;
    two_nodes::check(&["python3"], script, &"abcdeXgh\n".repeat(2));
}

#[test]
fn a_directorys_lock_follows_its_holder() {
    check("carried afield run --portable --on node", "0\n0\n");
}

variants! {
    a_contained_job_shares_an_inherited_directory {
        lock: check("inherited afield run --contain --on node", "0\n0\n0\n");
        flags: check("flags 9< . > native; python3 holders.py flags afield run --contain --on node 9< . | diff native -", "");
    }
}

/// Runs `commands`, which use the functions of `family.sh`. A restored job prints whether the directory's offset is
/// still 0, and whether the directory is unlocked.
fn family(commands: &str, expected: &str) {
    let (program, functions) = (
        write_files!("holders/", "family.py"),
        script!("holders/family.sh"),
    );
    two_nodes::check(
        &["python3"],
        &format!("{program}{functions}\n{commands}"),
        expected,
    );
}

variants! {
    a_checkpoint_keeps_a_directory_that_is_open_at_home {
        with_its_offset: family("start python3 family.py 9< d; move_child; save; restore", &"False True\n".repeat(2));
        with_its_lock: family(
            "{ flock 9; start afield run --portable --on node python3 family.py; } 9< d; save; restore",
            &"False False\n".repeat(2),
        );
        unless_a_signalfd_is_polled: family("start python3 family.py signals 9< d; is_refused 'instance shared with another'", "1\n");
        unless_an_epoll_instance_is_split: family("start python3 family.py poll 9< d; move_child; is_refused 'epoll instance.*move it home'", "1\n");
    }
}

#[test]
fn memory_that_a_hidden_process_shares_stays_at_home() {
    check("hidden afield", "True\nTrue\n3\n");
}

/// Runs `commands`, which use the functions of `options.sh`.
fn socket_options(commands: &str, expected: &str) {
    let (program, functions) = (
        write_files!("holders/", "options.py"),
        script!("holders/options.sh"),
    );
    two_nodes::check(
        &["python3"],
        &format!("{program}{functions}\n{commands}"),
        expected,
    );
}

variants! {
    a_restored_socket_keeps_its_options_or_the_loss_is_named {
        from_home: socket_options("save env python3 options.py; restore", "multicast\n[] 30000\n[] 30000\n");
        from_a_node: socket_options("save afield run --portable --on node python3 options.py; restore", "multicast\n[] 30000\n[] 30000\n");
        a_filter_is_refused: socket_options("save python3 options.py filter; test ! -e image", "packet filter\n125\n[] 30000\n");
    }
}

#[test]
fn a_checkpoint_leaves_the_peek_offset_of_a_connection() {
    let commands = r#"
        python3 peek.py < /dev/null > out 2> errors &
        await test -e ready -o -s errors
        afield checkpoint -o image $! > why 2>&1 || cat why
        touch go; wait $! || echo $?; cat out errors
        if [ -e has-offset ]; then grep -q 'connection.*cannot be restored' why; fi"#;
    two_nodes::check(
        &["python3"],
        &[write_files!("holders/", "peek.py"), commands].concat(),
        "b'hello'\n",
    );
}

#[test]
fn a_checkpoint_names_the_options_that_it_cannot_read() {
    let script = script!("holders/hidden_options.py");
    two_nodes::check(&["python3"], &format!("python3 - <<'END'\n{script}\nEND"), "[]\n");
}
