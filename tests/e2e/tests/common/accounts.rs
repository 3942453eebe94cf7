//! Scripts that set up their own nodes, as a user does with `afield node add`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode};

/// The scripts' prelude. It simulates the node's user account with separate `HOME`,
/// configuration and runtime directories.
pub const PRELUDE: &str = r#"
PATH=$PWD/bin:$1:$PATH
unset AFIELD_LINK_GRACE_SECONDS
config=$XDG_CONFIG_HOME/afield/config.toml homes=$PWD/n/afield/authorized_homes
there="env HOME=$PWD/n XDG_CONFIG_HOME=$PWD/n AFIELD_RUNTIME_DIR=$PWD/r"
mkdir -p n bin "${config%/*}"
cat >bin/ssh <<END
#!/bin/sh
while [ "\$1" != -- ]; do shift; done; shift 2
exec $there sh -c "\$*"
END
chmod +x bin/ssh
trap 'afield agent stop --force; kill $(jobs -p) 2>/dev/null || :; wait' EXIT
says() { "${@:2}" >said 2>&1 && grep -Eq -- "$1" said; }
refuses() { if "${@:2}" 2>said; then return 1; fi; cat said >&2; grep -Eq -- "$1" said; }
invite() { rm -f line; $there afield node --invite --listen 127.0.0.1:0 "$@" >line 2>node.log & node=$!; await test -s line; }
add() { invite --options priority=normal "$@"; afield node add big - <line; }
start_job() { mkfifo gate; "$@" sh -c ': >begun; read x <gate' & job=$!; await test -e begun; }
finish_job() { kill -0 $job; echo >gate; wait $job; rm gate begun; }
set -x
"#;

/// Runs a script that must succeed and leave no process behind. `wrapper` is the command that starts bash.
pub fn check_in(mode: Mode, wrapper: &[&str], script: &str) {
    let mut arena = Arena::new(mode);
    let mut job = Job::new(Duration::from_mins(3));
    let script = format!("{PRELUDE}{script}");
    job.arguments.extend(
        wrapper
            .iter()
            .chain(&["bash", "-euc", &script, "test"])
            .map(Into::into),
    );
    job.arguments.push(arena.bin().into());
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

pub fn check(script: &str) {
    check_in(Mode::EMBEDDED, &[], script);
}

/// Like [`check`], as root of a user namespace.
pub fn check_with_mounts(script: &str) {
    check_in(Mode::EMBEDDED, &["unshare", "-rm"], script);
}
