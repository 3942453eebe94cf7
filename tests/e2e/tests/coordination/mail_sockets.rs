//! Tests the sockets of `afield mail` between guests, against the same programs at home.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, rounds, script};

/// Source of the Python test program that sends and receives `afield mail` messages.
const PROGRAM: &str = include_str!("../../programs/mail_sockets.py");

/// Source of a Go test program that uses `afield mail`. Go is tested because its runtime polls all sockets.
const GO_PROGRAM: &str = include_str!("../../programs/mail_sockets.go");

/// Script that tests `afield mail` in three situations: a server dies before replying, a receiver leaves
/// unread messages for the next receiver, and a second sender runs at home. `$ON1` and `$ON2` are prefixes
/// that run a command on a node.
const EXCHANGES: &str = r#"
    use="python3 mail_sockets.py $($AFIELD mail open box)"
    $ON1 $use serve $COUNT & server=$!
    $ON2 $use call $COUNT
    wait $server 2> /dev/null; echo "server: $?"
    $ON1 $use send $COUNT & sender=$!
    $ON2 $use receive $((COUNT / 2)) 0
    wait $sender
    $AFIELD mail send box last
    $ON2 $use receive $COUNT $((COUNT / 2))
    $AFIELD mail receive box; echo"#;

/// Starts a home with `1 + more_nodes` nodes.
fn begin(more_nodes: u16) -> Arena {
    require(&["python3"]);
    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_more_nodes(more_nodes);
    arena.write("mail_sockets.py", PROGRAM);
    arena
}

/// Builds a script job at home, in which `$AFIELD` is the program under test and `$NODE1` runs a command on
/// the first node.
fn script(arena: &Arena, variables: &[(&str, &str)], text: &str) -> Job {
    let mut words = arena.prefix();
    // Without `--stay`, a job that mostly waited for home would start at home next time.
    words.insert(2, "--stay".into());
    let words: Vec<_> = words
        .into_iter()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let mut job = Job::new(Duration::from_mins(1));
    let setting: String = variables
        .iter()
        .map(|(name, value)| format!("{name}=\"{value}\"; "))
        .collect();
    job.arguments = ["sh", "-c", &format!("{setting}{text}")].map(Into::into).to_vec();
    let program = arena.afield(&[]).arguments.remove(0);
    job.environment.push(("AFIELD".into(), program));
    job.environment.push(("NODE1".into(), words.join(" ").into()));
    job
}

/// Runs a script, expects success and returns its output.
fn prints(arena: &Arena, variables: &[(&str, &str)], text: &str) -> String {
    let outcome = arena.run(&script(arena, variables, text));
    outcome.expect_exit(0);
    outcome.output()
}

#[test]
#[ignore = "long run"]
fn programs_on_one_node_exchange_messages() {
    let mut arena = begin(0);
    let count = ("COUNT", "80");
    let at_home = prints(&arena, &[count, ("ON1", ""), ("ON2", "")], EXCHANGES);
    assert_eq!(at_home, "last: b''\nserver: 137\nall 40\nall 80\nlast\n");
    let places = [count, ("ON1", "$NODE1"), ("ON2", "$NODE1")];
    assert_eq!(prints(&arena, &places, EXCHANGES), at_home);
    arena.expect_clean();
}

/// Script that checks the order of afield's event log. It prints any `afield mail` message that was logged
/// after its reader's exit, then the total number of messages.
const ORDER: &str = script!("mail_sockets/order.sh");

/// Script that tests the ordering of file writes and `afield mail` messages. One process writes a file and
/// then sends a message; the receiver must see the write.
const SEEN: &str = r#"
    use="python3 mail_sockets.py $($AFIELD mail open seen)"
    $ON1 $use look $COUNT & $ON2 $use write $COUNT; wait"#;

#[test]
fn programs_on_two_nodes_exchange_messages() {
    let mut arena = begin(1);
    let places = [
        ("COUNT", "80"),
        ("ON1", "$NODE1"),
        ("ON2", "$AFIELD run --stay --on node2 --"),
    ];
    let printed = prints(&arena, &places, &format!("{EXCHANGES}\n{SEEN}"));
    let expected = "last: b''\nserver: 137\nall 40\nall 80\nlast\nseen 80\n";
    assert_eq!(printed, expected);
    assert_eq!(prints(&arena, &[], ORDER), "80\n");
    arena.expect_clean();
}

/// The guests use an event loop, edge-triggered polling or socket timeouts.
#[test]
fn programs_that_do_not_wait_in_a_call_exchange_messages() {
    let mut arena = begin(1);
    // The next test also covers timeouts.
    let all = ["asyncio", "edges", "settimeout", "SO_RCVTIMEO"];
    for waiting in &all[..rounds(2, 4)] {
        let script = format!("export WAITING={waiting}; {EXCHANGES}");
        let count = ("COUNT", "40");
        let at_home = prints(&arena, &[count, ("ON1", ""), ("ON2", "")], &script);
        let places = [
            count,
            ("ON1", "$NODE1"),
            ("ON2", "$AFIELD run --stay --on node2 --"),
        ];
        assert_eq!(prints(&arena, &places, &script), at_home, "{waiting}");
    }
    arena.expect_clean();
}

