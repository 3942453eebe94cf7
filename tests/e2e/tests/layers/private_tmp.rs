//! Tests `--private-tmp`, which gives a job its own `/tmp`. The files in that directory stay on the node.

use afield_e2e::{Place, write_files};

use crate::common::transcript::{check, transcripts};

transcripts! {
    files_are_private_and_removed: r#"
        outer=$(mktemp -p /tmp); trap 'rm $outer' EXIT; mkfifo ready go
        run --private-tmp sh -ec 'test ! -e $1; echo inner > $1; echo $TMPDIR; mkdir -p /tmp/a/b; chmod 500 /tmp/a
            (cd /tmp/a; /bin/pwd); : > ready; : < go; mv $1 result' - $outer &
        : < ready; store=$(echo /tmp/afield-private-*$outer); test -e $store; : > go; wait $!
        cat $outer result
        await not eval 'test -n "$(ls -A ${store%$outer}/tmp)"'
        afield agent stop >&2; await test ! -e ${store%$outer}"#
        => "/tmp\n/tmp/a\ninner\n";

    the_next_job_gets_the_session_but_no_files: r#"
        mkfifo ready go
        job='test ! -e /tmp/d; ls /tmp | grep -x d || mkdir /tmp/d; echo $0 >> /tmp/d/f; chmod 500 /tmp/d; eval "$1"; cat /tmp/d/f'
        for n in 1 2 3; do run --private-tmp sh -ec "$job" $n 'ls -R /tmp/d > /dev/null; stat -c %i%w /tmp >> roots'; done
        uniq roots | wc -l
        run --private-tmp sh -ec "$job" first ': > ready; : < go; chmod 700 /tmp' &
        : < ready; run --private-tmp sh -ec "$job" second 'chmod 700 /tmp'; : > go; wait $!
        run --private-tmp stat -c %a /tmp"#
        => "1\n2\n3\n1\nsecond\nfirst\n1777\n";

    sockets_and_passed_files_work: concat!(write_files!("layers/", "passed_file.py"), "run --private-tmp python3 passed_file.py")
        => "/tmp/socket b'passed'\n";

    the_working_directory_has_its_visible_path: r#"
        AFIELD_FILES_CACHE=false run --private-tmp sh -c 'cd /tmp; mkdir a; cd a; /bin/pwd; readlink /proc/self/cwd'"#
        => "/tmp/a\n/tmp/a\n";

    random_changes_match_an_ordinary_file: concat!(write_files!("layers/", "random_writes.py"), "run --private-tmp python3 random_writes.py")
        => "True\n";
}

#[test]
fn data_stays_on_the_node_and_follows_the_job() {
    let script = r#"
        name=$(basename $(mktemp -u)); mkfifo in out
        afield run --on $NODE --private-tmp --audit log sh -c 'mkdir /tmp/$1; cd /tmp/$1; cp /bin/dash .; exec ./dash' - $name < in > out &
        exec 3> in 4< out
        ask() { echo "$1" >&3; read -r answer <&4; echo $answer; }
        at_home() { tr -d '\0' < /tmp/afield-private-*/tmp/$name/$1 | wc -c; }
        ask 'seq 400000 > a; touch -d @7 a; chmod 400 a; echo unlinked > u; exec 5< u 6> open; rm u; echo 1 >&6; echo made'
        at_home a
        afield move $! node2 >&2
        ask 'echo 2 >&6; seq 400000 | cmp - a && echo $(stat -c "%Y %a" a; cat open - <&5)'
        ask 'cp a b; echo copied'
        at_home b
        afield move $! $NODE >&2
        ask 'cmp a b; echo $?'
        exec 3>&-; wait $!
        grep -c "$name/a\",\"access\":\"read" log"#;
    check(
        Place::Tcp,
        script,
        "made\n0\n7 400 1 2 unlinked\ncopied\n0\n0\n1\n",
    );
}

#[test]
fn the_node_frees_deleted_files() {
    let script = r#"
        mkfifo ready go
        run --private-tmp sh -c 'seq 99999 > /tmp/f; : > ready; : < go; rm /tmp/f; : < ready' &
        : < ready; tmp=$AFIELD_E2E/node-tmp
        kept=$($AS_NODE find /proc/[0-9]*/fd -lname "$tmp/#*" 2> /dev/null || :); $AS_NODE tail -1 ${kept:?}; : > go
        await not eval '[[ $($AS_NODE readlink $kept) = $tmp/* ]]'
        : > ready; wait $!
        run --private-tmp sh -c 'mkdir /tmp/d; seq 99999 > /tmp/d/f; : > ready; : < go' &
        : < ready; kept=$($AS_NODE find /proc/[0-9]*/fd -lname "$tmp/#*" 2> /dev/null || :); : ${kept:?} > go; wait $!
        await not eval '[[ $($AS_NODE readlink $kept) = $tmp/* ]]'"#;
    check(Place::Tcp, script, "99999\n");
}

#[test]
fn the_deputy_shows_no_file_whose_data_is_on_the_node() {
    let script = r#"
        mkfifo go
        afield run --on $NODE --private-tmp sh -c 'exec 3> /tmp/private 4> public; echo data >&3; : < go' &
        await eval '[[ $(ls -l /proc/$!/fd 2>&1) = */public* ]]'
        find /proc/$!/fd -lname '*/private'; : > go; wait $!"#;
    check(Place::Tcp, script, "");
}

#[test]
fn the_next_job_removes_the_files_of_a_killed_agent() {
    let script = r#"
        mkfifo ready; name=left-$$
        run --private-tmp sh -c ": > /tmp/$name; : > ready; exec sleep 600" & : < ready
        file=$(echo /tmp/afield-private-*/tmp/$name)
        run --private-tmp true; test -e $file; store=${file%/tmp/*}; exec 3< $store
        agent=$(afield agent status --json | grep -m1 -oP '"pid": *\K[0-9]+'); kill -KILL $agent; wait $! || echo $?
        # Its socket accepts connections until its last thread has exited.
        await not eval 'grep -qs "^State:.[^ZX]" /proc/$agent/task/*/status'
        # Wait for the lock: the dying agent holds it at first, and the next one while it removes the files.
        flock 3; flock -u 3
        run --private-tmp true 3<&-; flock 3; test ! -e $store"#;
    check(Place::Embedded, script, "125\n");
}
