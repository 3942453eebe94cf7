//! Tests `--scratch`, `--encrypt` and `--private-tmp` for jobs with processes on two nodes.

use afield_e2e::Place;

use crate::common::transcript::check;

/// Checks that two shells of one job see each other's file changes across nodes.
///
/// Both start on one node, and one then migrates to the other node. The migrating shell has its executable
/// and open files in `directory`. The changes include files that the other shell has cached.
fn split(options: &str, directory: &str) {
    let script = format!(
        r#"mkdir d; echo secret > password; mkfifo a b out; exec 3<> a 4<> b 5<> out
        afield run --on $NODE {options} sh -c 'cd {directory}; mkdir new; cd new; cp /bin/dash .; ./dash <&4 & exec sh <&3' >&5 &
        ask() {{ echo "$2" >&$1; read -r answer <&5; echo $answer; }}
        second=$(ask 4 'echo one > f; exec 6< f 7> g; echo $$')
        ask 3 'echo $(cat f; ls ..)'
        afield move $second node2 >&2
        ask 4 'echo two >&7; cat <&6'
        ask 4 'echo three > f; echo four > ../h; basename $(/bin/pwd)'
        ask 3 'echo $(cat g f ../h; rm g; echo five > i)'
        ask 4 'echo $(ls; cat i)'
        echo exit >&4; echo 'wait; exit' >&3; wait $!; test ! -e d/new"#
    );
    check(
        Place::Tcp,
        &script,
        "one new\none\nnew\ntwo three four\ndash f i five\n",
    );
}

#[test]
fn scratch() {
    split("--scratch", "d");
}

#[test]
fn encrypted() {
    split("--encrypt d --password-file password", "d");
}

#[test]
fn private_tmp_over_scratch() {
    split("--private-tmp --scratch", "$(mktemp -d)");
}
