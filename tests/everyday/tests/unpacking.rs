//! Tests guests that create and remove files. While a job can run again, a remote node predicts home's replies.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use afield_e2e::{Arena, Case, Job, Mode, Outcome, Process, Random, cases, need, script};
use serde_json::Value;

/// Number of regular files that `TREE` creates.
const FILES: u64 = 120;

/// Creates the tree `src`, whose contents do not compress, and an archive of it.
const TREE: &str = r#"mkdir -p src/a/b src/c
    perl -e 'srand 1; for $d (qw(a a/b c)) { for (1..40) {
        open F, ">src/$d/f$_"; print F pack "N*", map { rand 2**32 } 1..100 * $_ } }'
    ln -s f1 src/c/link; chmod 400 src/c/f2; chmod 751 src/c/f3 src/a/b
    find src -exec touch -h -d @1500000000 {} +; tar --sort=name -cf src.tar src"#;

/// Python prelude that creates the directory `d` and 16 files in it, as `tar` would. The node then
/// creates the program's further files without waiting for home.
const UNPACKER: &str = r#"
import mmap, os, sys
def create(name, mode=0o644):
    return os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
def unpack(name, mode=0o644):
    file = create(name, mode); os.write(file, name.encode()); os.close(file); os.utime(name, (1, 2))
def attempt(call, *arguments):
    try: call(*arguments); print("ok")
    except OSError as error: print(error)
os.mkdir("d")
for number in range(16): unpack(f"d/{number}")
"#;

fn unpacker(program: &str, script: &str) -> Case {
    let setup = format!("cat > unpack.py <<'END'{UNPACKER}{program}\nEND");
    Case::home_bash(script).setup(&setup).tools(&["python3"])
}

cases! {
    /// The attributes that a guest sees for a file it has created match those at home, both immediately and
    /// later.
    attributes_are_true: unpacker(r#"
def show(name, s): print(name, s.st_ino, s.st_nlink, s.st_size, s.st_blocks, f"{s.st_mode:x}", s.st_mtime_ns, s.st_ctime_ns)
show("d/open", os.fstat(create("d/open")))
unpack("d/closed"); os.chmod("d/closed", 0o600); show("d/closed", os.stat("d/closed"))
os.symlink("0", "d/link"); os.utime("d/link", (3, 4), follow_symlinks=False); show("d/link", os.lstat("d/link"))
os.mkdir("d/e"); os.stat("d/e"); unpack("d/e/f"); show("d/e", os.stat("d/e"))
unpack("d/listed"); assert all(e.inode() == os.lstat(e).st_ino for e in os.scandir("d"))
unpack("d/again"); info = open(f"/proc/self/fdinfo/{os.open('d/again', os.O_RDONLY)}").read()
assert f"ino:\t{os.stat('d/again').st_ino}\n" in info
show("d", os.stat("d"))"#,
        script!("unpacking/attributes_are_true.sh"));
    errors_are_immediate: unpacker(r#"
attempt(unpack, "d/15"); attempt(os.mkdir, "d/14"); attempt(unpack, "d/" + "x" * 256); attempt(unpack, "d/13/f")
for index, change in enumerate([
    lambda d: os.chmod(d, 0o500), lambda d: os.chmod(d, 0o2755), lambda d: os.rename(d, d + "moved"), os.rmdir,
    lambda d: os.mkfifo(d + "/f"), lambda d: os.link("d/1", d + "/f"), lambda d: os.rename("d/2", d + "/f"),
    lambda d: os.symlink("none", d + "/f"), lambda d: (unpack(d + "/f"), os.unlink(d + "/f")),
]):
    for number in range(4): unpack(f"d/{index}.{number}")
    directory = f"d/e{index}"; os.mkdir(directory); change(directory); attempt(unpack, directory + "/f")
unpack("d/secret", 0); attempt(open, "d/secret"); os.chmod("d/secret", 0o600); print(open("d/secret").read())"#,
        "$AF python3 unpack.py");
}

