//! A lender's limits and a process's own loss of rights, which must hold in contained jobs too.

use std::fs;

use afield_e2e::{Arena, Case, Mode, cases, modes, require, script};

/// Runs a function of `scenarios.sh` with a node that has these options.
fn scenario(mode: Mode, options: &str, function: &str) {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    let key = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,{options} {key} home\n"));

    let (bin, config) = (arena.bin().display(), arena.node_config());
    let (helpers, functions) = (script!("contain/scenarios.sh"), script!("lending/scenarios.sh"));
    arena.prepare(&format!(
        "PATH={bin}:$PATH node=node config={}; {helpers}\n{functions}\n{function}",
        config.display()
    ));
    arena.expect_clean();
}

modes! {
    files_count_as_memory [remote]: |mode| scenario(mode, "memory=64M", "files_in_memory");
    mapped_files_count_once [remote]: |mode| scenario(mode, "memory=64M", "mapped_files");
    kept_files_count_as_memory [every_account]: |mode| scenario(mode, "memory=64M", "kept_files");
    cgroup_files_state_the_memory_limit [every_account]: |mode| scenario(mode, "memory=64M", "cgroup_files");
    a_jvm_sees_the_memory_limit [long_remote]: |mode| {
        require(&["java"]);
        scenario(mode, "memory=1G", "java_heap");
    };
    new_sessions_stay_idle [remote]: |mode| {
        let has_groups = fs::read("/proc/sys/kernel/sched_autogroup_enabled").is_ok_and(|text| text == b"1\n");
        let cgroups = afield_linux::cgroup::Groups::of("self");
        if !has_groups || cgroups.directories().iter().any(|it| it.join("cpu.weight").exists()) {
            afield_runner::skip("autogroups are not in effect");
        }
        scenario(mode, "priority=idle", "new_sessions");
    };
    lowered_limits_apply_to_new_jobs [remote]: |mode| scenario(mode, "volumes=yes", "lowered_limits");
    the_kernel_offers_only_loopback_and_terminal [remote]: |mode| scenario(mode, "", "kernel_interfaces");
}

cases! {
    // Only root can change its user.
    root_stays_given_up [root]: giving_up_root("");
    root_with_fewer_capabilities_stays_given_up [root]: giving_up_root("setpriv --bounding-set=-sys_time");
}

fn giving_up_root(prefix: &'static str) -> Case {
    Case::home(script!("lending/giving_up_root.sh"))
        .env("PREFIX", prefix)
        .tools(&["python3", "setpriv"])
}
