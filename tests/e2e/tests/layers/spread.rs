//! Tests `--spread` jobs that use a node configured with `restrict = true`.
//!
//! The node's restrictions must also apply to the job's processes at home.

use afield_e2e::Mode;

use crate::common::restricted::{LOCAL_IPC, check, check_as};

/// Defines the shell function `spread SCRIPT`, which runs a script at home as a `--spread` job.
///
/// The job first waits for the node to be ready, by repeating a probe command until afield runs it there. The
/// probe checks for afield's runtime directory, which is visible only at home.
const SPREAD: &str = r#"
cp /bin/dash remote; export AFIELD_GO=remote AFIELD_STAY=afield,sh,python3,cat,chmod,mkfifo,make,grep
spread() {
    afield run --spread --on ${ON:-node} sh -ec "while ./remote -c 'test -e $AFIELD_RUNTIME_DIR'; do :; done; $1"
}
"#;

#[test]
fn a_program_that_the_node_wrote_has_only_its_grant() {
    let program = include_str!("../../programs/layers/outside_grant.py");
    let script = r#"
        mkdir -p sub .git/hooks ~/shared; echo data | tee sub/key ~/input > ~/shared/file
        grant "read = ['~/shared']"; grant "hide = ['$PWD/sub/key']"
        read pid port < <(exec python3 source.py serve); trap 'kill $pid' EXIT
        planted() { spread "./remote -c 'cat source.py > planted.py'; python3 planted.py $pid $port" < ~/input; }
        test $(planted) = none
        test $(AFIELD_TEST_NO_LANDLOCK_SCOPES=1 planted) = none
        test $(python3 source.py $pid $port < ~/input) = all
        grant 'network = true'; grant 'signals = true'
        test $(planted) = signal,network"#;
    for mode in [Mode::TCP, Mode::TCP_ROOT] {
        check_as(
            mode,
            &["python3"],
            &format!("{SPREAD}cat > source.py <<'END'\n{program}END\n{script}"),
        );
    }
}

#[test]
fn files_are_created_at_home_as_without_a_jail() {
    let program = include_str!("../../programs/layers/new_names.py");
    let script = r#"
        seed=29252; python3 names.py $seed > ~/native
        afield run --spread --on node python3 names.py $seed | diff ~/native - >&2"#;
    check(
        &["python3"],
        &format!("cat > names.py <<'END'\n{program}END\n{script}"),
    );
}

#[test]
fn signals_stay_in_the_job_without_landlocks_scopes() {
    let script = r#"
        export AFIELD_TEST_NO_LANDLOCK_SCOPES=1; trap 'exit 1' WINCH
        spread 'sleep 600 & kill $!; wait; sleep 600 & ./remote -c "kill $!"; wait
            timeout 0.1 sleep 600 || test $? = 124
            trap "seen=1" WINCH; kill -WINCH 0; test $seen'
        fails 'signals = true' spread "kill -WINCH $$"
        grant 'network = true'; fails 'abstract sockets' spread true"#;
    check(&[], &format!("{SPREAD}{script}"));
}

#[test]
fn neither_the_agent_nor_a_deputy_leads_out() {
    let script = r#"
        cp $(command -v afield) .; mkdir sub; mkfifo ready go
        job_agent='unset AFIELD_CONFINED; export AFIELD_RUNTIME_DIR=$AFIELD_RUNTIME_DIR/job-$PPID'
        fails 'No such file' spread "$job_agent; ./afield run --on embedded cat ~/.ssh/id"
        printf '[node.own]\ncommand = ["touch", "%s"]\n' ~/escaped > own.toml
        fails 'only start programs' spread "$job_agent; ./afield --config own.toml run --on own true"
        fails 'afield: ' spread "$job_agent; ./afield agent stop --force"
        afield agent status; test ! -e ~/escaped
        spread './remote -c "cd sub; : > ../ready; : < ../go" & : < ready
            test -e /proc/$!/cwd/../remote; test ! -e /proc/$!/cwd/../../home/.ssh/id; : > go; wait $!'
        fails 'is a directory' spread true 7< ~"#;
    check(&[], &format!("{SPREAD}{script}"));
}

#[test]
fn the_grant_applies_on_the_jobs_other_nodes() {
    let script = r#"
        afield run --spread --on node2 cat ~/.ssh/id
        AFIELD_RUNTIME_DIR=../node-run XDG_CONFIG_HOME=$PWD/../node-config $AS_NODE afield node drain
        ON=node,node2 fails 'may not read' spread './remote -c "cat ~/.ssh/id"'"#;
    check(&[], &format!("{SPREAD}{script}"));
}

#[test]
fn a_node_that_only_the_agent_restricts_is_not_used() {
    let script = r#"
        afield run --on node true; : > other.toml
        afield --config other.toml run --spread --on node sh -c 'until test -s errors; do ./remote -c :; done' 2> errors
        grep "restricted in the agent's configuration" errors"#;
    check(&[], &format!("{SPREAD}{script}"));
}

#[test]
fn programs_work_and_leave_nothing_behind() {
    let script = r#"
        spread 'python3 ipc.py; rm -r d; ./remote -c "python3 ipc.py"
            f=$(mktemp); ./remote -c "echo shared > $f"; grep shared $f; rm $f
            sleep 600 & ./remote -c "kill $!"; wait
            ./remote -c "d=\$(mktemp -dp /tmp); cd \$d; test \$(/bin/pwd) = \$d && rmdir \$d"'
        fails 'rights of node node at home' spread 'cat ~/.ssh/id'
        test -z "$(ls $AFIELD_RUNTIME_DIR | grep job-)"
        afield agent stop; test -z "$(ls $TMPDIR)""#;
    check(&["python3"], &format!("{SPREAD}{LOCAL_IPC}{script}"));
}