cases! {
    tools [remote]: Case::guest(script!("unpacking/tools.sh")).setup(TREE).tools(&["perl"]);
    changes_at_home_are_seen [remote]: unpacker(
        "print(flush=True); input(); attempt(unpack, 'd/theirs'); attempt(unpack, 'd/15')",
        "mkfifo go; $AF python3 unpack.py <> go | { read; cat d/15; : > d/theirs; rm d/15; echo > go; cat; }");
    /// The node answers reads of a new file that has only been extended, until anyone writes to it.
    extended_files [remote]: Case::home_bash("mkfifo ready; python3 extended.py home & $AF python3 extended.py; wait")
        .setup(&format!("cat > extended.py <<'END'\n{}\nEND", script!("unpacking/extended.py")))
        .tools(&["python3"]);
    /// A guest that creates many files gets the same errors as natively when the file system runs out of
    /// inodes but has ample free blocks.
    full_disk [remote]: unpacker(
        "for number in range(16, 40): attempt(unpack, f'd/{number}')",
        script!("unpacking/full_disk.sh")).tools(&["unshare"]);
    moved_with_new_files_open [remote]: unpacker(r#"
os.mkdir("d/e"); directory = os.open("d/e", os.O_PATH); file = create("d/e/open"); os.write(file, b"before")
both = open("d/mapped", "w+b", 0); both.write(b"1234"); memory = mmap.mmap(both.fileno(), 4)
print(os.getpid(), flush=True); input()
os.write(file, b"after"); memory[:2] = b"ab"; os.mkdir("f", dir_fd=directory); print(os.fstat(file) == os.stat("d/e/open"))"#,
        script!("unpacking/moved_with_new_files_open.sh"));
}

fn arena() -> Option<Arena> {
    let mode = Mode::TCP;
    let has_tools = ["flock", "git", "ipcmk", "perl", "python3", "unzip"]
        .iter()
        .all(|tool| need("unpacking", tool));
    (mode.is_wanted("unpacking") && has_tools).then(|| {
        let mut arena = Arena::new(mode);
        arena.set_grace("30");
        arena.start_node();
        arena.prepare(TREE);
        arena.prepare("mkfifo go");
        arena
    })
}

fn job(arena: &Arena, options: &str, script: &str) -> Job {
    let mut job = arena.afield_script(script);
    job.arguments
        .splice(2..2, options.split_whitespace().chain(["--stay"]).map(Into::into));
    job
}

fn json(arena: &Arena, arguments: &[&str]) -> Value {
    serde_json::from_slice(&arena.run(&arena.afield(arguments)).stdout).expect("JSON")
}

/// Runs a script on the node, and returns its round trips to home in the categories `causes` of the `afield
/// explain` report, and all categories.
fn trips(arena: &Arena, (options, script): (&str, &str), causes: &[&str]) -> (u64, Value) {
    let mut running = arena.start(&job(
        arena,
        options,
        &format!("{script} && echo done && read x < go"),
    ));
    running.until_output("done\n");
    let all = &json(arena, &["explain", "--json", &running.pid().to_string()])["all"]["causes"];
    arena.prepare("echo > go");
    running.wait().expect_exit(0);
    let trips: u64 = causes
        .iter()
        .map(|cause| all[cause]["trips"].as_u64().expect("a count"))
        .sum();
    (trips, all.clone())
}

fn expect_trips(arena: &Arena, job: (&str, &str), causes: &[&str], trips_max: u64) {
    let (trips, all) = trips(arena, job, causes);
    assert!(trips <= trips_max, "{job:?}: {all:#}");
}

#[test]
fn only_a_stat_waits_for_home() {
    let Some(mut arena) = arena() else { return };
    arena.prepare("git init -q; git add src; git archive -o src.zip $(git write-tree)");
    for (command, stats) in [
        ("tar xf src.tar -C out", 0),
        ("cp -r src out", FILES),
        ("unzip -q src.zip -d out", FILES),
        ("git checkout-index -a --prefix=out/", FILES),
    ] {
        arena.prepare("rm -rf out; mkdir out");
        expect_trips(
            &arena,
            ("", command),
            &["change", "revalidation"],
            stats + FILES / 2,
        );
        arena.prepare("diff -r src out/src");
    }
    arena.expect_clean();
}

