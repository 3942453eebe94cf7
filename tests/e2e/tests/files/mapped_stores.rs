//! Tests that writing mapped pages back preserves other processes' changes. A process at home and jobs on two nodes take part.

use std::time::Duration;

use afield_e2e::{Arena, Case, Mode, cases, require, script};

/// With normal limits, the ballast exceeds a node's memory for snapshots. With small ones, it also exceeds the disk's space.
fn run(script: &str, has_small_limits: bool, disturb: fn(&mut Arena)) {
    require(&["python3", "/usr/lib/python3/dist-packages/numpy"]);
    let mut arena = Arena::new(Mode::TCP);
    if has_small_limits {
        arena.shrink_limits();
    }
    arena.set_grace("60");
    arena.start_node();
    disturb(&mut arena);
    arena.start_more_nodes(1);

    arena.write("common.py", script!("mapped_stores/common.py"));
    arena.write("test.py", script);
    let (size, node) = (if has_small_limits { "20M" } else { "70M" }, arena.node_address());
    arena.output(&format!(
        "yes ballast. | head -c {size} > ballast; NODE={node} /usr/bin/python3 -B test.py"
    ));
    arena.expect_clean();
}

fn outages(arena: &mut Arena) {
    arena.start_relay(&["cut"]);
}

#[test]
fn numpy_keeps_every_column() {
    run(script!("mapped_stores/columns.py"), false, |_| ());
}

#[test]
fn numpy_keeps_every_column_through_outages() {
    run(script!("mapped_stores/columns.py"), true, outages);
}

#[test]
fn no_commit_is_lost() {
    run(script!("mapped_stores/commits.py"), false, |_| ());
}

#[test]
fn no_commit_is_lost_through_outages() {
    run(script!("mapped_stores/commits.py"), true, outages);
}

#[test]
fn stores_survive_the_eviction_of_snapshots() {
    run(script!("mapped_stores/rewrite.py"), true, |_| ());
}

#[test]
fn a_distant_reader_gets_answers() {
    run(script!("mapped_stores/busy_database.py"), false, |arena| {
        arena.start_delay(Duration::from_millis(5))
    });
}

cases! {
    /// Each transaction finds a new header, because of the guest's own commit or one at home, but none has to start again.
    a_reader_that_gets_answers_stays: Case::home("cat > turns.py; python3 turns.py && rm base*")
        .stdin(script!("mapped_stores/turns.py"))
        .tools(&["python3"])
        .seconds(120);
}
