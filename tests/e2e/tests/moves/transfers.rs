//! No stop by afield cuts a write or a large read short.

use afield_e2e::{variants, write_files};

use crate::common::two_nodes;

fn check(commands: &str, expected: &str) {
    let files = write_files!(
        "transfers/",
        "transfers.py",
        "pipeline.py",
        "later.py",
        "hold_and_freeze.py"
    );
    two_nodes::check(&["python3"], &[files, commands].concat(), expected);
}

#[test]
fn a_transfer_continues_after_each_move() {
    check(
        "python3 transfers.py env 'afield move $p '{node,node2,home,node}",
        "status 0\n",
    );
}

fn freeze_twice(launcher: &str) {
    let commands = format!("python3 transfers.py '{launcher}' 'afield freeze $p && afield thaw $p'{{,}}");
    check(&commands, "status 0\n");
}

variants! {
    a_transfer_continues_after_a_freeze {
        at_home: freeze_twice("env");
        on_a_node: freeze_twice("afield run --on node");
    }
}

#[test]
fn an_ignored_signal_ends_no_transfer_under_a_file_size_limit() {
    let commands = concat!(
        write_files!("transfers/", "size_limit.py"),
        "afield run --on node python3 size_limit.py | cat"
    );
    check(commands, "2000000\n");
}

/// The original and the restored pipeline each print their count and status.
fn restore_pipeline(launcher: &str) {
    let commands = format!(
        "{launcher} python3 pipeline.py < /dev/null > out 2> errors &
        await test -e ready
        afield checkpoint -o image $! > why 2>&1 || cat why
        touch go; wait $!; cat out; : > out
        afield restore --on node2 image 2> why || cat why
        cat out"
    );
    check(&commands, &"2000000 0\n".repeat(2));
}

variants! {
    a_restored_pipeline_completes_its_write {
        from_home: restore_pipeline("env");
        from_a_node: restore_pipeline("afield run --portable --on node");
    }
}

#[test]
fn a_continued_transfer_keeps_its_file_and_its_error() {
    let commands = "mkfifo asleep thawed
        for _ in 1 2; do p=$(cat asleep); afield freeze $p; afield thaw $p; : > thawed; done > /dev/null &
        python3 later.py; wait";
    check(commands, "2000000 0\nreset\n");
}

#[test]
fn a_contained_job_completes_its_writes_after_a_freeze() {
    let commands = r#"mkfifo output
        afield run --contain --on node sh -c 'python3 pipeline.py > out & python3 -c "import os, signal; signal.signal(signal.SIGCONT, print); os.write(1, bytes(9_000_001))"; wait' > output &
        exec < output; head -c 1 > /dev/null
        await test -e ready
        for _ in 1 2; do afield freeze $!; afield thaw $!; done > /dev/null
        touch go; wc -c; wait $!; cat out"#;
    check(commands, "9000000\n2000000 0\n");
}

/// A debugger holds the deputy, so that home cancels the write only after the thaw.
#[test]
fn a_write_continues_after_a_brief_freeze() {
    let commands = r#"mkfifo output
        afield run --on node python3 -c 'import os; os.write(1, bytes(9_000_001))' > output &
        exec < output; head -c 1 > /dev/null
        for _ in 1 2 3 4 5 6; do python3 hold_and_freeze.py $! 0 > /dev/null; done
        wc -c; wait $!"#;
    check(commands, "9000000\n");
}

/// As above, but for longer than the two seconds for which the job's init waits for other calls. Nothing shows when they have passed.
#[test]
fn a_contained_write_continues_after_a_late_stop() {
    let commands = r#"mkfifo output
        for limit in unlimited 8; do
            afield run --contain --on node sh -c "ulimit -f $limit; exec python3 -c 'import os; os.write(1, bytes(9_000_001))'" > output &
            exec < output; head -c 1 > /dev/null
            await eval 'grep -qs pipe_write /proc/$!/task/*/wchan || [ ! -e /proc/$! ]'
            python3 hold_and_freeze.py $! 3 > /dev/null
            wc -c; wait $!
        done"#;
    check(commands, "9000000\n9000000\n");
}

#[test]
fn a_contained_parent_does_not_see_a_freeze() {
    let commands = concat!(
        write_files!("transfers/", "parent.py"),
        "
        afield run --contain --on node python3 parent.py &
        await test -e ready
        for _ in 1 2 3; do afield freeze $!; afield thaw $!; done > /dev/null
        touch go; wait $!"
    );
    check(commands, "0 True True\n");
}

/// Runs `lost_reader.py` natively and on a node.
fn lose_reader(disposition: &str, expected: &str) {
    let commands = format!(
        "{}for launcher in env 'afield run --on node'; do
            $launcher python3 lost_reader.py {disposition} | head -c 1 > /dev/null && echo 0 || echo $?
        done 2>&1",
        write_files!("transfers/", "lost_reader.py")
    );
    check(&commands, &expected.repeat(2));
}

variants! {
    a_write_that_loses_its_reader_raises_sigpipe {
        by_default: lose_reader("default", "141\n");
        ignored: lose_reader("ignored", "0\n");
        caught: lose_reader("caught", "caught 0\n");
    }
}

#[test]
fn a_contained_send_outlasts_the_first_process() {
    let commands = concat!(write_files!("transfers/", "late_send.py"), "python3 late_send.py");
    check(commands, "0 True\n0 True\n");
}

#[test]
fn a_contained_write_outlasts_the_first_process() {
    let commands = r#"mkfifo output
        write='import os, random; os.write(1, random.Random(1).randbytes(9_000_000))'
        python3 -c "$write" | tail -c +2 > expected
        for limit in unlimited 8; do
            afield run --contain --on node sh -c "ulimit -f $limit; python3 -c '$write' & until [ -e go ]; do sleep 0.02; done" > output &
            exec < output; head -c 1 > /dev/null
            await eval 'grep -qs pipe_write /proc/$!/task/*/wchan'
            touch go; wait $!; rm go
            cmp - expected 2>&1
        done"#;
    check(commands, "");
}
