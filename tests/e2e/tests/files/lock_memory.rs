//! Tests stores that keep their locks in mapped files or IPC objects, with users at home and on nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Job, Mode, Outcome, Process, Running, require, rounds, script};

/// The kinds of `store.py` that afield knows, each with a part of its file's name.
const STORES: [(&str, &str); 3] = [
    ("Lmdb", "lock.mdb"),
    ("Berkeley", "__db.00"),
    ("Semaphore", "/dev/shm/sem."),
];

/// Runs commands in which `$store` is `store.py`, and `$run` starts a job on the first node.
struct Scene(Arena);

impl Scene {
    /// `files` is the `[files]` table of the configuration.
    fn new(files: &str) -> Self {
        require(&[
            "python3",
            "/usr/lib/python3/dist-packages/lmdb",
            "/usr/lib/python3/dist-packages/bsddb3",
            &afield_e2e::library("libtdb.so.1"),
        ]);
        let mut arena = Arena::new(Mode::TCP);
        arena.set_grace("120");
        arena.start_node();
        arena.start_more_nodes(1);
        arena.write("store.py", script!("lock_memory/store.py"));
        arena.prepare(&format!(
            "printf '\\n[files]\\n%s\\n' '{files}' >> $XDG_CONFIG_HOME/afield/config.toml"
        ));
        Self(arena)
    }

    fn start(&self, command: &str) -> Running {
        let script = format!(
            "unset AFIELD_FILES_MAPPED_DATA; export PATH={}:$PATH store='/usr/bin/python3 store.py'
             run='afield run --on {}'; exec {command}",
            self.0.bin().display(),
            self.0.node_address()
        );
        let mut job = Job::new(Duration::from_secs(150));
        job.arguments = vec!["sh".into(), "-c".into(), script.into()];
        self.0.start(&job)
    }

    fn start_until(&self, command: &str, output: &str) -> Running {
        let mut running = self.start(command);
        running.until_output(output);
        running
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        succeeds(self.start(command))
    }

    fn is_guest(&self, job: &Running) -> bool {
        let pid = job.pid().to_string();
        let is_it = |line: &str| matches!(Vec::from_iter(line.split_whitespace())[..], [first, node, ..] if first == pid && node != "home");
        self.run("afield ps").lines().any(is_it)
    }

    #[track_caller]
    fn expect_count(&self, kind: &str, count: u32) {
        assert_eq!(
            self.run(&format!("$store {kind} show remove")),
            format!("{count}\n"),
            "{kind}"
        );
        self.run("rm -f ready opened go");
    }
}

#[track_caller]
fn succeeds(running: Running) -> String {
    let outcome = running.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.message(), "");
    outcome.output()
}

#[track_caller]
fn says(outcome: &Outcome, status: i32, parts: &[&str]) {
    outcome.expect_exit(status);
    let message = outcome.message();
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
}

