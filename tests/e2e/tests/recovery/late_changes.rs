//! A job's change that an outage has delayed destroys nothing that the user has saved meanwhile.

use afield_e2e::{Arena, Mode, Outcome, require, script, variants};
use rustix::process::{Signal, kill_process};

use crate::common::outage::{impatient, prepare, until_named};

const OWN: &str = "--own=. --contain";

const SAVE: &str = "echo my work > main";
const REPLACE: &str = "echo my work > draft; mv draft main";

/// Gives a job the directory, and makes it read the file. The open file keeps the handle from going idle.
const READ: &str = "write('first', 'x'); log = open('log', 'a'); held = open('main'); text = read('main')";

/// Runs the first of `steps` in a job with `options`, cuts the link, and runs `script` at home. The second step follows during the outage,
/// and any other after it. A fourth follows an open at home that changes nothing, but invalidates the file.
fn across_outage(options: &str, script: &str, steps: &[&str], is_tracked: bool) -> (Arena, Outcome) {
    let mut arena = Arena::new(Mode::TCP);
    let mut arena = match is_tracked {
        true => {
            arena.lengthen_timers("late-changes,late-news");
            prepare(arena, "")
        }
        false => impatient(arena, ""),
    };
    arena.write("steps.py", script!("late_changes/steps.py"));
    arena.prepare("echo old | tee main log");
    if is_tracked {
        require(&["git"]);
        arena.prepare("git init -q; git add main");
    }

    let mut job = arena.afield_script(r#"exec python3 steps.py "$@""#);
    job.arguments
        .splice(2..2, options.split_whitespace().map(Into::into));
    job.arguments.extend(["sh"].iter().chain(steps).map(Into::into));
    let job = arena.start(&job);
    let guest = until_named(&arena, "step 1");

    arena.stop_relay();
    arena.prepare(script);
    kill_process(guest, Signal::USR1).unwrap();
    until_named(&arena, if steps.len() > 2 { "step 2" } else { "step begun" });
    arena.start_relay(&[]);
    if steps.len() > 2 {
        kill_process(guest, Signal::USR1).unwrap();
    }
    if steps.len() > 3 {
        until_named(&arena, "step 3");
        arena.prepare(": >> main");
        kill_process(guest, Signal::USR1).unwrap();
    }
    let outcome = job.wait();
    (arena, outcome)
}

fn expect_collision((mut arena, outcome): (Arena, Outcome)) {
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("main\": another process has changed it"),
        "{message}"
    );
    assert_eq!(arena.output("cat main"), "my work\n");
    arena.expect_clean();
}

/// The job stays until its change has arrived.
fn collides(options: &str, save: &str, change: &str) {
    let change = format!("begin(); {change}; os.fsync(log.fileno())");
    let open = format!("{READ}; fd = os.open('main', os.O_RDWR); os.read(fd, 9)");
    let first = if change.contains("(fd") { &open } else { READ };
    expect_collision(across_outage(options, save, &[first, &change], false));
}

variants! {
    a_save_survives {
        a_waiting_open: collides("", SAVE, "write('main', text.upper())");
        a_deferred_open: collides(OWN, SAVE, "write('main', text.upper())");
        a_waiting_open_of_the_replaced_file: collides("", REPLACE, "write('main', text.upper())");
        a_deferred_open_of_the_replaced_file: collides(OWN, REPLACE, "write('main', text.upper())");
        a_write: collides("", SAVE, "os.pwrite(fd, b'OLD', 0)");
        a_truncation: collides(OWN, SAVE, "os.ftruncate(fd, 0)");
        a_waiting_rename: collides("", SAVE, "os.rename('first', 'main')");
        a_deferred_rename: collides(OWN, REPLACE, "os.rename('first', 'main')");
        a_removal: collides("", REPLACE, "os.unlink('main')");
        a_backup: collides("", SAVE, "os.rename('main', 'main~'); write('main', 'OLD'); os.unlink('main~')");
    }
}

/// The `fsync` returns only when the node has seen the save.
fn formats_afterwards(options: &str, save: &str, meanwhile: &str, is_tracked: bool) -> (Arena, Outcome) {
    let last =
        format!("os.fsync(log.fileno()); {meanwhile}; write('main', text.upper()); os.fsync(log.fileno())");
    across_outage(options, save, &[READ, "text = read('main')", &last], is_tracked)
}

const OTHER_READER: &str = "subprocess.run('cat main > /dev/null', shell=True, check=True)";

variants! {
    a_save_survives_a_reader_of_the_old_version {
        in_place: expect_collision(formats_afterwards("", SAVE, "pass", false));
        replaced: expect_collision(formats_afterwards(OWN, REPLACE, "pass", false));
        after_a_short_stall_if_it_is_tracked: expect_collision(formats_afterwards(OWN, SAVE, "pass", true));
    }

    a_job_that_reads_again_may_write {
        in_place: succeeds(formats_afterwards(OWN, SAVE, "text = read('main')", false), "cat main", "MY WORK\n");
        replaced: succeeds(formats_afterwards("", REPLACE, "text = read('main')", false), "cat main", "MY WORK\n");
        through_a_child: succeeds(formats_afterwards(OWN, SAVE, OTHER_READER, false), "cat main", "OLD\n");
    }
}

/// A test loop beside the formatter reads the new version first.
fn formats_beside_a_reader(is_opened_again: bool) {
    let formatter =
        "import sys; open('main').read(); print(flush=True); input(); open('main', 'w').write('OLD')";
    let start = format!(
        "{READ}; child = subprocess.Popen(['python3', '-c', {formatter:?}], stdin=-1, stdout=-1); child.stdout.readline()"
    );
    let (reread, format) = (
        format!("{SYNC}; read('main')"),
        format!("{SYNC}; child.communicate(b'\\n'); {SYNC}"),
    );
    let both = format!("{reread}; {format}");
    let steps: &[&str] = match is_opened_again {
        true => &[&start, "pass", &reread, &format],
        false => &[&start, "pass", &both],
    };
    expect_collision(across_outage(OWN, SAVE, steps, false));
}

