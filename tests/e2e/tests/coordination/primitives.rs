//! Coordination across machines: `afield lock`, `mail` and `name`, at home and inside jobs.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, modes, require, script};

modes! {
    counter in locked_counter_has_no_duplicates [basic];
    mail in messages_stay_in_order_when_receivers_fail [basic];
    call in a_call_gets_its_receivers_answer [basic];
    sockets in any_language_can_use_a_mailbox;
    services in services_are_found_while_they_run [basic];
}

/// Script that sets up two homes, `a` and `b`, and three nodes, all on this machine. Both homes trust the
/// nodes under the names `n1` to `n3`.
const HOMES: &str = script!("coordination/homes.sh");

/// Script in which two homes contend for an `afield lock` granted by three nodes. One node is killed while
/// the lock is held.
const SHARED: &str = r#"
    $(as a) $AFIELD lock --at n1,n2,n3 x -- sh -c 'echo $AFIELD_LOCK_TOKEN > token; read go < go; echo released' & holder=$!
    await test -s token
    kill $node1
    $(as b) $AFIELD lock --at n3,n2,n1 --wait 0.5 x -- true; echo "held: $?"
    $(as b) $AFIELD lock --at n3,n2,n1 --check $(cat token) x; echo "by that: $?"
    echo > go; wait $holder; echo "holder: $?"
    $(as b) $AFIELD lock --at n3,n2,n1 x -- sh -c '[ $AFIELD_LOCK_TOKEN -gt $(cat token) ] && echo later'
    $(as a) $AFIELD mail --at n2 send box hello; $(as b) $AFIELD mail --at n2 receive box; echo
    wait $node1
    $(as a) $AFIELD lock --at n1 x -- true 2> /dev/null; echo "gone: $?"
    for node in 2 3; do $(as $node) $AFIELD agent stop --runtime-dir $PWD/$node/shared; done
    $(as 1) $AFIELD agent stop --force --runtime-dir $PWD/1/shared
    kill $node2 $node3"#;

#[test]
fn homes_share_a_lock_of_several_nodes() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let printed = prints(&arena, &format!("mkfifo go; {HOMES}{SHARED}"));
    assert_eq!(
        printed,
        "held: 1\nby that: 0\nreleased\nholder: 0\nlater\nhello\ngone: 125\n"
    );
    arena.expect_clean();
}

/// Script that tests `afield lock` and `afield name` after killing one of three nodes. Two homes take turns
/// holding a `--kind token` lock. Then one home publishes a name and the other looks it up.
const TRAVELLING: &str = r#"
    kill $node1
    for turn in 1 2 3; do for home in a b; do
        $(as $home) $AFIELD lock --kind token --at n1,n2,n3 y -- sh -c 'echo $AFIELD_LOCK_TOKEN >> turns'
    done; done
    sort -n turns | uniq | cmp - turns && wc -l < turns
    $(as a) $AFIELD name --at n1,n2,n3 publish --address here service -- sh -c 'read go < go' & service=$!
    await $(as b) $AFIELD name --at n1,n2,n3 find service 2> /dev/null
    echo > go; wait $service
    for home in a b; do $(as $home) $AFIELD agent stop; done
    for node in 2 3; do $(as $node) $AFIELD agent stop --force --runtime-dir $PWD/$node/shared; done
    kill $node2 $node3"#;

#[test]
#[ignore = "long run"]
fn tokens_and_names_go_between_homes() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let printed = prints(&arena, &format!("mkfifo go; {HOMES}{TRAVELLING}"));
    assert_eq!(printed, "6\nhere\n");
    arena.expect_clean();
}

#[test]
fn a_name_outlasts_the_registries_that_are_killed() {
    let script = r#"
    $(as a) $AFIELD name --at n1,n2,n3 publish --address here service -- sh -c 'read go < go' & service=$!
    for node in n1 n2 n3; do
        await $(as b) $AFIELD name --at $node find service > /dev/null 2>&1
    done
    for killed in $node1 $node2; do
        kill -KILL $killed; wait $killed 2> /dev/null
        $(as b) $AFIELD name --at n1,n2,n3 find service
    done
    echo > go; wait $service; echo "service: $?"
    for home in a b; do $(as $home) $AFIELD agent stop; done
    $(as 3) $AFIELD agent stop --force --runtime-dir $PWD/3/shared
    kill $node3"#;

    let mut arena = Arena::new(Mode::EMBEDDED);
    let printed = prints(&arena, &format!("mkfifo go; {HOMES}{script}"));
    assert_eq!(printed, "here\nhere\nservice: 0\n");
    arena.expect_clean();
}

