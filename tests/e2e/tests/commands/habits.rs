//! Worktrees, `afield shell`, and the habits that users bring from other tools.

use afield_e2e::{library, require, script};

use crate::common::accounts::check;

/// Runs `script` in a repository with an approved `afield.toml`.
fn in_project(script: &str) {
    require(&["git", "script"]);
    check(&format!("{}\n{script}", script!("habits/project.sh")));
}

#[test]
fn an_approval_covers_linked_worktrees() {
    in_project(script!("habits/approval.sh"));
}

#[test]
fn a_revoked_approval_does_not_return() {
    in_project(script!("habits/revoked.sh"));
}

#[test]
fn an_approval_does_not_pass_through_a_reused_path() {
    in_project(script!("habits/reused_path.sh"));
}

#[test]
fn an_approval_of_0_6_0_covers_no_later_checkout() {
    in_project(script!("habits/old_approvals.sh"));
}

#[test]
fn a_volume_hides_no_file_that_jujutsu_tracks() {
    let sample = include_bytes!("../../../../crates/home/git/samples/jj-0.40.tree_state");
    let escapes = String::from_iter(sample.iter().map(|byte| format!("\\x{byte:02x}")));
    in_project(&format!("sample='{escapes}'\n{}", script!("habits/jujutsu.sh")));
}

#[test]
fn own_may_name_files_below_the_home_directory() {
    in_project(script!("habits/own_files.sh"));
}

#[test]
fn init_offers_to_add_its_proposals_to_a_file() {
    in_project(script!("habits/amending.sh"));
}

#[test]
fn init_finds_the_directories_of_real_build_tools() {
    require(&["cmake", "make", "meson", "ninja"]);
    in_project(script!("habits/build_directories.sh"));
}

#[test]
fn misplaced_patterns_get_warnings() {
    in_project(script!("habits/patterns.sh"));
}

#[test]
fn the_last_approved_options_outlast_the_file() {
    in_project(script!("habits/removed.sh"));
}

#[test]
fn a_deleted_port_or_entry_of_own_ends_without_an_approval() {
    require(&["python3"]);
    in_project(script!("habits/ended_grants.sh"));
}

#[test]
fn a_worktree_without_the_file_is_offered_a_copy() {
    in_project(script!("habits/untracked.sh"));
}

#[test]
fn a_project_file_applies_until_the_job_falls_back() {
    // A recent report would hide the node's end until the agent has read it.
    let timers = "export AFIELD_TEST_SHORT_TIMERS=load-reports";
    in_project(&format!("{timers}\n{}", script!("habits/fallback.sh")));
}

#[test]
fn a_project_can_have_a_private_tmp_for_postgresql() {
    require(&["/usr/lib/postgresql", &library("libnss_wrapper.so")]);
    in_project(&[script!("servers/named.sh"), script!("habits/private_tmp.sh")].join("\n"));
}

fn shows_the_node(shell: &str) {
    require(&[shell]);
    in_project(&format!("shell={shell}\n{}", script!("habits/shell.sh")));
}

#[test]
fn any_shell_is_warned_of_other_projects() {
    in_project(script!("habits/shell_projects.sh"));
}

#[test]
fn a_shell_gets_new_ports_and_explains_its_last_slow_command() {
    require(&["python3"]);
    in_project(script!("habits/shell_commands.sh"));
}

#[test]
fn bash_shows_the_node() {
    shows_the_node("bash");
}

#[test]
#[ignore = "long run"]
fn zsh_shows_the_node() {
    shows_the_node("zsh");
}

#[test]
#[ignore = "long run"]
fn fish_shows_the_node() {
    shows_the_node("fish");
}

#[test]
fn a_contained_job_knows_its_node() {
    check(script!("habits/node_variable.sh"));
}

#[test]
fn a_login_is_an_address_and_the_first_node_is_offered_as_the_default() {
    require(&["script"]);
    check(script!("habits/addresses.sh"));
}

#[test]
fn hints_fit_the_command() {
    check(script!("habits/hints.sh"));
}

#[test]
fn slow_steps_are_shown_and_erased() {
    require(&["script", "flock"]);
    check(script!("habits/progress.sh"));
}
