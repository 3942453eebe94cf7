//! Tests that a restricted node cannot write the hooks or configuration of a repository.

/// Runs a function of `programs/repositories.sh`. The programs of a spread job stay at home, where the jail
/// rather than the file service confines them.
fn scenario(name: &str) {
    let script = format!(
        "export AFIELD_STAY=sh,python3,git,ln,mkdir,touch,rm,mv\ncat > change.py <<'END'\n{}END\n{}{name}",
        include_str!("../../programs/layers/change.py"),
        include_str!("../../programs/layers/repositories.sh")
    );
    crate::common::restricted::check(&["git", "hg", "python3"], &script);
}

#[test]
fn no_file_operation_changes_a_setting() {
    scenario("existing_settings");
}

#[test]
fn new_repositories_are_refused() {
    scenario("new_repositories");
}

#[test]
fn protection_covers_the_users_new_repositories_and_outlasts_a_killed_job() {
    scenario("during_and_after_a_job");
}

#[test]
fn builds_and_commits_work() {
    scenario("ordinary_work");
}

#[test]
fn the_user_can_make_exceptions() {
    scenario("exceptions");
}