#[test]
fn the_read_of_another_process_clears_no_writer() {
    formats_beside_a_reader(false);
}

#[test]
fn a_later_invalidation_clears_no_writer() {
    formats_beside_a_reader(true);
}

fn succeeds((mut arena, outcome): (Arena, Outcome), script: &str, expected: &str) {
    outcome.expect_exit(0);
    assert_eq!(arena.output(script), expected);
    arena.expect_clean();
}

fn logs(options: &str, (open, script): (&str, &str), change: &str, expected: &str) {
    let first = format!("write('first', 'x'); sync = open('main', 'a'); {open}");
    let change = format!("begin(); {change}; os.fsync(sync.fileno())");
    succeeds(
        across_outage(options, script, &[&first, &change], false),
        "cat log* | sort",
        expected,
    );
}

const APPEND: &str = "write('log', 'job\\n', 'a')";
const AT_END: &str = "fd = os.open('log', os.O_WRONLY); os.lseek(fd, 0, os.SEEK_END)";
const LOCK: &str = "fd = os.open('log', os.O_RDWR); fcntl.lockf(fd, fcntl.LOCK_EX, 3)";
const ROTATE: &str = "mv log log.1; echo home > log";

variants! {
    a_log_ends_no_job {
        shared: logs(OWN, (APPEND, "echo home >> log"), APPEND, "home\njob\njob\nold\n");
        rotated: logs(OWN, (APPEND, ROTATE), APPEND, "home\njob\njob\nold\n");
        rotated_while_open: logs("", (AT_END, ROTATE), "os.write(fd, b'job\\n')", "home\njob\nold\n");
        rotated_by_the_job: logs("", (APPEND, "echo home >> log"), "os.rename('log', 'log.1')", "home\njob\nold\n");
        under_a_lock: logs("", (LOCK, "echo home >> log"), "os.pwrite(fd, b'job', 0)", "home\njob\n");
    }
}

/// The open waits for home, which finds the file under its new name.
#[test]
fn a_waiting_open_spares_a_file_that_was_put_aside() {
    let steps = [
        "sync = open('log', 'a'); os.stat('main')",
        "begin(); write('main', 'job\\n'); os.fsync(sync.fileno())",
    ];
    succeeds(
        across_outage("", "mv main kept", &steps, false),
        "cat kept main",
        "old\njob\n",
    );
}

/// With the timer lengthened, the stall counts as a short one.
fn writes_after(script: &str, mode: &str, check: &str, expected: &str) {
    let first = "write('first', 'x'); sync = open('main', 'a'); write('log', 'old\\n'); os.fsync(sync.fileno()); os.stat('log')";
    let change = format!("begin(); write('log', 'job\\n', {mode:?}); os.fsync(sync.fileno())");
    succeeds(
        across_outage(OWN, script, &[first, &change], true),
        check,
        expected,
    );
}

variants! {
    a_free_name_gets_a_new_file {
        after_a_backup: writes_after("mv log kept", "w", "cat kept log", "old\njob\n");
        after_a_removal: writes_after("rm log", "w", "cat log", "job\n");
        for_an_append: writes_after("rm log", "a", "cat log", "job\n");
    }
}

/// Another thread of the formatter has truncated its file, and has yet to write.
#[test]
fn a_collision_leaves_no_other_source_empty() {
    let first = format!(
        "write('other.py', 'my other work\\n'); {READ}; emptied = open('other.py', 'w'); os.fsync(log.fileno())"
    );
    let change = "begin(); write('main', text.upper()); os.fsync(log.fileno())";
    let (arena, outcome) = across_outage(OWN, SAVE, &[&first, change], false);
    assert_eq!(arena.output("cat other.py"), "my other work\n");
    expect_collision((arena, outcome));
}

/// Runs a job that reads a tracked file, and overwrites it after a save. The link is sound, and the job runs `meanwhile`.
fn saves_between(save: &str, meanwhile: &str) -> (Arena, Outcome) {
    require(&["git"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.lengthen_timers("late-changes,late-news,stalls");
    let arena = prepare(arena, "");
    arena.write("steps.py", script!("late_changes/steps.py"));
    arena.prepare("echo old > main; git init -q; git add main; mkfifo go");

    let mut job = arena.afield_script(r#"exec python3 steps.py "$@""#);
    let last = format!("{meanwhile}; write('main', text.upper()); os.fsync(log.fileno())");
    job.arguments.extend(["sh", READ, &last].map(Into::into));
    let job = arena.start(&job);
    let guest = until_named(&arena, "step 1");

    arena.prepare(save);
    kill_process(guest, Signal::USR1).unwrap();
    if meanwhile.contains("'go'") {
        arena.prepare("echo > go");
    }
    let outcome = job.wait();
    (arena, outcome)
}

const SYNC: &str = "os.fsync(log.fileno())";

variants! {
    on_a_sound_link {
        a_save_in_place_survives: expect_collision(saves_between(SAVE, SYNC));
        a_save_by_renaming_survives: expect_collision(saves_between(REPLACE, SYNC));
        a_job_that_home_has_told_may_write: succeeds(saves_between(SAVE, "read('go')"), "cat main", "OLD\n");
        another_process_may_write: succeeds(
            saves_between(SAVE, &format!("{SYNC}; os.system('echo other > main'); exit()")),
            "cat main",
            "other\n",
        );
    }
}
