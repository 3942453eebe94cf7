//! Tests the options that change how a job's files are stored: `--scratch` and `--encrypt`.

mod encrypt;
mod keep;
mod scratch;
mod workloads;

use afield_e2e::{Arena, Case, Mode, require};

/// Shell functions for the storage tests.
///
/// `job` runs a command with the `afield run` options in `$LAYERS`, or natively if `$AF` is empty. `state`
/// prints the metadata of all files in the working directory, so that a test can detect any change.
const PRELUDE: &str = r#"
set -eu
afield=${AF%% *} LAYERS=--scratch
job() { ${AF/ run / run $LAYERS } "$@"; }
changes() { [ -z "$AF" ] || $afield changes "$@" 2> ~/messages || { cat ~/messages >&2; false; }; }
state() { pwd; [ -z "$AF" ] || find . -printf '%p %i %M %n %U %s %T@ %C@\n' | sort; }
# Uses the lowest scrypt cost, to save time.
initialize() { echo secret > ~/password; mkdir "$1"; gocryptfs -q -init -scryptn 10 -passfile ~/password "$1"; }
"#;

/// Returns a shell assignment of `text` to the variable `name`.
fn assign(name: &str, text: &str) -> String {
    format!("{name}='{}'\n", text.replace('\'', r"'\''"))
}

/// Builds a case that compares a script's results natively and under afield. The script may use the functions
/// in `PRELUDE`.
fn differential(script: &str) -> Case {
    Case::home_bash(&format!("{PRELUDE}{script}")).seconds(180)
}

/// Runs a script and compares its standard output and error with `expected`. The working directory's path is
/// replaced with `.` before comparing. Used for behaviour that has no native counterpart to compare with.
fn transcript(mode: Mode, tools: &[&str], script: &str, expected: &str) {
    require(tools);
    let mut arena = Arena::with_node(mode);
    let mut job = afield_e2e::Job::new(std::time::Duration::from_mins(3));
    job.arguments = vec![
        "bash".into(),
        "-c".into(),
        format!("exec 2>&1{PRELUDE}{script}").into(),
    ];
    job.environment
        .push(("AF".into(), arena.prefix().join(" ".as_ref())));
    job.environment
        .push(("NODE_CACHE".into(), arena.node_cache().into()));
    let outcome = arena.run(&job);
    let output = outcome.output().replace(arena.work().to_str().unwrap(), ".");
    let lines = |text: &str| text.trim().lines().map(str::trim).collect::<Vec<_>>().join("\n");
    assert!(lines(&output) == lines(expected), "unexpected output:\n{output}");
    outcome.expect_exit(0);
    arena.expect_clean();
}

const EMBEDDED_USER: Mode = Mode::EMBEDDED;
const TCP_USER: Mode = Mode::TCP;
