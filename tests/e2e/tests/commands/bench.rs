//! Checks that `afield bench` reports its figures and baselines, and cleans up afterwards.

use std::path::Path;
use std::time::Duration;

use afield_e2e::{Arena, Mode, require};
use serde_json::Value;

/// Runs `afield bench files` with `options` and checks that it also measures native and sshfs access.
fn compares(options: &[&str]) {
    // The benchmark mounts sshfs and switches users, which needs root.
    let mode = Mode::EMBEDDED_ROOT;
    let tools = &[
        "git",
        "fusermount3",
        "setpriv",
        "sshfs",
        "ssh",
        "ssh-keygen",
        "sshd",
    ];
    require(tools);
    if !Path::new("/dev/fuse").exists() {
        afield_runner::missing("needs /dev/fuse");
    }
    let mut arena = Arena::new(mode);
    let mut job = arena.afield(&["bench", "--json", "--runs", "1"]);
    job.arguments
        .extend(options.iter().chain(&["status"]).map(Into::into));
    // Other tests compare mount tables and rely on caches, both of which the sshfs mount would change.
    let keeps_mounts =
        r#"before=$(grep -c sshfs /proc/mounts); "$@" && test "$(grep -c sshfs /proc/mounts)" = $before"#;
    job.arguments.splice(
        ..0,
        ["unshare", "--mount", "sh", "-c", keeps_mounts, "sh"].map(Into::into),
    );
    job.timeout = Duration::from_mins(2);
    let outcome = arena.run(&job);
    outcome.expect_exit(0);
    assert_eq!(String::from_utf8_lossy(&outcome.stderr), "");
    let figures: Value = serde_json::from_slice(&outcome.stdout).expect("JSON");
    let floors = figures[0]["floors"].as_array().expect("an array");
    let what: Vec<_> = floors.iter().map(|floor| floor["what"].as_str()).collect();
    assert_eq!(what, [Some("native"), Some("sshfs")]);
    assert!(
        floors.iter().all(|floor| floor["value"].as_f64() > Some(0.0)),
        "{figures}"
    );
    // No process or directory may remain.
    arena.expect_clean();
}

#[test]
#[ignore = "long run"]
fn files_near() {
    compares(&[]);
}

#[test]
#[ignore = "long run"]
fn files_far() {
    compares(&["--delay", "2"]);
}

/// Each way to run a build gets a figure, and all of its programs are counted.
#[test]
#[ignore = "long run"]
fn capacity() {
    // The benchmark creates network namespaces and cgroups.
    let mode = Mode::EMBEDDED_ROOT;
    require(&["gcc", "make", "ip"]);
    let arena = Arena::new(mode);
    let mut job = arena.afield(&["bench", "capacity", "--json", "--trial"]);
    job.arguments
        .extend(["--tools=gcc", "--cpus=1", "--contenders=native,afield"].map(Into::into));
    job.timeout = Duration::from_mins(2);
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let figures: Vec<Value> = serde_json::from_slice(&outcome.stdout).expect("JSON");
    let runs = Vec::from_iter(
        figures
            .iter()
            .map(|figure| format!("{} {}", figure["run"], figure["ids"]).replace('"', "")),
    );
    assert_eq!(runs, ["spread with", "on with", "spread without", "on without"]);
    for figure in &figures {
        let number = |key: &str| figure[key].as_f64().expect("a number");
        assert_eq!(number("programs") + number("programs_at_home"), 3.0, "{figure:#}");

        let parts = figure["serial_parts"].as_array().expect("an array");
        assert!(parts.iter().any(|part| part["name"] == "tracer"), "{figure:#}");
        let busiest = parts[0]["ms"].as_f64().expect("a number");
        assert!((number("projected_fills") * busiest - number("guests_ms")).abs() < 0.01);
        assert!(number("native_ms") > 0.0, "{figure:#}");
        assert!(number("projected_node_fills") >= number("projected_fills"));
    }
}

