//! Tests the settings that launchers inherit, and the naming and changing of saved nodes.

use afield_e2e::{require, script};

use crate::common::accounts::check;

#[test]
fn a_step_gets_its_machines_share_and_no_inherited_options() {
    check(script!("launchers/steps.sh"));
}

#[test]
fn a_machine_of_another_architecture_is_left_out() {
    check(script!("launchers/architecture.sh"));
}

#[test]
fn batch_scripts_of_flux_have_an_agent_each() {
    check(script!("launchers/flux.sh"));
}

#[test]
fn a_pod_is_replaced_although_kubectl_would_ask_first() {
    check(script!("launchers/kuberc.sh"));
}

#[test]
fn a_node_that_changes_during_a_job_is_listed_once_and_purged() {
    check(script!("launchers/changed.sh"));
}

#[test]
fn ranges_name_nodes_and_a_fallback_needs_none_of_them() {
    check(script!("launchers/ranges.sh"));
}

#[test]
fn a_login_raises_the_default_size_of_the_cache() {
    check(script!("launchers/cache.sh"));
}

#[test]
fn only_a_login_uses_the_copies_in_the_nodes_account() {
    check(script!("launchers/copies.sh"));
}

#[test]
fn a_container_with_default_options_names_what_works() {
    require(&["bwrap", "python3"]);
    check(script!("launchers/container.sh"));
}