#[test]
fn layers_allow_deferral_except_above_protected_paths() {
    let Some(mut arena) = arena() else { return };
    arena.prepare("mkdir out");
    let script = "tar xf src.tar -C out && cp -r out/src out/copy && diff -r src out/copy";
    expect_trips(&arena, ("--read-only src", script), &["change"], FILES * 2 / 3);

    let script = "echo ready; read x < go; tar xf src.tar -C out";
    let mut denied = arena.start(&job(&arena, "--read-only out/src/c/f9", script));
    denied.until_output("ready\n");
    arena.prepare("rm -rf out/src; echo > go");
    let denied = denied.wait();
    denied.expect_exit(2);
    assert!(
        denied.message().contains("c/f9: Cannot open: Read-only"),
        "{}",
        denied.message()
    );
    arena.expect_clean();
}

/// Python that creates, renames and removes 20 files and directories, as compilers do with their temporary ones.
const TEMPORARY_FILES: &str = r#"
import os
for number in range(20):
    file = os.open(f"t{number}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(file, b"data"); os.close(file)
    os.unlink(f"t{number}")
    os.mkdir(f"d{number}")
    file = os.open(f"d{number}/t", os.O_RDWR | os.O_CREAT | os.O_TRUNC); os.write(file, b"data"); os.close(file)
    os.rename(f"d{number}/t", f"d{number}/u"); os.unlink(f"d{number}/u"); os.rmdir(f"d{number}")
"#;

#[test]
fn changes_wait_only_once_the_job_cannot_run_again() {
    let Some(mut arena) = arena() else { return };
    fs::write(arena.work().join("temporary.py"), TEMPORARY_FILES).unwrap();
    let changes = |script: &str| trips(&arena, ("", script), &["change"]).0;

    // Each `mkdir` might take a lock.
    let predicted = changes("python3 -S temporary.py");
    assert!((20..40).contains(&predicted), "{predicted}");
    for effect in [
        "echo output",
        "echo line >> src/c/f1",
        "exec 2>&-",
        "flock src/c/f1 true",
        ": > a; : > b; ipcrm -s $(ipcmk -S 1 | tr -dc 0-9) || exit",
    ] {
        let awaited = changes(&format!("{effect}; python3 -S temporary.py"));
        assert!(awaited >= 7 * 20, "{effect}: {awaited}");
    }
    arena.expect_clean();
}

/// A second run could not undo or repeat these events, so a wrong prediction would show.
#[test]
fn a_job_stops_predicting_when_others_interfere() {
    let Some(mut arena) = arena() else { return };
    fs::write(arena.work().join("temporary.py"), TEMPORARY_FILES).unwrap();
    let at_home = |script| arena.prepare(script);
    let on_node = |script| arena.run(&job(&arena, "", script)).expect_exit(0);
    let is_predicted = |change: &str, interfere: &dyn Fn()| {
        arena.prepare("rm -rf new moved flags/*; mkdir -p flags a/b; echo text > old");
        let script = format!(
            "{change}; : > flags/ready; until [ -e flags/done ]; do :; done; python3 -S temporary.py"
        );
        let running = arena.start(&job(&arena, "", &script));
        arena.prepare("until [ -e flags/ready ]; do sleep 0.01; done");
        interfere();
        arena.prepare(": > flags/done");

        let pid = running.pid().to_string();
        running.wait().expect_exit(0);
        let causes = &json(&arena, &["explain", "--json", &pid])["all"]["causes"];
        causes["change"]["trips"].as_u64().expect("a count") < 7 * 20
    };

    assert!(is_predicted("echo a > old", &|| at_home(
        "echo b >> src/c/f1; mv a moved"
    )));
    assert!(!is_predicted("echo a > old", &|| at_home("echo b >> old")));
    assert!(!is_predicted("rm old", &|| at_home("echo b > old")));
    assert!(!is_predicted("echo a > old", &|| on_node("echo b >> old")));
    assert!(!is_predicted("echo a > new", &|| on_node("echo b > new")));
    assert!(!is_predicted("echo a > a/b/new", &|| at_home("mv a moved")));
    assert!(!is_predicted("echo a > a/b/new", &|| on_node("mv a moved")));

    let child = "sleep 60 & echo $! > flags/child; : > flags/ready; wait";
    assert!(!is_predicted(child, &|| at_home("kill $(cat flags/child)")));

    let mut writer = arena.start(&job(&arena, "", "exec 3>> old; echo ready; read x < go"));
    writer.until_output("ready\n");
    assert!(!is_predicted("echo a > old", &|| at_home("echo > go")));
    writer.wait().expect_exit(0);

    // Any guest can use a semaphore set without a call that the node intercepts.
    assert!(!is_predicted(":", &|| on_node("ipcmk -S 1")));
    assert!(!is_predicted(":", &|| ()));
    on_node("ipcrm --all=sem");
    assert!(is_predicted(":", &|| ()));
    arena.expect_clean();
}

/// After a lost race, a second run might print the message in other words.
#[test]
fn no_exclusive_creation_is_predicted_after_a_message() {
    let Some(mut arena) = arena() else { return };
    for (message, is_predicted) in [(":", true), ("echo unpacking >&2", false)] {
        arena.prepare("rm -rf out; mkdir out");
        let script = format!("{message}; tar xf src.tar -C out");
        let (awaited, all) = trips(&arena, ("--retry 1", &script), &["change"]);
        assert_eq!(awaited < FILES, is_predicted, "{all:#}");
    }
    arena.expect_clean();
}

/// Compilers write their output in a temporary directory, move it out, and remove the directory's tree.
#[test]
fn a_spent_directory_is_listed_in_advance() {
    let Some(mut arena) = arena() else { return };
    let program = r#"
import os
for number in range(20):
    os.mkdir(f"d{number}"); open(f"d{number}/t", "w").close(); os.rename(f"d{number}/t", f"f{number}")
    os.mkdir(f"e{number}"); assert not os.listdir(f"d{number}")"#;
    fs::write(arena.work().join("spent.py"), program).unwrap();

    let (_, all) = trips(&arena, ("", "python3 -S spent.py"), &[]);
    assert!(
        all["miss"]["operations"]["opendir"]["trips"].as_u64() < Some(20),
        "{all:#}"
    );
    arena.expect_clean();
}

#[test]
fn races_for_names_have_one_winner() {
    let Some(mut arena) = arena() else { return };
    let mut random = Random::seeded("races_for_names_have_one_winner");
    // Predictions are wrong only while they are on their way.
    arena.start_delay(Duration::from_millis(1));
    arena.start_more_nodes(1);
    fs::write(arena.work().join("race.py"), script!("predictions/race.py")).unwrap();

    for (round, options) in ["", "--retry 1"].into_iter().enumerate() {
        arena.prepare(&format!(
            "PATH={}:$PATH; set -- {round} {} --on {} {options}; exec 2> messages\n{}",
            arena.bin().display(),
            random.number(),
            arena.node_address(),
            script!("predictions/race.sh"),
        ));
        assert_eq!(fs::read_to_string(arena.work().join("messages")).unwrap(), "");
    }
    arena.expect_clean();
}

/// The copy must wait until home has opened its source, and is then predicted.
#[test]
fn a_new_file_is_copied_at_once() {
    let Some(mut arena) = arena() else { return };
    arena.start_delay(Duration::from_millis(10));

    let outcome = arena.run(&job(&arena, "", "echo 1 > w; echo text > a; cat a > b; cat b"));
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), "text\n");
    arena.expect_clean();
}