#[test]
#[ignore = "long run"]
fn laptop() {
    require(&["ip", "ssh", "ssh-keygen", "sshd", "bash"]);
    let arena = Arena::new(Mode::EMBEDDED_ROOT);
    let mut job = arena.afield(&["bench", "laptop", "--json", "--percent=5", "--rows=idle,write"]);
    job.timeout = Duration::from_mins(2);
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let figures: Vec<Value> = serde_json::from_slice(&outcome.stdout).expect("JSON");
    let rows = Vec::from_iter(figures.iter().map(|figure| figure["row"].clone()));
    assert_eq!(rows, ["idle", "write", "write", "write"]);
    for tool in ["afield", "ssh"] {
        assert!(
            figures.iter().all(|figure| figure[tool].as_f64() > Some(0.0)),
            "{figures:#?}"
        );
    }
}

/// A small project stands in for the download, and the measured program records its commands.
#[test]
#[ignore = "long run"]
fn a_day_on_the_laptop() {
    require(&[
        "ip",
        "ssh",
        "ssh-keygen",
        "sshd",
        "bash",
        "rsync",
        "git",
        "cmake",
        "ninja",
    ]);
    let arena = Arena::new(Mode::EMBEDDED_ROOT);
    arena.prepare(
        r#"cat > measured <<'END'
#!/bin/sh
echo "$1" >> "$0.log"
exec "$0.real" "$@"
END
        chmod +x measured; mkdir -p afield/bench/edit-ninja; cd afield/bench/edit-ninja; echo > cJSON_Utils.c
        printf '%s\n' 'project(a NONE)' 'enable_testing()' 'add_test(edited test -s ../cJSON_Utils.c)' > CMakeLists.txt"#,
    );
    std::os::unix::fs::symlink(arena.bin().join("afield"), arena.work().join("measured.real"))
        .expect("a link");

    let rows = ["status", "first", "edit", "break", "stop", "worktree"];
    let mut job = arena.afield(&["bench", "laptop", "--json", "--percent=1", "--break-seconds=1"]);
    let selection = [
        "--program=measured",
        "--projects=ninja",
        "--rows",
        &rows.join(","),
    ];
    job.arguments.extend(selection.map(Into::into));
    job.environment
        .push(("XDG_CACHE_HOME".into(), arena.work().into()));
    job.timeout = Duration::from_mins(5);
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let figures: Vec<Value> = serde_json::from_slice(&outcome.stdout).expect("JSON");
    let value = |row: &str, unit: &str, tool: &str| {
        let found = figures
            .iter()
            .find(|figure| figure["row"] == row && figure["unit"] == unit);
        found.and_then(|figure| figure[tool].as_f64())
    };
    for row in rows {
        assert!(value(row, "ms", "afield") > Some(0.0), "{row}: {figures:#?}");
        assert_eq!(value(row, "ms", "ssh").is_some(), row != "status", "{row}");
    }
    for (unit, tool) in [("waits", "afield"), ("kB", "afield"), ("kB", "ssh")] {
        assert!(
            value("first", unit, tool) > value("edit", unit, tool),
            "{figures:#?}"
        );
    }
    let commands = arena.output("sort -u measured.log");
    assert!(commands.contains("init\nkey\nnode\nrun\n"), "{commands}");
}

