//! Larger workloads with real tools: version control, databases and builds.

use afield_e2e::samples::PROJECT;
use afield_e2e::{Case, cases, script};

const GIT: &str = script!("projects/git.sh");

fn git(script: &str) -> Case {
    // Remove the repositories: indexes, packs and logs contain times, inode numbers and thread ordering.
    Case::guest(&format!("{GIT}\n{script}; rm -rf r c bare"))
        .tools(&["git"])
        .seconds(120)
}

cases! {
    make: Case::guest(script!("projects/make.sh")).setup(PROJECT).tools(&["make", "cc"]).seconds(180);
}

cases! {
    make_at_home [long]: Case::home("make -C p -s -j2 CC=\"$AF cc\" && p/program && md5sum p/program")
        .setup(PROJECT)
        .tools(&["make", "cc"])
        .seconds(180);
    make_errors: Case::guest(script!("projects/make_errors.sh"))
        .setup(PROJECT)
        .tools(&["make", "cc"])
        .seconds(180)
        .stderr("No rule to make");
    git_work: git(script!("projects/git_work.sh"));
    git_clone [long]: git(script!("projects/git_clone.sh"));
    git_of_home: Case::home(&format!("{GIT}\n{}", script!("projects/git_of_home.sh"))).tools(&["git"]).seconds(120);
    sqlite: Case::guest(script!("projects/sqlite.sh")).tools(&["sqlite3"]).seconds(120);
    /// Home and a guest write to one database concurrently, serialized by locks.
    sqlite_shared: Case::home(script!("projects/sqlite_shared.sh")).tools(&["sqlite3"]).seconds(180);
    sqlite_locked: Case::home(script!("projects/sqlite_locked.sh")).tools(&["sqlite3"]);
    flock_between: Case::home(script!("projects/flock_between.sh")).tools(&["flock"]);
    directory_flock_between: Case::home(script!("projects/directory_flock_between.sh")).tools(&["flock"]);
    counter_between: Case::home(script!("projects/counter_between.sh")).tools(&["flock"]).seconds(120);
    patch_and_diff: Case::guest(script!("projects/patch_and_diff.sh")).tools(&["patch"]).stderr("/nosuch");
    archive:
        Case::guest("for i in 1 2 3; do seq 1 $i > f$i; done; ar rcD x.a f1 f2 f3; ar t x.a; ar p x.a f2; md5sum x.a")
        .tools(&["ar"]);
    m4_flex_like: Case::guest("printf 'define(`x'\"'\"', `y$1'\"'\"')x(5)\\n' | m4; echo '2^100' | bc").tools(&["m4", "bc"]);
}

cases! {
    debian_source [long]: debian_source();
}

/// Returns a test case that configures, builds and tests zlib on a node. The source is a Debian package,
/// unpacked beforehand by `tests/install --long`.
fn debian_source() -> Case {
    let source = std::env::var("AFIELD_E2E_SOURCE").unwrap_or_else(|_| "/var/cache/afield-e2e/source".into());
    Case::guest(script!("projects/debian_source.sh"))
        .setup(&format!(
            "cp -r --preserve=mode,timestamps,links '{source}' build"
        ))
        .tools(&["make", "cc"])
        .needs(&source)
        .seconds(400)
}
