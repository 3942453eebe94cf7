//! A job on a distant node that mostly waits for round trips moves home automatically, and its CPU-bound
//! children go to the node again.

use std::time::{Duration, Instant};

use afield_e2e::{Arena, Backoff, Job, Mode, Stdin, modes, require, script};
use serde_json::Value;

modes! {
    configure in a_script_that_configures [remote];
    traced_by_ancestors in where_only_ancestors_may_trace [remote];
    signals in parent_receives_signals [remote];
    stay in pinned_job_stays [long_remote];
    trees in directory_walkers [remote];
    advice in a_waiting_job_says_why [remote];
    again in repeated_jobs [long_remote];
}

/// Job timeout, generous enough for slow machines.
const BOUND: Duration = Duration::from_secs(120);

/// Makes afield assume `ptrace_scope=1`, under which only ancestors may trace a process.
const ANCESTORS_TRACE: (&str, &str) = ("AFIELD_PTRACE_SCOPE", "1");

/// Runs a configure script, then a child that computes until the file `enough` exists, and exits with status
/// 7. An empty file counts too: `awk` may open it before it is written, and does not read again after EOF.
const SCRIPT: &str = r#"
echo "$PPID" > parent
trap 'echo told' USR1
sh ../configure.sh | tee said; echo "status $?"
awk 'BEGIN { while ((getline line < "enough") < 0) for (i = 0; i < 3000000; i++) sum += i; print "computed" }' | cat
kill -USR1 $$
read line; echo "read $line"
exit 7
"#;

const SETUP: &str =
    "mkdir native far; echo 'all: # @prefix@ @count@' > Makefile.in; cat > configure.sh <<'SCRIPT'\n";

fn json(arena: &Arena, arguments: &[&str]) -> Value {
    let outcome = arena.run(&arena.afield(arguments));
    outcome.expect_exit(0);
    serde_json::from_slice(&outcome.stdout).expect("JSON")
}

/// Creates a test fixture with enough link delay that latency-bound jobs migrate home, even on a busy
/// machine.
fn far(mode: Mode) -> Arena {
    require(&["cc"]);
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.start_delay(Duration::from_millis(25));
    let configure = include_str!("../programs/configure.sh");
    arena.prepare(&format!("{SETUP}{configure}SCRIPT\n"));
    arena
}

fn job(words: Vec<std::ffi::OsString>, folder: &str) -> Job {
    let mut job = Job::new(BOUND);
    job.arguments = words;
    let script = format!("cd {folder}\n{SCRIPT}");
    job.arguments.extend(["sh".into(), "-c".into(), script.into()]);
    job.stdin = Stdin::Pipe(b"a line\n".to_vec());
    job
}

fn advice(mode: Mode) {
    require(&["script"]);
    let mut arena = far(mode);
    let mut job = Job::new(BOUND);
    job.arguments = ["sh", "-c", script!("returning/advice.sh"), "sh"]
        .map(Into::into)
        .into();
    job.arguments.extend(arena.prefix());
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let output = outcome.output();
    let [syncing, creating] = output.lines().collect::<Vec<_>>()[..] else {
        panic!("{output}")
    };
    assert!(
        syncing.contains("for fsync") && !syncing.contains("--own"),
        "{output}"
    );
    assert!(creating.contains("`--own build`"), "{output}");
    arena.expect_clean();
}

fn configure(mode: Mode) {
    come_home(mode, &[]);
}

/// A latency-bound job migrates home even under Yama's `ptrace_scope=1`. That setting lets only ancestors
/// trace a process, so the job runs as the child of an afield process.
fn traced_by_ancestors(mode: Mode) {
    come_home(mode, &[ANCESTORS_TRACE]);
}