/// A small archive stands in for the download. The measured program records its commands, and can replace the later jobs.
#[test]
#[ignore = "long run"]
fn everyday_tools_on_the_laptop() {
    require(&[
        "ip",
        "ssh",
        "ssh-keygen",
        "sshd",
        "bash",
        "rsync",
        "git",
        "tar",
        "gzip",
    ]);
    let arena = Arena::new(Mode::EMBEDDED_ROOT);
    arena.prepare(
        r#"cat > measured <<'END'
#!/bin/sh
echo "$*" >> "$0.log"
case $* in *'tar xzf'*)
    cp afield.toml "$0.toml"
    [ ! -e "$0.instead" ] || mkdir "$0.once" || exec "$0.real" run --on box sh -c "$(cat "$0.instead")"
esac
exec "$0.real" "$@"
END
        chmod +x measured; mkdir -p afield/bench/edit-untar/libffi; cd afield/bench/edit-untar
        echo > README.md; echo a > libffi/a; echo b > libffi/b; tar czf libffi.tar.gz libffi; rm -r libffi"#,
    );
    std::os::unix::fs::symlink(arena.bin().join("afield"), arena.work().join("measured.real"))
        .expect("a link");
    let bench = |words: &str, status| {
        let mut job = arena.bash(&format!(
            "PATH=$PWD/bin:$PATH XDG_CACHE_HOME=$PWD ./measured.real bench laptop --json --delay=2 --program=measured {words}"
        ));
        job.timeout = Duration::from_mins(5);
        let outcome = arena.run(&job);
        outcome.expect_exit(status);
        (
            String::from_utf8_lossy(&outcome.stderr).into_owned(),
            outcome.stdout,
        )
    };

    // A row whose tool is missing fails by itself.
    arena.prepare("mkdir bin; ln -s /bin/false bin/python3");
    let (messages, output) = bench("--rows=mypy,untar --job-options '--own .'", 125);
    assert!(messages.contains("mypy: Python 3.11 or later"), "{messages}");
    assert!(messages.contains("1 of the rows failed"), "{messages}");

    let figures: Vec<Value> = serde_json::from_slice(&output).expect("JSON");
    let units = Vec::from_iter(figures.iter().map(|figure| figure["unit"].clone()));
    assert_eq!(units, ["ms", "waits"]);
    for contender in ["native", "ssh", "afield"] {
        assert!(figures[0][contender].is_f64(), "{figures:#?}");
    }
    let commands = arena.output("cat measured.log");
    assert!(commands.contains("--own . -- sh -c rm -rf libffi"), "{commands}");
    assert_eq!(
        arena.output("sed 's/#.*//' measured.toml | tr -d ' \n'"),
        "contain=\"project\"own=[\".\",]"
    );

    for (instead, message) in [
        ("true", "afield has a missing or outdated result"),
        (
            "tar xzf libffi.tar.gz; echo c > libffi/b",
            "afield has a wrong result",
        ),
    ] {
        arena.prepare(&format!(
            "rm -rf measured.once; echo '{instead}' > measured.instead"
        ));
        let (messages, _) = bench("--rows=untar", 125);
        assert!(messages.contains(message), "{messages}");
    }

    let (messages, _) = bench("--rows=untar,idle", 125);
    assert!(messages.contains("apply only to --rows untar"), "{messages}");
}

/// The benchmark waits for a workload that is stopped, and gets its signal repeatedly.
#[test]
fn a_signal_leaves_no_processes_or_files() {
    const SCRIPT: &str = r#"set -e; top=$(mktemp -d)
        TMPDIR=$top "$0" bench move --delay 0 --runs 1000 & bench=$!
        await eval 'kill -STOP $(pgrep -P $bench -f bench-hold) 2> /dev/null'
        await not kill $bench
        rmdir "$top"
        await not eval 'grep -qsxz "TMPDIR=$top" /proc/[0-9]*/environ'"#;

    require(&["bash", "pgrep"]);
    let arena = Arena::new(Mode::EMBEDDED);
    let mut job = afield_e2e::Job::new(Duration::from_mins(1));
    job.arguments = ["bash", "-c", SCRIPT].map(Into::into).to_vec();
    job.arguments.push(arena.bin().join("afield").into());
    arena.run(&job).expect_exit(0);
}

/// An ordinary user can count round trips, and gets a list of the missing tools.
#[test]
fn trips() {
    require(&["gcc"]);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.prepare("mkdir bin; for tool in as gcc mkdir sh true; do ln -s $(which $tool) bin; done");
    let mut job = arena.afield(&["bench", "trips", "--json", "--delay=0", "--tools=gcc,jest"]);
    job.environment
        .push(("PATH".into(), arena.work().join("bin").into()));
    job.timeout = Duration::from_mins(2);
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let messages = String::from_utf8_lossy(&outcome.stderr);
    assert!(messages.contains("jest is not installed"), "{messages}");
    let figures: Value = serde_json::from_slice(&outcome.stdout).expect("JSON");
    let count = |state: &str, what: &str| figures[0][state][what].as_u64().expect("a count");
    for what in ["waits", "bytes_to_node"] {
        assert!(count("cold", what) > count("warm", what), "{figures:#}");
    }
    arena.expect_clean();
}
