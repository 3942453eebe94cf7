//! Home's directory behind a volume: a clean there, and the programs that a job has rebuilt.

use afield_e2e::{require, script};

use crate::common::accounts::check;

fn scenario(script: &str) {
    require(&["git", "script"]);
    check(&format!("{}\n{script}", script!("volume_cleans/project.sh")));
}

#[test]
fn a_clean_at_home_or_a_new_project_gets_a_clean_build() {
    scenario(script!("volume_cleans/builds.sh"));
}

#[test]
fn only_the_user_empties_a_volume_with_results() {
    scenario(script!("volume_cleans/results.sh"));
}

#[test]
fn a_shell_follows_cleans_and_retires_programs_while_it_runs() {
    scenario(script!("volume_cleans/shell.sh"));
}

#[test]
fn a_module_with_a_volume_comes_and_goes_with_its_branch() {
    scenario(script!("volume_cleans/modules.sh"));
}

#[test]
fn home_keeps_no_older_version_of_a_program() {
    scenario(script!("volume_cleans/programs.sh"));
}
