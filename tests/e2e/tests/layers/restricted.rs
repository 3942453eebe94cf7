//! Tests nodes configured with `restrict = true`.
//!
//! Also tests whether a job can get around its file access restrictions by bypassing home's file server.

use crate::common::restricted::{LOCAL_IPC, check};

/// Runs a function of `programs/preset.sh`.
fn preset(tools: &[&str], name: &str) {
    check(
        tools,
        &format!("\n{}{name}", include_str!("../../programs/layers/preset.sh")),
    );
}

#[test]
fn builds_get_caches_of_their_own() {
    preset(&["go", "ccache"], "own_caches");
}

#[test]
fn git_works_in_a_linked_worktree_and_a_submodule() {
    preset(&["git"], "outer_repositories");
}

#[test]
fn a_virtual_environment_finds_its_interpreter() {
    preset(&["python3"], "virtual_environments");
}

#[test]
fn the_commands_environment_and_the_users_packages_are_readable() {
    preset(&["python3"], "user_packages");
}

#[test]
fn git_keeps_its_global_ignore_file_but_not_its_secrets() {
    preset(&["git"], "global_git_settings");
}

#[test]
fn a_shared_cargo_target_directory_needs_a_grant() {
    preset(&[], "shared_target");
}

#[test]
fn denials_suggest_only_grants_that_work_and_are_safe() {
    preset(&[], "advice");
}

#[test]
fn a_spread_job_keeps_what_it_leaves_in_temporary_directories() {
    preset(&[], "leftovers");
}

#[test]
fn temporary_files_are_saved_after_the_last_process() {
    preset(&["strace"], "late_leftovers");
}

#[test]
fn a_lost_temporary_file_fails_the_job() {
    preset(&["strace"], "lost_leftovers");
}

#[test]
fn denials_are_grouped_by_directory() {
    preset(&[], "grouped_denials");
}

#[test]
fn a_denial_is_reported_once_with_the_setting_that_allows_it() {
    check(
        &["python3"],
        r#"
        sleep 600 & other=$!; trap 'kill $other' EXIT
        touch ~/notes
        for command in 'cat ~/notes' 'touch ~/new' 'python3 -c "import socket; socket.socket()"' "kill -CONT $other"; do
            # The command's own message is written in pieces, and afield's may arrive between them.
            fails 'to allow it' afield run --on node sh -c "($command; $command) 2> /dev/null"
            test $(echo "$out" | grep -c '^afield:') = 1
            remedy=$(echo "$out" | grep '^afield:' | cut -d'`' -f2)
            case $remedy in afield*) $remedy;; *) grant "$remedy";; esac
            afield run --on node sh -c "$command"
        done"#,
    );
}

#[test]
fn the_restriction_follows_the_node_under_any_name_and_configuration() {
    check(
        &[],
        r#"
        afield run --on node2 cat ~/.ssh/id
        fails 'may not read' afield run --on node cat ~/.ssh/id
        fails 'may not read' afield run --on $ADDRESS cat ~/.ssh/id
        (cd ~; fails 'may not read' afield run --on node cat .ssh/id)
        mv $XDG_CONFIG_HOME/afield/config.toml ../other.toml
        afield run --on node cat ~/.ssh/id
        fails 'may not read' afield --config ../other.toml run --on node cat ~/.ssh/id"#,
    );
}

#[test]
fn a_node_cannot_widen_the_grant_of_later_jobs() {
    check(
        &["git"],
        r#"
        git init -q; mkdir sub; echo other > $TMPDIR/other
        (cd sub; afield run --on node sh -ec "ln -s ~/.ssh ../bin; echo x > $TMPDIR/own; cat $TMPDIR/own; rm $TMPDIR/own \$(mktemp)")
        PATH=$PWD/bin:$PATH fails 'No such file' afield run --on node cat bin/id
        fails 'No such file' afield run --on node cat $TMPDIR/other; rm $TMPDIR/other
        fails denied afield run --on node mkdir $TMPDIR/afield-tmp-of-another-tree
        fails Read-only afield run --on node touch .git/hooks/pre-commit
        fails Read-only afield run --on node --audit log rm log
        fails busy afield run --on node mv .git old
        grant "write = ['/']"
        fails Read-only afield run --on node touch $XDG_CONFIG_HOME/afield/config.toml
        fails 'No such file' afield run --on node ls $AFIELD_RUNTIME_DIR"#,
    );
}

#[test]
fn a_spread_build_needs_only_the_preset() {
    check(
        &["gcc", "make"],
        r#"
        echo 'int main(void) { return 0; }' | tee a.c > b.c
        make a b; mkdir native; mv a b native
        export AFIELD_GO=cc1,as,stat
        wait_for_node='while stat $AFIELD_RUNTIME_DIR > /dev/null 2>&1; do :; done'
        afield run --spread --on node sh -c "$wait_for_node; make -j2 a b 2> errors"
        cat errors; test ! -s errors; cmp a native/a; cmp b native/b
        afield log | grep 'on node.*cc1'"#,
    );
}