#[test]
fn a_lost_race_gives_the_real_error() {
    lose_race("");
}

#[test]
fn a_lost_race_gives_the_real_error_under_a_layer() {
    lose_race("--read-only src");
}

/// Runs `lost_race` as `job`. While the agent is stopped, runs the script `interference` at home, with the job's
/// pid in `$JOB`, and lets the guest create a file. So the node reports success before it learns of the conflict.
fn race(arena: &Arena, job: &Job, interference: &str) -> Outcome {
    let running = arena.start(job);
    let pipe = |guest: &Process, number: u32| PathBuf::from(format!("/proc/{}/fd/{number}", guest.pid));
    let is_ready =
        |process: &Process| process.is_guest() && process.comm == "lost_race" && pipe(process, 11).exists();
    let guest = arena
        .watch()
        .until_some(Duration::from_secs(60), is_ready)
        .expect("the program starts");
    let agent = arena.agent().expect("a job is running");
    let mut to_guest = File::options().write(true).open(pipe(&guest, 10)).unwrap();
    let mut from_guest = File::open(pipe(&guest, 11)).unwrap();
    to_guest.write_all(b".").unwrap();
    from_guest
        .read_exact(&mut [0; 2])
        .expect("the first files are created");

    agent.stop();
    arena.prepare(&format!("JOB={}; : > raced; {interference}", running.pid()));
    to_guest.write_all(b".").unwrap();
    from_guest
        .read_exact(&mut [0])
        .expect("the creation does not wait for home");
    agent.resume();
    running.wait()
}

