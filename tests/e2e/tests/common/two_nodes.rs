//! Scripts at home that use the nodes `node` and `node2`.

use afield_e2e::{Arena, Mode, require};

/// Defines the shell function `sent NAME COMMAND…`, which forces program `NAME` onto a node.
///
/// afield uses a node only once it is connected and has free capacity. So `sent` repeats the command until
/// `NAME` has started on a node. It prints each distinct output line once.
///
/// `spread GO SCRIPT [STAY]` runs a job. A busy home may send any unlisted program to a node. If it shares
/// memory there, it is never sent again, so a program that a later job needs on a node belongs in `STAY`.
const FUNCTIONS: &str = r#"
set -eo pipefail
starts() { afield log | grep -E ' start +[0-9]+ on ' | grep -cw -- "$1" || :; }
sent() {
    local before=$(starts $1)
    while "${@:2}" || exit; [ $(starts $1) = $before ]; do :; done | awk '!seen[$0]++'
}
export -f starts sent
spread() { AFIELD_GO=$1 AFIELD_STAY=bash,grep,awk,time,rendezvous,parent${3:+,$3} afield run --spread bash -eo pipefail -c "$2"; }
"#;

/// Runs `script` after [`FUNCTIONS`], and compares its output with `expected`.
pub fn check(tools: &[&'static str], script: &str, expected: &str) {
    require(tools);
    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_more_nodes(1);
    arena.install_program("rendezvous");
    assert_eq!(arena.output(&format!("{FUNCTIONS}{script}")), expected);
    arena.expect_clean();
}
