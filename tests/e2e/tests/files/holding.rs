//! Tests the trees that a job holds under `--own`.

use std::fs;
use std::time::Duration;

use afield_e2e::{Random, script};

use crate::common::trees::{FILES, arena, expect_trips, job, race, trips};

#[test]
fn random_changes_have_native_results() {
    let mut arena = arena();
    let mut random = Random::seeded("random_changes_have_native_results");
    // Changes stay unconfirmed for a while.
    arena.start_delay(Duration::from_millis(1));
    arena.write("churn.py", script!("holding/churn.py"));

    let show = |tree: &str| {
        let files = "find . -type f -exec md5sum {} + | sort";
        format!("(cd {tree}; chmod -R u+rwX .; find . -printf '%p %y %m %n %l\\n' | sort; {files})")
    };
    for (options, is_old) in [("", false), ("--own there", false), ("--own there", true)] {
        let seed = random.number();
        let churn = |tree: &str| format!("python3 -S churn.py {tree} {seed} 600");
        arena.prepare("rm -rf here there");
        if is_old {
            arena.prepare("for tree in here there; do python3 -S churn.py $tree 1 100 > /dev/null; done");
        }
        arena.prepare(&format!("{} > native", churn("here")));

        let outcome = arena.run(&job(&arena, options, &format!("{} > remote", churn("there"))));
        outcome.expect_exit(0);
        let (here, there) = (show("here"), show("there"));
        arena.prepare(&format!(
            "{here} >> native; {there} >> remote; diff native remote >&2"
        ));
    }
    arena.expect_clean();
}

#[test]
fn unpacking_does_not_wait_for_each_file() {
    let mut arena = arena();
    arena.prepare("git init -q; git add src; git archive -o src.zip $(git write-tree); rm src/c/link");
    arena.start_delay(Duration::from_millis(5));
    for command in [
        "echo unpacking; mkdir out; tar xf src.tar -C out",
        "mkdir out; cp -r src out",
        "unzip -q src.zip -d out",
        "python3 -S -m zipfile -e src.zip out",
        "git checkout-index -a --prefix=out/",
    ] {
        arena.prepare("rm -rf out");
        expect_trips(&arena, ("--own out", command), &["change"], FILES / 3);
        arena.prepare("diff -r -x link src out/src");
    }
    arena.expect_clean();
}

#[test]
fn extended_attributes_are_native_and_their_absence_is_known() {
    let mut arena = arena();
    arena.write("xattrs.py", script!("holding/xattrs.py"));
    arena
        .run(&job(&arena, "", "python3 -S xattrs.py there > remote"))
        .expect_exit(0);
    arena.prepare("python3 -S xattrs.py here | diff - remote >&2");

    // These would wait several times for each file.
    let copy = "mkdir out; (cd out; tar xf ../src.tar; cp -a src copy; install -t . src/a/f*; sed -i '' f*)";
    let (_, all) = trips(&arena, ("", copy), &[]);
    let causes = all.as_object().unwrap().values();
    let waits = causes.flat_map(|cause| {
        ["listxattr", "getxattr", "setxattr"].map(|call| cause["operations"][call]["trips"].as_u64())
    });
    assert!((1..FILES / 2).contains(&waits.flatten().sum()), "{all:#}");
    arena.expect_clean();
}

#[test]
fn a_named_directory_is_held_only_by_that_job() {
    let mut arena = arena();
    let script = "rm out/src/a/f*; tar xf src.tar -C out";
    let changes = |options| {
        arena.prepare("rm -rf out; mkdir out; tar xf src.tar -C out");
        let (count, _) = trips(&arena, (options, script), &["change"]);
        arena.prepare("diff -r src out/src");
        count
    };

    let (owned, shared) = (changes("--own out"), changes(""));
    assert!(owned < FILES / 4 && shared > FILES, "{owned}, {shared}");
    arena.expect_clean();
}