#[test]
fn a_removed_working_directory_gives_the_real_error() {
    let Some(mut arena) = arena() else { return };
    arena.install_program("lost_race");
    arena.prepare("mkdir gone");
    let (bin, work) = (arena.bin(), arena.work());
    let script = format!("exec {}/lost_race {}/raced", bin.display(), work.display());
    let mut job = job(&arena, "", &script);
    job.arguments.splice(..0, ["env", "-C", "gone"].map(Into::into));

    let outcome = race(&arena, &job, "rm -r gone");
    outcome.expect_exit(2);
    let message = outcome.message();
    assert!(message.contains("d: Cannot create: No such file"), "{message}");
    arena.expect_clean();
}

/// The job must end as if it had waited for home, although it has also lost a directory, received a signal and gone
/// on to create a semaphore.
fn lose_race(options: &str) {
    let Some(mut arena) = arena() else { return };
    arena.install_program("lost_race");

    let interference = "printf mine > d/taken; rmdir d/removed; kill -USR1 $JOB";
    let outcome = race(
        &arena,
        &job(&arena, options, "exec ../bin/lost_race raced"),
        interference,
    );
    outcome.expect_exit(2);
    assert_eq!(
        outcome.message().trim_end(),
        "d/taken: Cannot create: File exists"
    );
    assert_eq!(outcome.output(), "");

    // The node has dropped the files that it had acknowledged in vain.
    let check = "test ! -e after; test -e d/16; test ! -e d/17; grep -qx mine d/taken; ls d";
    arena.prepare(&format!("{check} > list"));
    arena
        .run(&job(&arena, "", &format!("set -e; {check} | cmp - list")))
        .expect_exit(0);
    arena.expect_clean();
}

#[test]
fn removing_a_tree_does_not_send_its_contents() {
    let Some(mut arena) = arena() else { return };
    arena.prepare(
        "for d in $(seq 8); do mkdir -p old/$d; head -c 160k /dev/urandom | split -b 8k - old/$d/; done; \
         while [ $(($(date +%s) - $(stat -c %Z old/8))) -le 2 ]; do sleep 0.1; done",
    );
    let sent_after = |script| {
        arena.run(&job(&arena, "", script)).expect_exit(0);
        json(&arena, &["ps", "--links", "--json"])[0]["bytes_out"]
            .as_u64()
            .expect("a count")
    };
    // Reading one tree makes home expect that the next one is read too.
    let before = sent_after("cat /bin/rm > /dev/null; rm -f none; ! grep -r nosuchword src");
    let sent = sent_after("rm -rf old") - before;
    assert!(sent < 160 * 1024, "{sent} bytes for 160 files");
    arena.prepare("test ! -e old");
    arena.expect_clean();
}
