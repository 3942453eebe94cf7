//! Third-party file system tests: `fsx`, which verifies reads while randomly writing, mapping and truncating
//! a file, and `pjdfstest`, which checks POSIX semantics. `tests/install --long` builds both, and
//! `--include-ignored` runs them.

use afield_e2e::{Case, Mode, check};

/// Returns the directory in which `fsx` and `pjdfstest` are installed.
fn folder() -> String {
    std::env::var("AFIELD_E2E_CONFORMANCE").unwrap_or_else(|_| "/var/cache/afield-e2e/conformance".to_owned())
}

#[test]
#[ignore = "long run"]
fn files_changed_at_random() {
    for seed in [1, 3] {
        check("fsx", &fsx(seed), Mode::TCP);
    }
}

#[test]
#[ignore = "long run"]
fn posix_conformance() {
    check("posix", &posix(""), Mode::TCP_ROOT);
}

#[test]
#[ignore = "long run"]
fn posix_conformance_with_scratch() {
    check("posix", &posix("--scratch"), Mode::TCP_ROOT);
}

/// The file system tester `fsx` passes under `--scratch` and under `--encrypt`. The `--scratch` run uses an
/// existing file, to force a copy on write.
#[test]
#[ignore = "long run"]
fn files_changed_at_random_with_layers() {
    let program = format!("{}/bin/fsx", folder());
    let script = format!(
        "mkdir vault; echo secret > password; echo old > f
        ${{AF/ run / run --scratch }} {program} -q -N 2000 -S 1 f; echo $?
        ${{AF/ run / run --encrypt vault --password-file password }} {program} -q -N 2000 -S 2 vault/f 2> /dev/null
        echo $?; rm -r vault; [ -z \"$AF\" ] || ${{AF%% *}} changes --keep 2> /dev/null"
    );
    check(
        "fsx",
        &Case::home_bash(&script).needs(&program).seconds(240),
        Mode::TCP,
    );
}

fn fsx(seed: u32) -> Case {
    let program = format!("{}/bin/fsx", folder());
    Case::guest(&format!(
        "for seed in {seed} {}; do {program} -q -N 2000 -S $seed f; echo $?; rm -f f f.*; done",
        seed + 1
    ))
    .needs(&program)
    .seconds(240)
}

/// Builds a case that runs the POSIX file system tests `pjdfstest` as root. Documented differences are
/// ignored: guests cannot mount or create device nodes, and libc does not know the hard link limit.
///
/// `--stay` keeps the job on the node. Otherwise the `mount` command would migrate home and succeed. The
/// following `umount` would then fail, because the node would still be using the file system.
fn posix(options: &str) -> Case {
    let program = format!("{}/bin/pjdfstest", folder());
    let settings = "[features]\n[dummy_auth]\nentries = [[\"nobody\", \"nogroup\"], [\"daemon\", \"daemon\"], [\"bin\", \"bin\"]]\n\
                    [settings]\nnaptime = 0.02\nallow_remount = false\n";
    // All but `link::link_count_max`, whose 65,000 links take minutes. The program has no option to exclude a test.
    let filters = "{{a..j},{l..r}}:: utimensat:: k::{{a..k},{m..z}}";
    Case::home_bash(&format!(
        "${{AF/ run / run --stay {options} }} {program} -c settings.toml -p . {filters} > all 2>&1; \
         grep -E ' +(ok|FAILED|skipped)$' all | \
         grep -Ev '::(block|char) |^rmdir::ebusy ' | LC_ALL=C sort; \
     grep -A 3 panicked all; rm -rf all"
    ))
    .setup(&format!(
        "printf '{}' > settings.toml",
        settings.replace('\n', "\\n")
    ))
    .needs(&program)
    .seconds(240)
}