#[test]
fn a_taken_name_stops_the_job_and_both_sides_keep_their_data() {
    let mut arena = arena();
    arena.install_program("deferred_failure");

    let exclusive = job(&arena, "--own d", "exec ../bin/deferred_failure exclusive");
    let outcome = race(&arena, &exclusive, "echo theirs > d/contested");
    outcome.expect_exit(125);
    assert_eq!(
        fs::read_to_string(arena.work().join("d/contested")).unwrap(),
        "theirs\n"
    );

    let message = outcome.message();
    let (_, rest) = message.split_once("is saved in \"").expect(&message);
    let (store, _) = rest.split_once('"').expect(&message);
    assert!(
        message.contains("contested\": another process has changed"),
        "{message}"
    );
    arena.prepare(&format!("await grep -qsx result '{store}/1-contested'"));
    arena.expect_clean();
}

#[test]
fn a_link_succeeds_although_its_source_is_replaced_meanwhile() {
    let mut arena = arena();
    arena.install_program("deferred_link");
    arena.prepare("mkdir store; for name in first removed renamed; do echo $name > store/$name; done; touch -d @7 store/*");

    let interference = "echo new > store/new; mv store/new store/removed; mv store/renamed store/other";
    race(
        &arena,
        &job(&arena, "--own d", "exec ../bin/deferred_link"),
        interference,
    )
    .expect_exit(0);
    arena.prepare(
        "set -ex; test d/renamed -ef store/other; test d/removed -ef d/again; grep -qx removed d/removed; \
         test \"$(stat -c '%a %h %Y' d/removed)\" = '500 2 7'; grep -qx new store/removed; test ! -x store/removed",
    );
    arena.expect_clean();
}

/// Installers copy a file if they cannot link it.
#[test]
fn links_from_outside_have_native_errors() {
    let mut arena = arena();
    arena.write("links.py", script!("holding/links.py"));
    arena.prepare("mkdir full; : > full/0; perl -e 'for (1..65000) { link q(full/0), qq(full/$_) or last }'");

    let links =
        |tree| format!("(f=$(mktemp -p /dev/shm); trap 'rm -f $f*' EXIT; python3 -S links.py {tree} $f)");
    arena.prepare(&format!("{} > native", links("here")));
    arena
        .run(&job(
            &arena,
            "--own there",
            &format!("{} > remote", links("there")),
        ))
        .expect_exit(0);
    arena.prepare("diff native remote >&2 && grep -qx 'mount EXDEV' native");
    arena.expect_clean();
}

#[test]
fn by_default_a_job_gets_its_errors_itself() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(1));
    let writer = job(
        &arena,
        "",
        "mkdir d; n=0; while echo > d/$n; do n=$((n + 1)); done",
    );

    let writer = arena.start(&writer);
    arena.prepare("await test -e d/20; chmod a-w d");
    writer.wait().expect_exit(0);
    arena.prepare("chmod u+w d");
    arena.expect_clean();
}

#[test]
fn written_data_is_read_back_on_the_node() {
    let mut arena = arena();
    let program = r#"
import os
file = os.open("data", os.O_RDWR | os.O_CREAT)
for round in range(3):
    for block in range(round, 1000, 1 + round): os.pwrite(file, bytes([round]) * 4000, 4000 * block)
    os.fsync(file); os.fstat(file); os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    print(sum(os.pread(file, 1, 4000 * block)[0] for block in range(1000)))"#;
    arena.write("back.py", program);
    arena.prepare("python3 -S back.py > native; rm data");
    arena.run(&job(&arena, "", "python3 -S -c ''")).expect_exit(0);

    let (_, all) = trips(&arena, ("", "python3 -S back.py > remote"), &[]);
    let bytes = all["miss"]["operations"]["read"]["bytes"].as_u64();
    assert!(bytes < Some(100_000), "{all:#}");
    arena.prepare("cmp native remote");
    arena.expect_clean();
}

#[test]
fn a_kept_promise_stops_no_job() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(2));
    arena.prepare(&format!(
        "PATH={}:$PATH; node={}\n{}",
        arena.bin().display(),
        arena.node_address(),
        script!("holding/kept_promise.sh")
    ));
    arena.expect_clean();
}

