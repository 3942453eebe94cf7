//! Tests guests that create and remove files. A remote node defers these changes for build steps and under `--own`.

use std::fs::{self};
use std::time::Duration;

use afield_e2e::{Case, Random, cases, script};

use crate::common::trees::{FILES, TREE, arena, expect_trips, job, race, trips};

/// Python prelude that creates the directory `d` and 16 files in it. The node then creates the program's further
/// files without waiting for home.
const UNPACKER: &str = r#"
import mmap, os, sys
def create(name, mode=0o644, flag=os.O_TRUNC):
    return os.open(name, os.O_WRONLY | os.O_CREAT | flag, mode)
def unpack(name, mode=0o644, flag=os.O_TRUNC):
    file = create(name, mode, flag); os.write(file, name.encode()); os.close(file); os.utime(name, (1, 2))
def attempt(call, *arguments):
    try: call(*arguments); print("ok")
    except OSError as error: print(error)
os.mkdir("d")
for number in range(16): unpack(f"d/{number}")
"#;

fn unpacker(program: &str, script: &str) -> Case {
    let setup = format!("cat > unpack.py <<'END'{UNPACKER}{program}\nEND");
    Case::home_bash(script)
        .env("AFIELD_OWN", "d,e")
        // After a stall, a change would get the time of its arrival.
        .lengthen_timers("late-changes")
        .setup(&setup)
        .tools(&["python3"])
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
attempt(unpack, "d/15", 0o644, os.O_EXCL); attempt(os.mkdir, "d/14"); attempt(unpack, "d/" + "x" * 256); attempt(unpack, "d/13/f")
for index, change in enumerate([
    lambda d: os.chmod(d, 0o500), lambda d: os.chmod(d, 0o2755), lambda d: os.rename(d, d + "moved"), os.rmdir,
    lambda d: os.mkdir(d + "/f"), lambda d: os.link("d/1", d + "/f"), lambda d: os.rename("d/2", d + "/f"),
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
        "print(flush=True); input(); attempt(unpack, 'd/theirs'); attempt(unpack, 'd/15', 0o644, os.O_EXCL)",
        "mkfifo go; $AF python3 unpack.py <> go | { read; cat d/15; mkdir d/theirs; rm d/15; echo > go; cat; }");
    a_removed_working_directory_is_seen [remote]: unpacker(
        "os.mkdir('e'); os.chdir('e'); unpack('f'); os.unlink('f'); print(flush=True); input(); attempt(unpack, 'g')",
        "mkfifo go; $AF python3 unpack.py <> go | { read; rmdir e; echo > go; cat; }");
    /// Not even a build step defers a rename to another mount of the same file system.
    rename_across_mounts [remote]: Case::home_bash(script!("unpacking/rename_across_mounts.sh"))
        .tools(&["python3", "unshare"]);
    /// The node answers reads of a new file that has only been extended, until anyone writes to it.
    extended_files [remote]: Case::home_bash("mkfifo ready; python3 extended.py home & $AF python3 extended.py; wait")
        .file("extended.py", script!("unpacking/extended.py"))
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

#[test]
fn layers_allow_deferral_except_above_protected_paths() {
    let mut arena = arena();
    arena.prepare("mkdir out; tar xf src.tar -C out");
    let script = format!("mkdir new; for n in $(seq {FILES}); do echo $n > new/$n; done");
    expect_trips(&arena, ("cc --read-only src", &script), &["change"], FILES / 4);

    let script = "echo ready; read x < go; tar --overwrite -xf src.tar -C out";
    let mut denied = arena.start(&job(&arena, "cc --read-only out/src/c/f9", script));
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

#[test]
fn a_job_that_can_run_again_changes_names_beyond_path_max() {
    let mut arena = arena();
    let descend = "for (('x' x 200) x 25) { -d or mkdir; chdir \\$_ or die }";
    arena.prepare(&format!("perl -e \"{descend} mkdir 'old'\""));

    for change in ["rename 'old', 'new'", "rmdir 'new'"] {
        let script = format!("exec perl -e \"{descend} {change} or die\"");
        arena.run(&job(&arena, "--retry 1", &script)).expect_exit(0);
    }
    arena.prepare("rm -r xxx*");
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
fn changes_to_names_wait_except_in_build_steps_and_named_trees() {
    let mut arena = arena();
    arena.write("temporary.py", TEMPORARY_FILES);

    // Each round has one `mkdir`, a creation in the new directory, and five other changes to names.
    for (options, name, waits) in [
        ("cc", "python3", 1),
        ("", "ld", 1),
        ("--own .", "python3", 0),
        ("", "python3", 7),
    ] {
        let script =
            format!("echo output; bash -c 'exec -a /usr/bin/{name} /usr/bin/python3 -S temporary.py'");
        let (awaited, all) = trips(&arena, (options, &script), &["change"]);
        assert!(
            (waits * 20..(waits + 1) * 20).contains(&awaited),
            "{options} {name}: {all:#}"
        );
    }
    arena.expect_clean();
}

#[test]
fn races_for_names_have_one_winner() {
    let mut arena = arena();
    let mut random = Random::seeded("races_for_names_have_one_winner");
    // A deferred request can lose a race only while it is on its way.
    arena.start_delay(Duration::from_millis(1));
    arena.start_more_nodes(1);
    arena.write("race.py", script!("unpacking/race.py"));

    // A process at home cannot be made to wait, so its rival holds nothing.
    let rounds = [("afield run --stay --on node2", "--own d0"), ("", "")];
    for (round, (third, options)) in rounds.into_iter().enumerate() {
        arena.prepare(&format!(
            "PATH={}:$PATH; third='{third}'; set -- {round} {} --on {} {options}; exec 2> messages\n{}",
            arena.bin().display(),
            random.number(),
            arena.node_address(),
            script!("unpacking/race.sh"),
        ));
        assert_eq!(fs::read_to_string(arena.work().join("messages")).unwrap(), "");
    }
    arena.expect_clean();
}

/// The copy must wait until home has opened its source.
#[test]
fn a_new_file_is_copied_at_once() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(10));

    let outcome = arena.run(&job(
        &arena,
        "--own .",
        "echo 1 > w; echo text > a; cat a > b; cat b",
    ));
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), "text\n");
    arena.expect_clean();
}