/// Script that tests reads from an `afield mail` socket that time out, do not block, peek, or truncate the
/// message.
const READS: &str = r#"
    use="python3 mail_sockets.py $($AFIELD mail open reads)"; rm -f waited
    $ON1 $use watch 40 & $ON2 $use delay 40; wait"#;

#[test]
fn reads_end_as_they_do_at_home() {
    let mut arena = begin(1);
    for waiting in ["settimeout", "SO_RCVTIMEO"] {
        let script = format!("export WAITING={waiting} LIMIT=0.05; {READS}");
        let expected = "nothing\n15 b'0 an'\nb'0 and '\nb'1 and some more'\n";
        assert_eq!(prints(&arena, &[("ON1", ""), ("ON2", "")], &script), expected);
        let places = [("ON1", "$NODE1"), ("ON2", "$AFIELD run --stay --on node2 --")];
        assert_eq!(prints(&arena, &places, &script), expected, "{waiting}");
    }
    arena.expect_clean();
}

#[test]
fn programs_in_go_exchange_messages() {
    require(&["go"]);
    let mut arena = begin(1);
    arena.write("mail_sockets.go", GO_PROGRAM);
    let script = r#"
        use="./mail_sockets $($AFIELD mail open go)"
        $ON1 $use serve 200 & $ON2 $use call 200; wait"#;
    let build = "GOCACHE=$SHARED/go CGO_ENABLED=0 go build mail_sockets.go";
    let at_home = prints(&arena, &[("ON1", ""), ("ON2", "")], &format!("{build}; {script}"));
    assert_eq!(at_home, "all 200\n");
    let places = [("ON1", "$NODE1"), ("ON2", "$AFIELD run --stay --on node2 --")];
    assert_eq!(prints(&arena, &places, script), at_home);
    arena.expect_clean();
}

/// Calls get their own replies while the client and the server move.
#[test]
fn calls_continue_while_their_programs_move() {
    let mut arena = begin(2);
    let printed = prints(
        &arena,
        &[],
        r#"
        use="python3 mail_sockets.py $($AFIELD mail open moved)"
        $NODE1 $use echo 0 & server=$!
        WAITING=asyncio $AFIELD run --stay --on node2 -- $use ask 0 & caller=$!
        count() { $AFIELD log | grep -c 'from moved'; }
        progress() { before=$(count); await eval '[ "$(count)" -gt "$before" ]'; }
        go() { $AFIELD move $1 $2 > moved 2>&1 || cat moved; progress; }
        progress; go $caller node3; go $server node2; go $caller node2
        touch enough; wait"#,
    );
    assert_eq!(printed, "answered end\n");
    arena.expect_clean();
}

/// `afield mail` messages arrive in order while their receiver migrates, first to the sender's node and then
/// to a third node.
#[test]
#[ignore = "long run"]
fn messages_arrive_in_order_while_their_reader_moves() {
    let mut arena = begin(2);
    let printed = prints(
        &arena,
        &[],
        r#"
        use="python3 mail_sockets.py $($AFIELD mail open box)"
        PAUSE=0.01 $AFIELD run --stay --on node2 -- $use send 600 &
        $NODE1 $use receive 600 0 & reader=$!
        await eval '$AFIELD log | grep -q "from box"'
        for node in node2 node3; do $AFIELD move $reader $node > moved 2>&1 || cat moved; done
        wait"#,
    );
    assert_eq!(printed, "all 600\n");
    arena.expect_clean();
}

/// When an `afield mail` receiver is lost with its node, its unread messages go to other receivers.
#[test]
#[ignore = "long run"]
fn no_message_is_lost_with_its_readers_node() {
    let mut arena = begin(1);
    let node = arena
        .node_pids()
        .into_iter()
        .next_back()
        .expect("it runs")
        .to_string();
    let printed = prints(
        &arena,
        &[("NODE", &node)],
        r#"
        use="python3 mail_sockets.py $($AFIELD mail open box)"
        PAUSE=0.01 $NODE1 $use send 200 & sender=$!
        $AFIELD run --stay --on node2 -- $use receive 100 0 stay > read 2> /dev/null & reader=$!
        await grep -q 'all 100' read
        wait $sender
        $AS_NODE kill -KILL $(ps -o pid= --ppid $NODE); wait $reader; echo "reader: $?"
        $NODE1 $use rest 200 100"#,
    );
    assert_eq!(printed, "reader: 125\nrest 200\n");
    let _ = arena.finish();
}

/// An `afield mail` client is notified when home loses contact with the server's node.
#[test]
#[ignore = "long run"]
fn caller_is_notified_of_server_partition() {
    let mut arena = begin(0);
    arena.start_delay(Duration::from_millis(1));
    arena.start_more_nodes(1);
    let (job, caller) = (
        script!("mail_sockets/caller_is_notified_of_server_partition.sh"),
        "served\n",
    );
    let mut running = arena.start(&script(&arena, &[], job));
    running.until_output(caller);
    arena.stop_relay();
    let outcome = running.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), "served\ngone\n");
    let _ = arena.finish();
}
