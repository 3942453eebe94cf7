//! Tests compilers under `afield run --spread`: running `gcc` and its children on one node, their
//! intermediate files, and duplicating slow compilations.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, need};

/// Script that compiles a file natively and on a node, and compares the results.
///
/// The gcc on the node stalls before assembling, until the file `go` exists. afield may react to the stall by
/// starting a duplicate gcc on another machine. The duplicate does not stall.
///
/// Each test supplies two shell functions:
///
/// - `at_home` is called with the pid of the original gcc.
/// - `in_copy` is called before each compilation step of the duplicate.
const SCRIPT: &str = r#"
cat > step <<'END'
#!/bin/bash
. ./hooks
if [ "$AFIELD_CONFINED" ]; then in_copy
elif [ $1 = as ]; then : > paused.$PPID; until [ -e go -o -e go.$PPID ]; do sleep 0.3; done; fi
exec "$@"
END
chmod +x step; mkdir out tmp
echo '#warning once' > a.c
for i in $(seq 100); do echo "int f$i(int x) { return x * $i; }"; done >> a.c
export TMPDIR=$PWD/tmp AFIELD_GO=gcc AFIELD_STAY=grep,step,sleep
compile='umask 27; gcc -wrapper ./step -g -MD -c a.c -o out/a.o 2> out/messages'
results() { md5sum out/*; stat -c %a out/*; ls -A out tmp; }
await() { until "$@"; do sleep 0.05; done; }
logged() { afield log | grep -E "$1" > /dev/null; }
pids() { afield log | awk "/$1: gcc -wrapper/ { print \$4 }"; }
export -f logged
: > go; bash -c "$compile"; rm go; results > native; : > out/a.o; rm out/a.d
afield run --spread bash -ec "until $compile; logged 'start +[0-9]+ on node[0-9]*: gcc'; do :; done" &
until sent=$(pids 'start +[0-9]+ on node[0-9]*'); [ "$sent" ]; do
    for pid in $(pids 'at home: [^:]*'); do : > go.$pid; done; sleep 0.05
done
. ./hooks; at_home $sent; wait $!
results | diff native -
"#;

/// Runs [`SCRIPT`] with the shell functions in `hooks`, and returns the event log.
fn compile(hooks: &str) -> String {
    let mut arena = Arena::new(Mode::TCP);
    arena.start_node();
    // Other tests may keep home too busy for a second copy.
    arena.start_more_nodes(1);
    std::fs::write(arena.work().join("hooks"), hooks).unwrap();
    let script = format!("PATH={}:$PATH\n{SCRIPT}\nafield log", arena.bin().display());
    let mut job = Job::new(Duration::from_secs(120));
    job.arguments.extend(["bash", "-ec", &script].map(Into::into));
    let outcome = arena.run(&job);
    outcome.expect_exit(0);
    arena.expect_clean();
    outcome.output()
}

#[test]
fn assembly_text_is_readable_at_home() {
    if need("compilers", "gcc") {
        compile(
            r#"in_copy() { exit 1; }
            at_home() {
                await test -e paused.$1; grep -q f100 tmp/cc*.s; : > go
            }"#,
        );
    }
}

#[test]
fn a_second_copy_replaces_a_straggler() {
    if need("compilers", "gcc") {
        // The agent may record the supervisor's log entries after the job has ended.
        compile("in_copy() { :; }; at_home() { await logged 'its second copy finished first'; }");
    }
}

#[test]
fn a_second_copy_that_loses_leaves_nothing() {
    if need("compilers", "gcc") {
        let log = compile(
            "in_copy() { : > out/stray; sleep 999; }; at_home() { await logged 'sleep 999'; : > go; }",
        );
        assert!(!log.contains("finished first"), "{log}");
    }
}