fn come_home(mode: Mode, environment: &[(&str, &str)]) {
    let mut arena = far(mode);
    arena.prepare("echo > native/enough");
    let native = arena.run(&job(Vec::new(), "native"));
    native.expect_exit(7);

    let mut job = job(arena.prefix(), "far");
    let environment = environment
        .iter()
        .map(|(name, value)| (name.into(), value.into()));
    job.environment.extend(environment);
    let running = arena.start(&job);
    let pid = running.pid().to_string();
    let deadline = Instant::now() + BOUND;
    // Wait until the job is at home and its child is on the node.
    let is_awk = |process: &Value| {
        process["command"]
            .as_str()
            .is_some_and(|command| command.contains("awk"))
    };
    let mut pace = Backoff::new();
    let explained = loop {
        let processes = json(&arena, &["ps", "--json"]);
        let processes = processes.as_array().expect("a list");
        if processes.iter().any(is_awk) {
            let explained = json(&arena, &["explain", "--json", &pid]);
            if explained["node"] == "home" {
                break explained;
            }
        }
        assert!(
            Instant::now() < deadline,
            "{processes:?}\n{}",
            arena.run(&arena.afield(&["log"])).output()
        );
        pace.pause();
    };
    let moved = &explained["last_moves"][0];
    assert!(moved["waited"]["trips"].as_u64() > Some(0), "{explained}");
    assert_eq!(moved["for_call"], Value::Null, "{explained}");
    let log = arena.run(&arena.afield(&["log"]));
    assert!(
        log.output().contains("its job had waited for home"),
        "{}",
        log.output()
    );

    arena.prepare("echo > far/enough");
    let outcome = running.wait();
    outcome.expect_exit(7);
    assert_eq!(outcome.output(), native.output(), "{}", outcome.message());
    assert_eq!(outcome.message(), native.message());
    arena.prepare("rm native/parent far/parent; diff -r native far");
    arena.expect_clean();
}

/// Under Yama's ptrace restriction, a job runs as the child of an afield supervisor process. The supervisor
/// must forward signals and the job's exit status, because the caller of `afield run` knows only the
/// supervisor's pid.
fn signals(mode: Mode) {
    let mut arena = far(mode);
    let start = |arena: &mut Arena, script: &str| {
        let mut job = Job::new(BOUND);
        job.arguments = arena.prefix();
        job.arguments.extend(["sh".into(), "-c".into(), script.into()]);
        job.environment
            .push((ANCESTORS_TRACE.0.into(), ANCESTORS_TRACE.1.into()));
        let mut running = arena.start(&job);
        running.until_output("ready\n");
        running
    };
    let reported = start(
        &mut arena,
        "trap 'echo told; exit 3' USR1; echo ready; while :; do :; done",
    );
    let pid = reported.pid().to_string();
    // `ps` shows the program's pid, and `explain` also accepts its supervisor's.
    let explained = json(&arena, &["explain", "--json", &pid]);
    let processes = json(&arena, &["ps", "--json"]);
    assert_eq!(processes[0]["pid"], explained["pid"], "{explained}");
    assert_ne!(explained["pid"].to_string(), pid, "{explained}");
    arena.prepare(&format!("kill -USR1 {pid}"));
    let outcome = reported.wait();
    outcome.expect_exit(3);
    assert_eq!(outcome.output(), "ready\ntold\n");

    let killed = start(&mut arena, "echo ready; while :; do :; done");
    arena.prepare(&format!("kill -KILL {}", killed.pid()));
    killed.wait().expect_signal(9);
    let deadline = Instant::now() + BOUND;
    while json(&arena, &["ps", "--json"]) != Value::Array(Vec::new()) {
        assert!(Instant::now() < deadline, "it continues");
        std::thread::sleep(Duration::from_millis(20));
    }
    arena.expect_clean();
}

fn stay(mode: Mode) {
    let mut arena = far(mode);
    let mut words = arena.prefix();
    words.insert(2, "--stay".into());
    let script = "cd far; for i in $(seq 80); do : > file; rm file; done; echo ready; until [ -e enough ]; do sleep 0.1; done";
    words.extend(["sh".into(), "-c".into(), script.into()]);
    let mut job = Job::new(BOUND);
    job.arguments = words;
    let mut running = arena.start(&job);
    running.until_output("ready\n");
    let explained = json(&arena, &["explain", "--json", &running.pid().to_string()]);
    assert_eq!(explained["moves"], 0, "{explained}");
    arena.prepare("echo > far/enough");
    running.wait().expect_exit(0);
    arena.expect_clean();
}

