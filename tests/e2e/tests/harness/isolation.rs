//! Concurrent tests share neither processes, temporary files nor accounts. Each test here starts a second runner.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Output};

use afield_e2e::{Arena, Mode, require};

/// Tells a test that it is the second one, and what the first has seen.
const FIRST: &str = "FIRST_TEST";

/// Runs the current test again with `program`, and returns the report.
fn run_again(program: &Path, variables: &[(&str, &str)]) -> (bool, String) {
    let Output { status, stdout, .. } = Command::new(program)
        .args(["--exact", &afield_runner::current_name().expect("a test runs")])
        .env_remove("AFIELD_TEST_NAME")
        .envs(variables.iter().copied())
        .output()
        .expect("the runner starts");
    (status.success(), String::from_utf8_lossy(&stdout).into_owned())
}

fn own_program() -> std::path::PathBuf {
    std::env::current_exe().expect("a test knows its own path")
}

/// Runs `body` on a thread. An arena hides the locks of the slots from the thread that creates it.
fn apart<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(body).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[test]
fn concurrent_tests_share_nothing() {
    require(&["ipcmk", "pgrep"]);
    let script = r#"set -e
        equal "$(find /tmp /dev/shm -maxdepth 1 -name first; tail -n +2 /proc/sysvipc/msg)" ''
        equal $(pgrep -c -P 0) 1
        touch /tmp/first /dev/shm/first; ipcmk -Q > /dev/null
        readlink /proc/self/ns/pid; id -u; $AS_NODE id -u; id -u nosub; grep '^afield' /etc/subuid | cut -d : -f 2"#;
    let own = apart(|| Arena::new(Mode::EMBEDDED).output(script));
    assert_eq!(own.lines().count(), 6, "{own}");

    if let Ok(first) = std::env::var(FIRST) {
        let is_shared = |line| first.lines().any(|other| other == line);
        return assert!(!own.lines().any(is_shared), "{first}\n{own}");
    }
    let (has_passed, report) = run_again(&own_program(), &[(FIRST, &own)]);
    assert!(has_passed && report.contains("1 passed"), "{report}");
}

#[test]
fn accounts_share_the_build_caches() {
    require(&["setfacl"]);
    let run = |script: &str| apart(|| Arena::new(Mode::EMBEDDED).output(script));
    if let Ok(directory) = std::env::var(FIRST) {
        run(&format!(
            "set -e; cd {directory}; echo second >> sub/file; rm -r $PWD"
        ));
        return;
    }

    let directory = run("set -e; cd $SHARED; mkdir -p $$/sub; echo first > $$/sub/file; printf $PWD/$$");
    let (has_passed, report) = run_again(&own_program(), &[(FIRST, &directory)]);
    assert!(has_passed && report.contains("1 passed"), "{report}");
}

/// The second test's program is below `/tmp`, like a target directory there.
#[test]
fn a_failed_test_leaves_its_files_only_on_request() {
    apart(|| {
        let arena = Arena::new(Mode::EMBEDDED);
        arena.prepare("echo text > evidence");
        assert!(std::env::var_os(FIRST).is_none(), "failing on purpose");
    });

    fs::create_dir("/tmp/target").unwrap();
    let copy = Command::new("cp")
        .arg(own_program())
        .arg("/tmp/target/e2e")
        .status();
    assert!(copy.unwrap().success());
    let entries = || fs::read_dir("/tmp").unwrap().count();
    let before = entries();

    if std::env::var_os("AFIELD_E2E_KEEP").is_none() {
        let (has_passed, report) = run_again("/tmp/target/e2e".as_ref(), &[(FIRST, "")]);
        assert!(!has_passed && report.contains("failing on purpose"), "{report}");
        assert_eq!(entries(), before);
    }

    let (_, report) = run_again(
        "/tmp/target/e2e".as_ref(),
        &[(FIRST, ""), ("AFIELD_E2E_KEEP", "1")],
    );
    let kept = report
        .lines()
        .find_map(|line| line.trim().strip_prefix("kept in "));
    let evidence = Path::new(kept.expect(&report)).join("work/evidence");
    assert_eq!(fs::metadata(evidence).unwrap().size(), 5);
}