/// A lock holder that is cut off from home loses its `afield lock` when the lease expires, and is notified on
/// reconnection.
#[test]
fn a_cut_off_holder_loses_its_lock() {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("60");
    arena.start_node();
    let hold = "exec $RUN $AFIELD lock --lease 3 x -- sh -c 'echo held; while :; do sleep 0.1; done'";
    let mut holder = arena.start(&script(&arena, hold));
    holder.until_output("held\n");
    arena.set_network_up(false);
    assert_eq!(prints(&arena, "$AFIELD lock x -- echo mine"), "mine\n");
    arena.set_network_up(true);
    let outcome = holder.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("lock x is lost"), "{message}");
    arena.expect_clean();
}

/// Starts a home with three TCP nodes.
fn three_nodes() -> Arena {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("60");
    arena.start_node();
    arena.start_more_nodes(2);
    arena
}

/// Several processes increment a counter file under an `afield lock`. One holder is killed. Another loses its
/// lease when a partition cuts home off from all nodes. Processes at home continue, and those on nodes resume
/// after reconnection.
#[test]
#[ignore = "long run"]
fn a_counter_is_right_when_holders_are_killed_and_cut_off() {
    let mut arena = three_nodes();
    let kill = "exec $RUN $AFIELD lock --no-fork counter -- sh -c 'echo held; exec sleep 100'";
    let mut killed = arena.start(&script(&arena, kill));
    killed.until_output("held\n");
    let hold = "exec $RUN $AFIELD lock --lease 3 counter -- sh -c 'echo held; while :; do sleep 0.1; done'";
    let mut cut_off = arena.start(&script(&arena, hold));
    let count = |on: &str| {
        let text = format!(
            "echo begun; exec {on} sh -c 'for i in 1 2 3; do
                $AFIELD lock counter -- sh -c \"read n < counter; echo \\$((n + 1)) > counter; echo \\$AFIELD_LOCK_TOKEN >> tokens\"
            done'"
        );
        arena.start(&script(&arena, &text))
    };
    prints(&arena, "echo 0 > counter");
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(killed.pid()).expect("it runs"),
        rustix::process::Signal::KILL,
    )
    .expect("it is ours");
    killed.wait().expect_signal(9);
    cut_off.until_output("held\n");
    let afield = ["$AFIELD run --on node2 --", "$AFIELD run --on node3 --"].map(count);
    let waiting = "await eval '[ $($AFIELD locks | grep -c waits) = 2 ]'";
    prints(&arena, waiting);
    arena.set_network_up(false);
    count("").wait().expect_exit(0);
    arena.set_network_up(true);
    for each in afield {
        each.wait().expect_exit(0);
    }
    let outcome = cut_off.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("lock counter is lost"), "{message}");
    let printed = prints(
        &arena,
        "cat counter; sort -n tokens | uniq | cmp - tokens && wc -l < tokens",
    );
    assert_eq!(printed, "9\n9\n");
    arena.expect_clean();
}

/// A process still receives `afield mail` messages, and `afield name` still finds it, after it migrates
/// between nodes.
#[test]
#[ignore = "long run"]
fn mail_and_names_follow_processes_that_move() {
    let mut arena = three_nodes();
    let printed = prints(
        &arena,
        r#"
        exec 2>&1; mkfifo end
        $RUN $AFIELD mail receive --follow box > received & reader=$!
        $RUN $AFIELD name publish --address here service -- sh -c 'echo $AFIELD_SERVICE_ID > id; read x < end' & service=$!
        await test -s id
        id=$(cat id)
        for node in node2 node3; do
            (for i in 1 2 3 4 5 6 7 8; do $AFIELD mail send box $node.$i; done) & sender=$!
            $AFIELD move $reader $node > moved 2>&1 || cat moved
            $AFIELD move $service $node > moved 2>&1 || cat moved
            wait $sender
            $AFIELD name find --id $id; $AFIELD name find --pid $node:$service
        done
        $AFIELD mail send --received box end
        kill $reader; echo > end; wait $service
        cat received
        $AFIELD log | sed -n "s/^.* move  *$reader //p""#,
    );
    let names = ["node2", "node3"];
    let found = "here\n".repeat(4);
    let messages: String = names
        .iter()
        .flat_map(|name| (1..=8).map(move |i| format!("{name}.{i}\n")))
        .collect();
    assert_eq!(printed, format!("{found}{messages}end\nto node2\nto node3\n"));
    arena.expect_clean();
}

/// Builds a script job at home, in which `$RUN` runs a command on the node and `$AFIELD` is the program under
/// test.
fn script(arena: &Arena, text: &str) -> Job {
    let program = arena.afield(&[]).arguments.remove(0);
    let words = |words: Vec<std::ffi::OsString>| {
        let words: Vec<_> = words
            .iter()
            .map(|word| word.to_string_lossy().into_owned())
            .collect();
        words.join(" ")
    };
    let mut job = Job::new(Duration::from_mins(1)).with_arguments(["sh", "-c", text]);
    job.environment.push(("AFIELD".into(), program));
    job.environment.push(("RUN".into(), words(arena.prefix()).into()));
    job
}