#[test]
fn only_the_named_tree_is_held() {
    let mut arena = arena();
    let fill = |directory: &str| format!("for n in $(seq {FILES}); do echo > {directory}/$n; done");
    for script in [
        format!("mkdir -p out/a other; {}", fill("other")),
        format!("mkdir -p out/b/c; mv out/b published; {}", fill("published/c")),
    ] {
        let (count, all) = trips(&arena, ("--own out", &script), &["change"]);
        assert!(count >= FILES, "{script}: {all:#}");
    }
    arena.expect_clean();
}

#[test]
fn the_outputs_of_an_earlier_run_are_rewritten_without_waiting() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(2));
    let fill =
        |text| format!("for n in $(seq {FILES}); do echo {text} $n > out/$n; echo end >> out/$n; done");
    arena.prepare(&format!(
        "mkdir out; {}; ls -i out > before",
        fill("the first run")
    ));

    let script = format!("ls -l out > /dev/null; {}", fill("second"));
    expect_trips(&arena, ("--own .", &script), &["change"], FILES / 4);
    arena.prepare(&format!(
        "ls -i out | cmp - before; mv out there; mkdir out; {}; diff -r out there",
        fill("second")
    ));
    arena.expect_clean();
}

/// A database is opened in that way, and its job must be able to hold it.
#[test]
fn any_open_for_writing_gets_the_directory() {
    let mut arena = arena();
    let (_, all) = trips(&arena, ("--own .", "exec 3<> src/a/f1; rm src/a/f2"), &[]);
    let waits = all["change"]["operations"]["unlink"]["trips"].as_u64();
    assert_eq!(waits.unwrap_or(0), 0, "{all:#}");
    arena.prepare("test ! -e src/a/f2");
    arena.expect_clean();
}

/// `configure` writes `config.status` in that way.
#[test]
fn a_script_is_extended_without_waiting() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(2));

    // A creation renews the lease on home's free space.
    let write = format!(
        "for n in $(seq {FILES}); do echo '#!/bin/sh' > out/$n; chmod +x out/$n; echo echo $n >> out/$n; done"
    );
    let (_, all) = trips(&arena, ("--own .", &format!("mkdir out; {write}")), &[]);
    let causes = all.as_object().unwrap().values();
    let opens = causes.filter_map(|cause| cause["operations"]["open"]["trips"].as_u64());
    assert!(opens.sum::<u64>() < FILES / 2, "{all:#}");
    arena.prepare(&format!("for n in $(seq {FILES}); do equal $(out/$n) $n; done"));
    arena.expect_clean();
}

#[test]
fn a_program_that_runs_at_home_cannot_be_rewritten() {
    let mut arena = arena();
    arena.prepare("mkfifo built running");

    let script = "mkdir out; dd if=/bin/sh bs=1M status=none > out/sh; chmod +x out/sh; echo > built; read x < running; : > out/new; \
                  if true 2> /dev/null >> out/sh; then echo written; else echo busy; fi; echo > go";
    let running = arena.start(&job(&arena, "--own .", script));
    arena.prepare("read x < built; await out/sh -c 'echo > running; read x < go'");
    let outcome = running.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), "busy\n");
    arena.expect_clean();
}

#[test]
fn appended_data_and_new_modes_are_known_on_the_node() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(2));
    arena.write("appends.py", script!("holding/appends.py"));
    arena.prepare("python3 -S appends.py here > native");

    let (_, all) = trips(&arena, ("--own .", "python3 -S appends.py there > remote"), &[]);
    let causes = all.as_object().unwrap().values();
    let waits = causes
        .flat_map(|cause| ["open", "read", "access"].map(|call| cause["operations"][call]["trips"].as_u64()));
    assert!(waits.flatten().sum::<u64>() < 100, "{all:#}");
    arena.prepare("cmp native remote; diff -r here there");
    arena.expect_clean();
}
