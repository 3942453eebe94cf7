//! Tests compilers under `afield run --spread`: running `gcc` and its children on one node, and their
//! intermediate files.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require};

/// Script that compiles a file natively and on a node, and compares the results.
///
/// The gcc on the node stalls before assembling, until its assembly text has been read at home.
const SCRIPT: &str = r#"
cat > step <<'END'
#!/bin/bash
if [ $1 = as ]; then : > paused.$PPID; until [ -e go -o -e go.$PPID ]; do sleep 0.3; done; fi
exec "$@"
END
chmod +x step; mkdir out tmp
echo '#warning once' > a.c
for i in $(seq 100); do echo "int f$i(int x) { return x * $i; }"; done >> a.c
export TMPDIR=$PWD/tmp AFIELD_GO=gcc AFIELD_STAY=grep,step,sleep
compile='umask 27; gcc -wrapper ./step -g -MD -c a.c -o out/a.o 2> out/messages'
results() { md5sum out/*; stat -c %a out/*; ls -A out tmp; }
logged() { afield log | grep -E "$1" > /dev/null; }
pids() { afield log | awk "/$1: gcc -wrapper/ { print \$4 }"; }
export -f logged
: > go; bash -c "$compile"; rm go; results > native; : > out/a.o; rm out/a.d
afield run --spread bash -ec "until $compile; logged 'start +[0-9]+ on node[0-9]*: gcc'; do :; done" &
is_sent() {
    for pid in $(pids 'at home: [^:]*'); do : > go.$pid; done
    sent=$(pids 'start +[0-9]+ on node[0-9]*'); [ "$sent" ]
}
await is_sent
await test -e paused.$sent; grep -q f100 tmp/cc*.s; : > go; wait $!
results | diff native -
"#;

#[test]
fn assembly_text_is_readable_at_home() {
    require(&["gcc"]);

    let mut arena = Arena::with_node(Mode::TCP);
    let script = format!("PATH={}:$PATH\n{SCRIPT}", arena.bin().display());
    let job = Job::new(Duration::from_mins(2)).with_arguments(["bash", "-ec", &script]);
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}