/// Runs a script, expects success and returns its output.
fn prints(arena: &Arena, text: &str) -> String {
    let outcome = arena.run(&script(arena, text));
    outcome.expect_exit(0);
    outcome.output()
}

/// Two jobs and a process at home increment a counter under a lock, whose first holder is killed.
fn counter(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    let printed = prints(
        &arena,
        r#"
        echo 0 > counter
        count='for i in 1 2 3 4 5 6; do
            $AFIELD lock counter -- sh -c "read n < counter; echo \$((n + 1)) > counter; echo \$AFIELD_LOCK_TOKEN >> tokens"
        done'
        $RUN $AFIELD lock --no-fork counter -- sh -c 'echo > held; exec sleep 100' & holder=$!
        await test -e held
        $AFIELD lock --no-wait counter -- true; echo "busy: $?"
        $RUN sh -c "$count" & one=$!
        $RUN sh -c "$count" & other=$!
        sh -c "$count" & home=$!
        kill -9 $holder
        wait $holder; wait $one; wait $other; wait $home
        $RUN sh -c "$count"
        cat counter; sort -n tokens | uniq | cmp - tokens && wc -l < tokens"#,
    );
    assert_eq!(printed, "busy: 1\n24\n24\n");
    arena.expect_clean();
}

fn mail(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    let step = |script| prints(&arena, script);

    step("for i in 1 2 3 4 5; do $AFIELD mail send box $i; done");
    assert_eq!(step("$RUN $AFIELD mail receive box"), "1");
    let failure = "$RUN $AFIELD mail receive box -- sh -c 'cat > /dev/null; exit 3'; echo status $?";
    assert_eq!(step(failure), "status 3\n");
    let rest = "$AFIELD mail receive --follow --no-wait box; echo status $?";
    assert_eq!(step(rest), "2\n3\n4\n5\nstatus 1\n");
    arena.expect_clean();
}

fn call(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    let call = "$RUN $AFIELD mail receive sums -- sh -c 'read a b; echo $((a + b))' &
        $AFIELD mail call sums '20 22'; wait";
    assert_eq!(prints(&arena, call), "42\n");

    let send = "$AFIELD mail send --direct --no-wait sums x 2>&1; echo status $?";
    let refusal = "afield: mailbox sums: the mailbox has no receiver\nstatus 1\n";
    assert_eq!(prints(&arena, send), refusal);
    arena.expect_clean();
}

/// A Python program that acts as an `afield mail` server or client, using ordinary UNIX socket calls.
const SERVER: &str = r#"
import socket, sys
def connect(name):
    s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); s.connect(sys.argv[1] + "/" + name); return s
if sys.argv[2] == "serve":
    server = connect("serve")
    while (message := server.recv(1 << 20)) != b"end": server.send(message.upper())
else:
    caller = connect("call")
    for message in (b"one", b"two", b"x" * 100000): caller.send(message); print(len(caller.recv(1 << 20)))
    caller.send(b"end")
    sender, receiver = connect("send"), connect("receive")
    for i in range(100): sender.send(b"%d" % i)
    print([int(receiver.recv(100)) for i in range(50)] == list(range(50)))
    receiver.close()
    print([int(connect("receive").recv(100)) for i in range(50)] == list(range(50, 100)))
"#;

fn sockets(mode: Mode) {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    arena.write("use.py", SERVER);
    let printed = prints(
        &arena,
        r#"
        box=$($AFIELD mail open box)
        $RUN python3 use.py "$box" serve &
        $RUN python3 use.py "$box" call
        wait"#,
    );
    assert_eq!(printed, "3\n3\n100000\nTrue\nTrue\n");
    arena.expect_clean();
}

fn services(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    let printed = prints(
        &arena,
        r#"
        mkfifo end
        for port in 1 2; do
            $RUN $AFIELD name publish --version 2.$port --address host:$port db -- sh -c 'read x < end' &
        done
        await eval '[ "$($AFIELD name find --all db 2> /dev/null | wc -l)" = 2 ]'
        for i in 1 2 3 4; do $AFIELD name find db; done | sort
        $AFIELD name find --version 2.2 db
        $AFIELD name find --version 3 db 2>&1; echo $?
        # Also open for reading: one service may exit before the other has opened the FIFO.
        exec 3<> end; echo >&3; echo >&3; wait
        $AFIELD name find db 2>&1; echo $?"#,
    );
    assert_eq!(
        printed,
        "host:1\nhost:1\nhost:2\nhost:2\nhost:2\n\
         afield: there is no such service of that version; there are 2.1, 2.2\n1\nafield: there is no such service\n1\n"
    );
    arena.expect_clean();
}