#[test]
fn a_process_keeps_its_view_wherever_it_moves() {
    check(
        &[],
        r#"
        for options in '--on node' "--on home --hide $HOME/.ssh"; do
            reader afield run $options; ask hidden
            afield move $job node2; runs_on node2; ask hidden
            afield move $job home; runs_on embedded; ask hidden
            fails 'directly at home' afield move $job home
            afield move $job node; runs_on node; ask hidden; finish
        done
        for start in env 'afield run --on node2'; do
            reader $start; ask visible
            afield move $job node; ask hidden
            afield move $job home; runs_on embedded; ask hidden; finish
        done"#,
    );
}

#[test]
fn a_drain_neither_lifts_nor_adds_a_restriction() {
    check(&[], afield_e2e::script!("restricted/drain.sh"));
}

#[test]
fn a_confined_job_cannot_leave_its_view() {
    check(
        &["python3"],
        r#"
        for options in '--on node' "--hide $HOME/.ssh"; do
            fails 'No such file' afield run $options afield run cat ~/.ssh/id
            fails 'outer `afield run`' afield run $options afield run --on home cat ~/.ssh/id
            fails 'No such file' afield run $options env -i $(command -v afield) run --on home /bin/cat ~/.ssh/id
            fails 'unshare failed' afield run $options unshare -U cat ~/.ssh/id
            fails 'cat: ' afield run $options cat /proc/$$/root$HOME/.ssh/id
            fails 'cat: ' afield run $options cat /proc/$$/environ
        done
        fails 'on a restricted node cannot move' afield run --on node unshare -U true
        fails 'Permission denied' afield run --no-network python3 -c 'import socket; socket.socket()'
        echo data > input; fails 'denied' afield run --read-only . sh -c 'echo x > /dev/stdin' < input
        fails 'cannot add layers' afield run afield run --no-network true
        fails 'with --spread' afield run --spread --no-network true
        fails 'No such file' afield run --hide mistyped true
        grant '[layers]'; grant "hide = ['~/.ssh']"
        fails 'No such file' afield run cat ~/.ssh/id"#,
    );
}

#[test]
fn processes_of_a_confined_job_communicate() {
    let script = r#"
        for start in env 'afield run --on node' 'afield run --allow . --no-network'; do
            $start python3 ipc.py; rm -r d
            $start sh -c 'sleep 600 & kill $!; wait; timeout 0.1 sleep 600; echo $? > /dev/stdout' > ~/status
            grep 124 ~/status
        done
        afield run --on node --scratch python3 ipc.py; test ! -e d
        afield run --on node sh -c 'kill 0; sleep 600' || test $? = 143
        afield run --on node sh -c 'trap "seen=\$i" USR1; for i in $(seq 50); do kill -USR1 0; [ "$seen" = $i ] || exit 1; done'"#;
    check(&["python3"], &format!("{LOCAL_IPC}{script}"));
}

#[test]
fn a_node_is_added_with_a_restriction() {
    check(&[], afield_e2e::script!("restricted/add_node.sh"));
}

#[test]
fn a_checkpoint_cannot_lift_a_restriction() {
    check(
        &[],
        r#"
        reader afield run --on node; ask hidden
        afield move $job home
        fails 'would not be confined' afield checkpoint $job; ask hidden; finish"#,
    );
}

#[test]
fn a_job_with_periodic_checkpoints_never_reaches_a_restricted_node() {
    check(
        &[],
        r#"
        reader afield run --on node2 --checkpoint-every 1h sh -c '"$@"; :' -; ask visible
        for pid in $job $(pgrep -P $job); do fails 'with --checkpoint-every' afield move $pid node; done
        AFIELD_RUNTIME_DIR=../node2/run XDG_CONFIG_HOME=$PWD/../node2/config $AS_NODE afield node drain; ask visible
        fails 'with --checkpoint-every' afield move $job node; ask visible; finish
        : > other.toml
        fails 'with --checkpoint-every' afield --config other.toml run --on node --checkpoint-every 1h true"#,
    );
}

#[test]
fn a_restricted_node_gets_no_tracked_sources_in_bulk() {
    check(
        &["git"],
        r#"
        export AFIELD_FILES_CACHE=true; umask 022; git init -q; mkdir d
        for file in {a,d/b}.node{,2}; do echo text > $file; done; git add -A
        read_both() {
            afield run --on $1 sh -ec "read x < a.$1; read x < d/b.$1" & job=$!
            wait $job; afield explain --json $job > explained
        }
        read_both node; grep -F /d/b.node\" explained
        read_both node2; grep -F /a.node2\" explained; if grep -F /d/b.node2\" explained; then exit 1; fi"#,
    );
}