/// Tools that identify files by device and inode number, such as `cp` and `find`, keep working when they
/// migrate home. This includes tools with a child process, such as `tar -z`.
fn trees(mode: Mode) {
    let mut arena = far(mode);
    let script = "set -e\nmkdir -p in/a/b in/c; for i in $(seq 8); do echo $i > in/a/$i; echo $i > in/a/b/$i; done\n\
        tar -czf in.tar in; mkdir out; tar -xzf in.tar -C out; diff -r in out/in; cp -a in copy; \
        diff -r in copy; find copy -type f -exec cat {} + | sort | uniq -c | sort | tail -n 2; \
        rm -r out copy in in.tar; ls";
    let mut native = Job::new(BOUND);
    native.arguments = ["bash", "-c", script].map(Into::into).to_vec();
    let native = arena.run(&native);
    native.expect_exit(0);
    // Each tool starts on the node.
    let mut job = Job::new(BOUND);
    job.environment
        .push(("AF".into(), arena.prefix().join(" ".as_ref())));
    let script = ["tar ", "cp ", "find ", "rm "]
        .iter()
        .fold(script.to_owned(), |script, tool| {
            script.replace(&format!("; {tool}"), &format!("; $AF {tool}"))
        });
    job.arguments = ["bash", "-c", &script].map(Into::into).to_vec();
    let far = arena.run(&job);
    far.expect_exit(0);
    assert_eq!((far.output(), far.message()), (native.output(), native.message()));
    arena.expect_clean();
}

/// A job that mostly waited for round trips starts at home on its next run. Its CPU-bound children still run
/// on the node.
fn again(mode: Mode) {
    let mut arena = far(mode);
    arena
        .prepare("mkdir in; for i in $(seq 100); do echo $i > in/$i; done; tar -cf in.tar in; echo > enough");
    // In an existing directory, each creation waits for home.
    arena.prepare("mkdir native/in far/in");
    let script = r#"tar -xf ../in.tar; ls in | wc -l
awk 'BEGIN { while ((getline line < "../enough") < 0) for (i = 0; i < 3000000; i++) sum += i; print "computed" }'
read line; echo "read $line"; exit 7"#;
    let job = |mut words: Vec<std::ffi::OsString>, folder: &str| {
        let script = format!("cd $FOLDER\n{script}");
        words.extend(["sh".into(), "-c".into(), script.into()]);
        let mut job = Job::new(BOUND);
        job.arguments = words;
        job.environment.push(("FOLDER".into(), folder.into()));
        job.stdin = Stdin::Pipe(b"a line\n".to_vec());
        job
    };
    let native = arena.run(&job(Vec::new(), "native"));
    native.expect_exit(7);
    let first = arena.run(&job(arena.prefix(), "far"));
    first.expect_exit(7);
    assert_eq!(
        (first.output(), first.message()),
        (native.output(), native.message())
    );
    let until = |arena: &Arena, is_so: &dyn Fn() -> bool| {
        let deadline = Instant::now() + BOUND;
        let mut pace = Backoff::new();
        while !is_so() {
            let log = || arena.run(&arena.afield(&["log"])).output();
            assert!(Instant::now() < deadline, "{}", log());
            pace.pause();
        }
    };
    until(&arena, &|| {
        let log = arena.run(&arena.afield(&["log"]));
        log.output().contains("the next similar job starts at home")
    });

    arena.prepare("diff -r native far; rm -r far/in enough");
    let running = arena.start(&job(arena.prefix(), "far"));
    until(&arena, &|| {
        let processes = json(&arena, &["ps", "--json"]);
        let commands = processes.as_array().expect("a list").iter();
        let commands: Vec<_> = commands
            .map(|process| process["command"].as_str().unwrap_or_default())
            .collect();
        matches!(&commands[..], [command] if command.starts_with("awk"))
    });
    let explained = json(&arena, &["explain", "--json", &running.pid().to_string()]);
    assert_eq!(explained["node"], "home", "{explained}");
    assert_ne!(explained["instead_of"], Value::Null, "{explained}");
    arena.prepare("echo > enough");
    let second = running.wait();
    second.expect_exit(7);
    assert_eq!(
        (second.output(), second.message()),
        (native.output(), native.message())
    );
    arena.prepare("diff -r native far");
    arena.expect_clean();
}
