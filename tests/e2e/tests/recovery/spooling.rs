//! Jobs compute on while home is away, and their writes arrive afterwards.

use std::fs;
use std::time::Duration;

use afield_e2e::{Arena, Ended, Mode, Running, require, script, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{arena, kill_agent, leave, node_keeps, prepare, start, until_guest, until_named};

/// Waits until the file `said` reports a long outage.
fn until_reported(arena: &Arena) {
    until("a report", || {
        fs::read_to_string(arena.work().join("said"))
            .unwrap()
            .find("no contact for")
    });
}

/// Waits until `guest` is blocked in a FUSE request.
fn until_blocked(guest: Pid) {
    until("a wait for home", || {
        let place = fs::read_to_string(format!("/proc/{}/wchan", guest.as_raw_nonzero())).unwrap();
        place.find("request_wait")
    });
}

/// Waits until the node has reported the calls that are blocked now. That takes two surveys, and another may have begun earlier.
fn await_surveys(arena: &Arena) {
    for _ in 0..3 {
        let hold = arena.hold("session-survey");
        arena.until_held(&hold);
        arena.release(hold);
    }
}

/// Waits until the copies, in the directory `copies`, pass `check`.
fn until_recovered(arena: &Arena, check: &str) {
    let script = format!(
        r#"is_recovered() {{ rm -rf copies && "$1" recover --to copies > /dev/null && {check}; }}; await is_recovered "$@""#
    );
    start(arena, &script).wait().expect_exit(0);
}

#[test]
fn writes_arrive_once_and_the_waiting_call_is_named() {
    let mut arena = prepare(Arena::with_pause_points(Mode::TCP), "");
    arena.prepare(
        "mkdir native there; mkfifo back; cd native
         for task in prints blocked logs; do python3 ../work.py $task native > $task.out; done",
    );
    let job = start(
        &arena,
        r#"set -e; cd there
        "$@" python3 ../work.py prints | cat > prints.out & prints=$!
        "$@" python3 ../work.py blocked | { cat ../back; cat; } > blocked.out & blocked=$!
        "$@" python3 ../work.py logs > logs.out 2> ../said
        : > ../back; wait $prints; wait $blocked; diff -rq ../native . >&2; "$1" log"#,
    );

    let tasks = ["blocked", "prints", "logs"];
    leave(&mut arena, &tasks);
    for task in tasks {
        until_guest(&arena, &format!("({task} done)"));
    }

    until_blocked(until_guest(&arena, "(logs done)"));
    await_surveys(&arena);
    until_reported(&arena);
    arena.start_relay(&[]);

    let outcome = job.wait();
    outcome.expect_exit(0);
    let report = format!("for home in mkdir on {}/there/logs.made", arena.work().display());
    assert!(outcome.output().contains(&report), "{}", outcome.output());
    arena.expect_clean();
}

#[test]
fn a_contained_job_names_its_waiting_call_and_the_remedy() {
    let mut arena = Arena::with_pause_points(Mode::TCP);
    arena.shorten_timer("reported-waits");
    let mut arena = prepare(arena, "");
    arena.write("waits.py", script!("orphans/waits.py"));
    let job = start(
        &arena,
        r#"mkdir night.d; "${@:1:4}" --contain sh -c 'test -d night.d; python3 waits.py night'"#,
    );
    let program = until_named(&arena, "night ready");
    arena.stop_relay();
    kill_process(program, Signal::USR1).unwrap();
    until_blocked(program);
    await_surveys(&arena);
    arena.start_relay(&[]);

    let outcome = job.wait();
    outcome.expect_exit(7);
    let report = format!("for home in mkdir on {}/night.d/results", arena.work().display());
    assert!(outcome.message().contains(&report), "{}", outcome.message());
    assert_eq!(outcome.message().matches("afield run --detach").count(), 1);
    arena.expect_clean();
}

/// Before a write, the node's kernel asks for the file's capabilities.
#[test]
fn a_file_whose_attributes_are_not_cached_is_spooled() {
    let mut arena = arena("");
    let job = start(&arena, r#""$@" python3 work.py logs"#);
    until_guest(&arena, "(logs ready)");
    // The invalidation reaches the node before the next job does.
    start(&arena, r#"chmod 600 logs.data && "$@" true"#)
        .wait()
        .expect_exit(0);

    leave(&mut arena, &["logs"]);
    until_guest(&arena, "(logs done)");
    arena.start_relay(&[]);
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_full_spool_blocks_the_writer() {
    let mut arena = arena(",memory=128M");
    let job = start(&arena, r#""$@" python3 work.py floods 2> said && "$1" log"#);
    leave(&mut arena, &["floods"]);
    until_reported(&arena);
    until_guest(&arena, "(floods ready)");
    arena.start_relay(&[]);

    let outcome = job.wait();
    outcome.expect_exit(0);
    assert!(
        outcome
            .output()
            .contains("floods.log, because the node's spool was full"),
        "{}",
        outcome.output()
    );
    assert_eq!(
        fs::metadata(arena.work().join("floods.log")).unwrap().len(),
        20 << 20
    );
    arena.expect_clean();
}

#[test]
fn a_terminal_keeps_its_last_size() {
    let mut arena = arena("");
    let job =
        arena.afield_script("trap 'echo resized' WINCH; python3 work.py draws <&1 & until wait; do :; done");
    let terminal = arena.open_terminal(&job, &arena.work(), (24, 80));
    until_guest(&arena, "(draws ready)");
    terminal.resize(30, 100);
    terminal.until("resized");

    leave(&mut arena, &["draws"]);
    until_guest(&arena, "(draws done)");
    arena.start_relay(&[]);
    until("the output", || {
        (terminal.text().matches("100 30 True True").count() == 3).then_some(())
    });
    assert_eq!(terminal.text().matches("no key").count(), 3);
    assert_eq!(terminal.wait().0, Ended::Exit(0));
    arena.expect_clean();
}

#[test]
fn a_query_waits_for_the_terminal() {
    let mut arena = arena("");
    let job = arena.afield_script("python3 work.py draws <&1 & python3 work.py asks; wait; echo finished");
    let terminal = arena.open_terminal(&job, &arena.work(), (24, 80));
    let asker = until_guest(&arena, "(asks ready)");
    leave(&mut arena, &["draws"]);
    until_guest(&arena, "(draws done)");

    // The answer is there as soon as the terminal has the query.
    terminal.keys("\x1b[1;1R\n");
    kill_process(asker, Signal::USR1).unwrap();
    until_blocked(asker);

    arena.start_relay(&[]);
    terminal.until("finished");
    assert!(terminal.text().contains("answered"), "{}", terminal.text());
    assert_eq!(terminal.wait().0, Ended::Exit(0));
    arena.expect_clean();
}

#[test]
fn a_start_that_an_outage_delays_gets_the_current_clocks() {
    let mut arena = arena("");
    let script = r#"
        mkfifo up hold; exec 3<> hold; "$@" sh -c 'echo > up; read line' <&3 & read < up; echo connected
        await test -e cut
        now='import time; print(int(time.monotonic()))'
        "$@" python3 -c "$now" > there 2> said &
        sleep 6; here=$(python3 -c "$now"); echo delayed
        wait $!; echo >&3; wait; test $(< there) -gt $((here - 4))"#;
    let mut job = start(&arena, script);
    job.until_output("connected");
    arena.stop_relay();
    arena.write("cut", "");
    job.until_output("delayed");
    arena.start_relay(&[]);
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn keys_and_reports_overtake_the_spool_but_commands_follow_it() {
    let mut arena = arena("");
    arena.shorten_timer("progress");
    let open = |arena: &Arena, script| {
        let mut job = arena.afield_script(script);
        job.environment.push(("TERM".into(), "xterm".into()));
        arena.open_terminal(&job, &arena.work(), (24, 200))
    };
    let shell = open(&arena, "PS1=% HISTFILE= exec bash --norc");
    shell.until("%");
    shell.keys("wc");
    shell.until("%wc");
    let job = start(&arena, r#""$@" python3 work.py floods"#);
    leave(&mut arena, &["floods"]);
    until_guest(&arena, "(floods done)");

    arena.start_slow_link(Duration::from_millis(1), Some(256 << 10));
    shell.keys(" -c floods.log");
    shell.until("-c floods.log");
    assert!(fs::metadata(arena.work().join("floods.log")).unwrap().len() < 20 << 20);
    shell.keys("\n");
    let waiting = open(&arena, "true");
    waiting.until("catching up, receiving floods.log");
    start(&arena, r#""$1" ps | grep 'receiving floods.log'"#)
        .wait()
        .expect_exit(0);

    arena.stop_relay();
    arena.start_relay(&[]);
    shell.until("20971520 floods.log");
    assert!(
        !arena.run(&arena.afield(&["log"])).output().contains("pselect"),
        "a prompt waits for the user"
    );
    shell.keys("exit\n");
    assert_eq!(
        [shell.wait().0, waiting.wait().0],
        [Ended::Exit(0), Ended::Exit(0)]
    );
    job.wait().expect_exit(0);
    arena.expect_clean();
}

/// Lets the task `logs` write during an outage, after which home cannot write beyond 4 MB.
fn fail_spooled_writes(arena: &mut Arena) {
    leave(arena, &["logs"]);
    until_guest(arena, "(logs done)");
    arena.prepare(&format!(
        "prlimit --pid {} --fsize=4000000",
        arena.agent().unwrap().pid
    ));
    arena.start_relay(&[]);
}

#[test]
fn a_failed_write_in_the_background_is_reported() {
    let mut arena = arena("");
    arena.prepare("truncate -s 8M logs.log");
    let mut job = start(
        &arena,
        r#"exec 3>&1
        { "$@" sh -c 'python3 work.py logs &' 2>&1 && echo exited >&3; } | grep 'logs.log": File too large' &&
        "$1" ps 2>&1 | grep 'in the background.*logs.log' && "$1" ps > again 2>&1 && ! grep background again"#,
    );
    job.until_output("exited");
    fail_spooled_writes(&mut arena);
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_spooled_write_that_fails_is_saved() {
    let mut arena = arena("");
    arena.prepare("python3 work.py native native > /dev/null; truncate -s 8M logs.log");
    let job = start(&arena, r#""$@" python3 work.py logs"#);
    fail_spooled_writes(&mut arena);

    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("logs.log\": File too large"), "{message}");
    until_recovered(
        &arena,
        "tail -c +8388609 copies/*/logs.log | cmp native.log && test ! -e logs.made",
    );
    arena.expect_clean();
}

#[test]
fn a_failed_write_fails_a_first_process_at_home() {
    let mut arena = arena("");
    arena.prepare("truncate -s 8M logs.log");
    let job = start(&arena, r#"exec "$@" sh -c 'python3 work.py logs; true'"#);
    until_guest(&arena, "(logs ready)");
    start(&arena, &format!(r#""$1" move --force {} home"#, job.pid()))
        .wait()
        .expect_exit(0);
    fail_spooled_writes(&mut arena);

    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("logs.log\": File too large"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

#[test]
fn the_spool_of_a_killed_job_is_saved() {
    let mut arena = arena("");
    arena.prepare("python3 work.py native native > /dev/null");
    let job = start(&arena, r#"exec "$@" python3 work.py logs"#);
    leave(&mut arena, &["logs"]);
    until_guest(&arena, "(logs done)");
    kill_process(Pid::from_raw(job.pid()).unwrap(), Signal::KILL).unwrap();
    until("the job's end", || (!job.is_alive()).then_some(()));
    arena.start_relay(&[]);

    until_recovered(&arena, "cmp native.log copies/*/logs.log");
    job.wait().expect_signal(9);
    arena.expect_clean();
}

/// The writes need about ten seconds. `waiter` gets the lock, and `wait` returns, only after the last.
#[test]
fn a_killed_job_holds_its_lock_while_its_writes_arrive() {
    let mut arena = arena("");
    arena.write("locked.py", script!("spooling/locked.py"));
    let job = start(
        &arena,
        r#""$@" python3 locked.py fills & job=$!
        await test -s log
        python3 locked.py waiter > seen & kill -KILL $job
        wait $job; echo $? $(stat -c %s log); wait; cat seen"#,
    );
    leave(&mut arena, &["fills"]);
    until_guest(&arena, "(fills done)");
    arena.start_slow_link(Duration::from_millis(1), Some(256 << 10));

    assert_eq!(job.wait().output(), "137 2621440\n2621440\n");
    arena.expect_clean();
}

#[test]
fn no_store_arrives_without_the_refused_write_before_it() {
    let mut arena = arena("");
    arena.write("locked.py", script!("spooling/locked.py"));
    arena.prepare("head -c 4096 /dev/zero | tee zeros > index");
    let writer = start(&arena, r#"exec "$@" python3 locked.py commits"#);
    until_guest(&arena, "(commits ready)");
    // The node's kernel writes pages back through the latest mapping.
    let other = start(&arena, r#"exec "$@" python3 locked.py maps"#);
    until_guest(&arena, "(maps ready)");

    leave(&mut arena, &["commits"]);
    until_guest(&arena, "(commits done)");
    kill_process(Pid::from_raw(writer.pid()).unwrap(), Signal::KILL).unwrap();
    start(&arena, "python3 locked.py waiter").wait().expect_exit(0);
    arena.start_relay(&[]);

    other.wait().expect_exit(125);
    writer.wait().expect_signal(9);
    arena.prepare("test ! -s log && cmp zeros index");
    arena.expect_clean();
}

#[test]
fn the_spool_of_a_killed_reader_is_saved() {
    let mut arena = arena("");
    arena.prepare("python3 work.py prints native > native.out; mkfifo back gone");
    let job = start(
        &arena,
        r#""$@" python3 work.py prints > >(cat back; exec <&-; : > gone)"#,
    );
    leave(&mut arena, &["prints"]);
    until_guest(&arena, "(prints done)");
    arena.prepare(": > back; cat gone");
    arena.start_relay(&[]);

    until_recovered(&arena, "cmp native.out copies/*/pipe");
    job.wait();
    arena.expect_clean();
}

/// Lets a job write during an outage that `fail` then makes final, and checks what the user gets back.
fn recovers_after(fail: impl FnOnce(&mut Arena, &Running)) {
    let mut arena = prepare(Arena::with_pause_points(Mode::TCP), "");
    arena.prepare("echo earlier | tee native.log logs.log native.out > out; python3 work.py native native >> native.out");
    let job = start(&arena, r#"exec "$@" python3 work.py logs >> out"#);

    // A copy has a caveat unless the node has learned where the file ends. The first check may have begun before the files were open.
    until_guest(&arena, "(logs ready)");
    for _ in 0..2 {
        let hold = arena.hold("session-settled");
        arena.until_held(&hold);
        arena.release(hold);
    }
    leave(&mut arena, &["logs"]);
    until("the spool on disk", || {
        (node_keeps(&arena, "first output") && node_keeps(&arena, r#""is_overdue":true"#)).then_some(())
    });
    fail(&mut arena, &job);
    arena.start_relay(&[]);

    start(&arena, r#""$@" true 2>&1 | grep 'afield recover'"#)
        .wait()
        .expect_exit(0);
    until_recovered(&arena, "cmp native.log copies/*/logs.log");
    let check = r#"set -ex
        cmp native.data copies/*/logs.data; cmp native.out copies/*/out
        [ "$(cat logs.log logs.data out)" = $'earlier\nearlier' ]
        "$1" recover | grep -A3 'python3 work.py logs' | grep "$PWD/logs.log"
        "$1" recover --to same > said; if grep original said >&2; then exit 1; fi
        echo again > logs.data; "$1" recover --to mixed | grep 'logs.data: the original has changed'
        "$1" recover --discard; [ "$("$1" recover --json)" = '[]' ]"#;
    start(&arena, check).wait().expect_exit(0);
    until("an empty node", || {
        (!node_keeps(&arena, "first output") && !arena.watch().all().iter().any(|it| it.is_guest()))
            .then_some(())
    });
    job.wait().expect_exit(125);
    arena.expect_clean();
}

#[test]
fn the_spool_survives_a_restart_of_home() {
    recovers_after(|arena, job| kill_agent(arena, job, true));
}

#[test]
fn the_spool_survives_the_agent() {
    recovers_after(|arena, job| kill_agent(arena, job, false));
}

#[test]
fn the_spool_survives_a_crash_of_the_node() {
    recovers_after(|arena, job| {
        kill_process(Pid::from_raw(arena.node_pid().unwrap()).unwrap(), Signal::KILL).unwrap();
        kill_agent(arena, job, false);
        arena.restart_node();
    });
}

#[test]
fn an_idle_session_ends_after_a_restart_of_home() {
    let mut arena = arena("");
    let job = start(&arena, r#"exec "$@" true"#);
    until("the job's end", || (!job.is_alive()).then_some(()));
    let origin = format!(r#""pid":{}}}"#, arena.agent().unwrap().pid);
    kill_agent(&arena, &job, true);
    until("the session on disk", || {
        node_keeps(&arena, &origin).then_some(())
    });

    start(&arena, r#""$@" true"#).wait().expect_exit(0);
    until("the session's end", || {
        (!node_keeps(&arena, &origin)).then_some(())
    });
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_copy_follows_a_rename_and_has_both_streams() {
    let mut arena = arena("");
    arena.write("renames.py", script!("spooling/renames.py"));
    arena.prepare("mkdir native; cd native; python3 ../renames.py native >> log 2>> log");
    let job = start(&arena, r#"exec "$@" python3 renames.py >> log 2>> log"#);
    leave(&mut arena, &["renames"]);
    // A live deputy would add its messages to the log.
    kill_process(Pid::from_raw(job.pid()).unwrap(), Signal::KILL).unwrap();
    kill_agent(&arena, &job, true);
    until("the spool on disk", || {
        node_keeps(&arena, "the tail").then_some(())
    });
    arena.start_relay(&[]);
    until_recovered(&arena, r#""$@" true && diff -r -x filler native copies/*"#);
    job.wait().expect_signal(9);
    arena.expect_clean();
}

#[test]
fn the_files_in_an_own_directory_are_kept_under_their_names() {
    let mut arena = arena("");
    arena.write("publishes.py", script!("spooling/publishes.py"));
    let job = start(&arena, r#"AFIELD_OWN=. exec "$@" python3 publishes.py 2> said"#);
    let guest = until_guest(&arena, "(made ");
    // The node then continues to answer for a while.
    arena.set_network_up(false);
    until_reported(&arena);

    let name = fs::read_to_string(format!("/proc/{}/comm", guest.as_raw_nonzero())).unwrap();
    let count = name.trim().strip_prefix("made ").unwrap();
    kill_agent(&arena, &job, true);
    arena.stop_relay();
    arena.set_network_up(true);
    arena.start_relay(&[]);
    let check = format!(r#""$@" true && "$1" recover --json | python3 publishes.py check {count}"#);
    until_recovered(&arena, &check);
    job.wait().expect_exit(125);
    arena.expect_clean();
}

#[test]
fn a_write_in_flight_is_kept_beyond_the_limit() {
    let mut arena = arena(",spool=16K");
    let job = start(&arena, r#"exec "$@" python3 work.py floods"#);
    leave(&mut arena, &["floods"]);
    until("the write on disk", || {
        node_keeps(&arena, r#""bytes":65536"#).then_some(())
    });
    kill_agent(&arena, &job, true);

    arena.start_relay(&[]);
    until_recovered(
        &arena,
        r#""$@" true && [ $(cat copies/*/floods.log | wc -c) -ge 65536 ]"#,
    );
    job.wait().expect_exit(125);
    arena.expect_clean();
}

#[test]
fn writes_outlast_the_grace_period() {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("8");
    arena.start_node();
    arena.start_relay(&[]);
    arena.write("work.py", script!("spooling/work.py"));
    let job = start(&arena, r#""$@" python3 work.py prints"#);
    leave(&mut arena, &["prints"]);
    job.wait().expect_exit(125);

    arena.start_relay(&[]);
    until_recovered(&arena, r#""$@" true && grep -q '^0*$' copies/*/*"#);
    arena.expect_clean();
}

/// Checks that a job with these `options`, on a node with these `limits`, spools nothing.
fn writer_waits(limits: &str, options: &str) {
    let mut arena = arena(limits);
    let script = format!(
        r#"mkdir there; "${{@:1:$#-1}}" {options} -- sh -c 'cd there; exec python3 ../work.py logs' 2> said"#
    );
    let job = start(&arena, &script);
    leave(&mut arena, &["logs"]);
    until_reported(&arena);
    until_guest(&arena, "(logs ready)");
    assert!(!node_keeps(&arena, &"0".repeat(90)));

    arena.start_relay(&[]);
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn plaintext_stays_off_the_nodes_disk() {
    writer_waits("", "--encrypt there --password-command 'echo secret'");
}

#[test]
fn writers_wait_where_the_lender_keeps_nothing() {
    writer_waits(",spool=0", "");
}

#[test]
fn an_orphan_is_shown_until_it_is_ended_or_needs_home() {
    orphans_are_shown(true);
}

#[test]
fn an_orphan_outlives_the_agent() {
    orphans_are_shown(false);
}

fn orphans_are_shown(restarts: bool) {
    let mut arena = arena(",volumes=yes");
    arena.write("train.py", script!("spooling/train.py"));
    let run = r#""${@:1:$#-1}" --node-volume volume --"#;
    let jobs = start(
        &arena,
        &format!("mkdir volume; {run} python3 train.py first & {run} python3 train.py other; wait $!"),
    );
    let [first, other] = ["(first ready)", "(other ready)"].map(|name| until_guest(&arena, name));
    kill_agent(&arena, &jobs, restarts);

    let check = format!(
        r#"{run} true 2>&1 | grep 'train.py first.*can write to' && [ $("$1" ps | grep -c orphaned) = 2 ]"#
    );
    start(&arena, &check).wait().expect_exit(0);
    kill_process(other, Signal::USR1).unwrap();
    let check = r#"set -e; "$@" true
        await not eval "$1 ps | grep other"
        "$1" recover --end $("$1" ps | awk '/first/ { print $1 }')
        [ "$("$1" ps --json)" = '[]' ]"#;
    start(&arena, check).wait().expect_exit(0);

    until("the job's end", || {
        rustix::process::test_kill_process(first).err()
    });
    jobs.wait().expect_exit(125);
    arena.expect_clean();
}

#[test]
fn ignored_signals_end_no_job_during_an_outage() {
    let mut arena = arena("");
    let job = start(
        &arena,
        r#"trap '' INT; exec "$@" nohup python3 work.py logs 2> said"#,
    );
    leave(&mut arena, &["logs"]);
    until_reported(&arena);
    for signal in [Signal::HUP, Signal::INT] {
        kill_process(Pid::from_raw(job.pid()).unwrap(), signal).unwrap();
    }

    arena.start_relay(&[]);
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn only_a_job_on_a_terminal_waits_longer_than_the_node() {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("1");
    arena.start_node();
    arena.set_grace("600");
    arena.start_relay(&[]);
    let job = arena.afield_script("echo up; exec sleep 1000");
    let (terminal, mut unattended) = (
        arena.open_terminal(&job, &arena.work(), (24, 80)),
        arena.start(&job),
    );
    terminal.until("up");
    unattended.until_output("up");

    arena.stop_relay();
    let outcome = unattended.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("no connection for 1 s"),
        "{}",
        outcome.message()
    );
    terminal.keys("\x03");
    assert_eq!(
        terminal.wait().0,
        Ended::Signal {
            number: 2,
            core: false
        }
    );
    arena.expect_clean();
}

/// Home cannot fence what a job does to the node's devices.
#[test]
fn only_a_lock_holder_that_can_act_without_home_is_paused() {
    let mut arena = arena(",devices=all");
    let job = start(
        &arena,
        r#"run=("${@:1:$#-1}" --device /dev/zero:/dev/lent --)
        "${run[@]}" "$1" lock --lease 600 x -- python3 work.py holds &
        "${run[@]}" python3 work.py logs && wait $!"#,
    );
    let holder = until_guest(&arena, "(holds ready)");
    leave(&mut arena, &["logs"]);
    until_guest(&arena, "(logs done)");
    until_guest(&arena, "(holds ready) t");

    arena.start_relay(&[]);
    kill_process(holder, Signal::USR1).unwrap();
    job.wait().expect_exit(0);
    arena.expect_clean();
}