#[test]
fn users_on_three_machines_lose_no_update() {
    let mut scene = Scene::new(r#"lock_memory = ["mutex"]"#);
    for kind in ["Lmdb", "Berkeley", "Tdb", "Semaphore", "Mutex"] {
        let first = scene.start_until(&format!("$run $store {kind} 5 +ready 45 @go 50"), "ready");
        assert!(scene.is_guest(&first), "{kind}");
        let second = scene.start_until(&format!("$store {kind} +opened 50 @go 50"), "opened");
        scene.run(&format!("afield run --on node2 $store {kind} +go 100"));

        succeeds(first);
        succeeds(second);
        scene.expect_count(kind, 300);
    }
    scene.0.expect_clean();
}

#[test]
fn a_thread_comes_home_in_its_transaction_for_another_node() {
    let mut scene = Scene::new("");
    let first = scene.start_until("$run $store Lmdb thread begin +ready @go end 19", "ready");
    let second = scene.start("afield run --on node2 $store Lmdb +go 20");
    // The second job may end at any time after the move.
    while second.is_alive() && scene.is_guest(&first) {}
    assert!(!scene.is_guest(&first));
    scene.run("touch go");

    succeeds(first);
    succeeds(second);
    scene.expect_count("Lmdb", 40);
    scene.0.expect_clean();
}

#[test]
fn jobs_of_one_node_share_a_store_and_outlast_visitors() {
    let mut scene = Scene::new("");
    for (kind, file) in STORES {
        let mut first = scene.start_until(
            &format!("$run --stay $store {kind} 5 +ready @opened 20 +idle @go 5"),
            "ready",
        );
        scene.run(&format!("$run --stay $store {kind} +opened 20"));

        // A visitor freezes the job, and only LMDB's robust mutex shows afield a moment at which the job holds no lock.
        // With the other stores, a job that is frozen in a transaction is ended, and the visitor waits for its lock forever.
        if kind != "Lmdb" {
            first.until_output("idle");
        }
        scene.run(&format!("$store {kind} 10"));
        if kind != "Berkeley" {
            let refused = scene
                .start(&format!("afield run --on node2 --stay $store {kind} 1"))
                .wait();
            says(&refused, 1, &["cannot use the lock memory", file, "--stay"]);
        }

        scene.run("touch go");
        succeeds(first);
        scene.expect_count(kind, 60);
    }
    scene.0.expect_clean();
}

#[test]
fn a_job_outlasts_a_visitor_that_moves_home() {
    let mut scene = Scene::new("");
    let job = scene.start_until("$run --stay $store Lmdb 5 +ready @go 5", "ready");
    scene.run("afield run --on node2 $store Lmdb 5 +go");
    succeeds(job);
    scene.expect_count("Lmdb", 15);
    scene.0.expect_clean();
}

#[test]
fn tdb_without_mutexes_is_data() {
    let mut scene = Scene::new("");
    let job = scene.start_until("$run --stay $store PlainTdb +ready @go 20", "ready");
    scene.run("tar cf backup.tar PlainTdb.tdb");
    scene.run("afield run --on node2 --stay $store PlainTdb +go 20");
    succeeds(job);
    scene.expect_count("PlainTdb", 40);
    scene.0.expect_clean();
}

#[test]
fn a_contained_job_has_its_store_to_itself() {
    let mut scene = Scene::new("");
    let script = "$store Lmdb 5 +opened @go 20 & $store Lmdb @opened +ready @go 20 && wait $!";
    let job = scene.start_until(&format!("$run --contain sh -c '{script}'"), "ready");
    says(
        &scene.start("$run --contain $store Lmdb 1").wait(),
        1,
        &["lock.mdb", "another contained job"],
    );
    scene.run("$store Lmdb +go 20");

    succeeds(job);
    scene.expect_count("Lmdb", 65);
    scene.0.expect_clean();
}

#[test]
fn a_backup_misses_only_the_lock_file() {
    let mut scene = Scene::new("");
    let job = scene.start_until("$run --stay $store Lmdb 5 +ready @go 5", "ready");
    says(&scene.start("tar cf backup.tar lmdb").wait(), 2, &["lock.mdb"]);
    assert_eq!(scene.run("tar tf backup.tar"), "lmdb/\nlmdb/data.mdb\n");
    scene.run("cp -r lmdb go");

    succeeds(job);
    scene.run("tar cf backup.tar lmdb");
    assert_eq!(scene.run("$store Lmdb show"), "10\n");
    scene.0.expect_clean();
}

#[test]
fn flock_still_excludes() {
    let mut scene = Scene::new(r#"lock_memory = ["flock"]"#);
    scene.run("$run --stay $store Flock 10");
    let first = scene.start_until("$run $store Flock +ready @go 50", "ready");
    scene.run("$run $store Flock +go 50");
    succeeds(first);
    scene.expect_count("Flock", 110);
    scene.0.expect_clean();
}

#[test]
fn a_job_that_cannot_move_ends_as_in_a_crash() {
    let mut scene = Scene::new("");
    let job = scene.start_until("$run --stay $store Lmdb 5 begin +ready @go end", "ready");
    scene.run("$store Lmdb 10 +go");
    says(&job.wait(), 125, &["lock.mdb", "--stay"]);
    scene.expect_count("Lmdb", 15);
    scene.0.expect_clean();
}

#[test]
fn a_killed_holder_leaves_a_usable_store() {
    let mut scene = Scene::new(r#"lock_memory = ["mutex"]"#);
    for kind in ["Lmdb", "Berkeley", "Mutex"] {
        let job = scene.start_until(
            &format!("$run --stay $store {kind} 5 begin +ready @never"),
            "ready",
        );
        // This one dies while it is frozen for a newcomer.
        let waiter = (kind == "Mutex").then(|| scene.start_until("$store Mutex +opened show", "opened"));
        Process::read(job.pid()).unwrap().kill();
        job.wait().expect_signal(libc::SIGKILL);

        assert!(waiter.is_none_or(|waiter| succeeds(waiter) == "opened\n5\n"));
        scene.run(&format!("afield run --on node2 --stay $store {kind} 5"));
        scene.expect_count(kind, 10);
    }
    scene.0.expect_clean();
}

/// Until this command has been waited for, guests that an outage has cut off do not count as left behind.
const BYSTANDER: &str = "true";

/// Starts a job for each store, and cuts the link. Returns them, each with a newcomer at home. LMDB's job is in a transaction.
/// With the other stores, the newcomer would wait forever for a holder that has crashed, as it does natively.
fn begin_outage(scene: &Scene) -> [(Running, Running); 3] {
    let jobs = STORES.map(|(kind, _)| {
        let steps = if kind != "Lmdb" {
            "+ready @go 1"
        } else {
            "begin +ready @go end"
        };
        (
            kind,
            scene.start_until(&format!("$run $store {kind} 5 {steps}"), "ready"),
        )
    });
    scene.0.set_network_up(false);

    jobs.map(|(kind, job)| {
        let newcomer = scene.start(&format!("$store {kind} 10"));
        let pid = format!(" {} ", newcomer.pid());
        let waits = |line: &str| line.contains("BREAKER") && line.contains(&pid);
        while !fs::read_to_string("/proc/locks").unwrap().lines().any(waits) {
            assert!(newcomer.is_alive(), "{kind} is not held back");
            std::thread::sleep(Duration::from_millis(10));
        }
        (job, newcomer)
    })
}

#[test]
fn a_long_outage_fences_the_holder() {
    let mut scene = Scene::new("");
    let bystander = scene.start(BYSTANDER);
    let (pairs, begun) = (begin_outage(&scene), Instant::now());
    for ((job, newcomer), (_, file)) in pairs.into_iter().zip(STORES) {
        succeeds(newcomer);
        says(&job.wait(), 125, &[file, "does not answer"]);
    }

    scene.run("touch go");
    std::thread::sleep(Duration::from_secs(rounds(0, 60)).saturating_sub(begun.elapsed()));
    scene.0.set_network_up(true);
    assert!(
        scene
            .0
            .watch()
            .until_none(Duration::from_mins(1), Process::is_guest)
            .is_empty()
    );
    succeeds(bystander);
    STORES.iter().for_each(|(kind, _)| scene.expect_count(kind, 15));
    scene.0.expect_clean();
}

#[test]
fn a_short_outage_only_delays_the_newcomer() {
    let mut scene = Scene::new("");
    let pairs = begin_outage(&scene);
    scene.run("touch go");
    scene.0.set_network_up(true);

    for (job, newcomer) in pairs {
        succeeds(newcomer);
        job.wait().expect_exit(0);
    }
    STORES.iter().for_each(|(kind, _)| scene.expect_count(kind, 16));
    scene.0.expect_clean();
}

#[test]
fn the_agents_death_lets_the_newcomer_in() {
    let mut scene = Scene::new("");
    let bystander = scene.start(BYSTANDER);
    let pairs = begin_outage(&scene);
    scene.0.agent().unwrap().kill();
    for (job, newcomer) in pairs {
        job.wait().expect_exit(125);
        succeeds(newcomer);
    }

    scene.0.set_network_up(true);
    scene.start("$run touch go").wait().expect_exit(0);
    succeeds(bystander);
    STORES.iter().for_each(|(kind, _)| scene.expect_count(kind, 15));
    scene.0.expect_clean();
}

#[test]
fn without_a_lease_a_second_user_ends_the_job() {
    let mut scene = Scene::new(r#"lock_memory = ["mutex"]"#);
    // Only a file's owner may lease it.
    let file = scene.0.work().join("mutex");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o666)).unwrap();

    let job = scene.start_until("$run $store Mutex 5 +ready @never", "ready");
    let native = scene.start("$store Mutex @go 20");
    says(&job.wait(), 125, &["/mutex, which has no lease"]);
    scene.run("$run $store Mutex +go 20");
    succeeds(native);
    scene.expect_count("Mutex", 45);
    scene.0.expect_clean();
}

#[test]
fn ipc_objects_of_home_are_used_there() {
    let mut scene = Scene::new("");
    for (kind, name) in [
        ("SystemV", "System V key"),
        ("Queue", "message queue /afield-test"),
    ] {
        scene.run(&format!("$run --stay $store {kind} 1 remove"));
        let native = scene.start_until(&format!("$store {kind} +ready @go 50"), "ready");
        says(
            &scene.start(&format!("$run --stay $store {kind} 1")).wait(),
            1,
            &[name, "--stay"],
        );

        scene.run(&format!("$run $store {kind} +go 50"));
        succeeds(native);
        scene.expect_count(kind, 101);
    }
    scene.0.expect_clean();
}

#[test]
fn only_an_unknown_file_causes_a_warning() {
    let mut scene = Scene::new(r#"mapped_data = ["flock"]"#);
    let sqlite = r#"python3 -c 'import os, sqlite3, time
db = sqlite3.connect("db"); db.executescript("pragma journal_mode=wal; create table if not exists t(k)"); print("ready", flush=True)
while not os.path.exists("end"): time.sleep(0.05)'"#;
    let quiet = [sqlite, "$store Flock +ready @end"]
        .map(|program| ["", "$run"].map(|run| scene.start_until(&format!("{run} {program}"), "ready")));

    let same_node = format!("in another session with {}", scene.0.node_address());
    for (other, place) in [
        ("", "at home"),
        ("afield run --on node2", "on node2"),
        ("$run --hide /opt", &*same_node),
    ] {
        let mut job = scene.start_until("$run $store Mutex +ready @go 2>&1", "ready");
        let second = scene.start(&format!("{other} $store Mutex @go"));
        job.until_output(&format!("and {place}, and atomic operations do not work"));
        assert!(scene.is_guest(&job));

        scene.run("touch go");
        assert_eq!(succeeds(job).matches("`files.lock_memory`").count(), 1);
        second.wait().expect_exit(0);
        scene.run("rm go");
    }

    scene.run("touch end");
    quiet.into_iter().flatten().for_each(|job| drop(succeeds(job)));
    scene.0.expect_clean();
}

#[test]
fn a_job_on_two_machines_gathers_for_its_own_file() {
    let mut scene = Scene::new("");
    for place in ["home", "node2"] {
        let script = "$store Mutex +ready @go 50 & echo $! > pid; echo written; $store Flock @opened; $store Mutex +go 50 && wait $!";
        let mut job = scene.start_until(&format!("$run sh -c '{script}'"), "ready");
        job.until_output("written");
        scene.run(&format!("afield move --force $(cat pid) {place}"));
        scene.run("touch opened");

        succeeds(job);
        scene.expect_count("Mutex", 100);
        scene.run("rm Mutex.count");
    }
    scene.0.expect_clean();
}

#[test]
fn a_split_job_loses_nothing_if_home_maps_last() {
    let mut scene = Scene::new(r#"mapped_data = ["flock"]"#);
    // The first process maps its file before or after the move of the other.
    for (kind, steps) in [
        ("Mutex", "Mutex +ready @opened"),
        ("Mutex", "+ready @opened Mutex"),
        ("Flock", "Flock +ready @opened"),
    ] {
        let script = format!(
            "$store +begun @go {kind} 50 +done & echo $! > pid; exec $store @begun {steps} +mapped @go 50 @done"
        );
        let mut job = scene.start_until(&format!("$run sh -c '{script}'"), "ready");
        scene.run("afield move --force $(cat pid) home");
        scene.run("touch opened");
        job.until_output("mapped");
        assert_eq!(scene.is_guest(&job), kind == "Flock", "{steps}");

        scene.run("touch go");
        succeeds(job);
        scene.expect_count(kind, 100);
        scene.run("rm *.count begun done");
    }
    scene.0.expect_clean();
}

#[test]
fn a_moved_thread_keeps_its_mutex() {
    let mut scene = Scene::new("");
    for kind in ["Mutex", "Lmdb", "Checking"] {
        let job = scene.start_until(
            &format!("$run $store {kind} thread begin +ready @opened end @go 1"),
            "ready",
        );
        let command = format!("afield move --force {} home", job.pid());
        // Only the owner of a robust mutex can be corrected.
        let moving = match kind {
            "Checking" => scene.start_until(
                &format!("script -qec '{command}' /dev/null"),
                "holds or awaits a lock",
            ),
            _ => scene.start_until(&command, "to home"),
        };
        scene.run("touch opened");
        succeeds(moving);

        scene.run("touch go");
        succeeds(job);
        scene.expect_count(kind, 2);
    }
    scene.0.expect_clean();
}

#[test]
fn only_a_semaphore_moves_to_another_node() {
    let mut scene = Scene::new("");
    for kind in ["Lmdb", "Semaphore"] {
        let job = scene.start_until(&format!("$run $store {kind} 1 +ready @go 50"), "ready");
        let moved = scene.start(&format!("afield move {} node2", job.pid())).wait();
        match kind {
            "Lmdb" => says(&moved, 125, &["lock.mdb", "only move home"]),
            _ => moved.expect_exit(0),
        }

        let agent = format!(" {} ", scene.0.agent().unwrap().pid);
        let is_lease = |line: &str| line.contains("LEASE") && line.contains("WRITE") && line.contains(&agent);
        while !fs::read_to_string("/proc/locks").unwrap().lines().any(is_lease) {
            assert!(scene.is_guest(&job));
        }
        scene.run(&format!("$store {kind} +go 50"));
        succeeds(job);
        scene.expect_count(kind, 101);
    }
    scene.0.expect_clean();
}

#[test]
fn a_move_names_the_embedded_node() {
    let mut scene = Scene::new("");
    let job = scene.start_until("$run --hide /opt $store Mutex +ready @go", "ready");
    let moved = scene.run(&format!("afield move {} home", job.pid()));
    assert!(moved.contains("to the embedded node at home:"), "{moved}");
    scene.run("touch go");
    succeeds(job);
    scene.0.expect_clean();
}