#[test]
fn a_deferred_change_that_fails_stops_the_job() {
    let mut arena = arena();
    arena.install_program("deferred_failure");

    for (options, interference) in [
        ("--own d", "chmod a-w d"),
        ("--own d --retry 1", "mkdir d/contested"),
        ("--own d", "rm -r d"),
    ] {
        let outcome = race(
            &arena,
            &job(&arena, options, "exec ../bin/deferred_failure"),
            interference,
        );
        outcome.expect_exit(125);
        let message = outcome.message();
        assert!(
            message.contains("contested") && message.contains("the program was ended"),
            "{message}"
        );
        assert_eq!(message.lines().count(), 1, "{message}");
    }
    arena.expect_clean();
}

#[test]
fn a_build_step_whose_deferred_change_fails_gets_the_real_error() {
    let mut arena = arena();
    arena.install_program("deferred_failure");
    arena.prepare("cp ../bin/deferred_failure gcc; ln -s /bin/sh probe");

    let afield = arena.bin().join("afield");
    let script = format!(
        "until ./probe -c '{} ps' | grep -q running; do :; done; ./gcc; exit",
        afield.display()
    );
    let mut job = arena.afield(&["run", "--spread", "sh", "-c", &script]);
    job.environment.extend(
        [("AFIELD_GO", "probe,gcc"), ("AFIELD_STAY", "grep")]
            .map(|(name, value)| (name.into(), value.into())),
    );

    let outcome = race(&arena, &job, "mkdir d/contested");
    outcome.expect_exit(2);
    assert_eq!(
        outcome.message().trim_end(),
        "d/contested: Cannot create: Is a directory"
    );
    arena.expect_clean();
}

#[test]
fn removing_a_tree_does_not_send_its_contents() {
    let mut arena = arena();
    arena.prepare(
        "for d in $(seq 8); do mkdir -p old/$d; head -c 160k /dev/urandom | split -b 8k - old/$d/; done; \
         await not eval '[ $(($(date +%s) - $(stat -c %Z old/8))) -le 2 ]'",
    );
    let sent_after = |script| {
        arena.run(&job(&arena, "", script)).expect_exit(0);
        arena.json(&["ps", "--links", "--json"])[0]["bytes_out"]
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
