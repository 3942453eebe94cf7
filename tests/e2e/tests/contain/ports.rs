//! The ports that join a contained job's loopback to home's.

use afield_e2e::{Arena, Mode, modes, require, script};

use crate::common::restricted;

/// Runs a function of `ports.py`.
fn scenario(mode: Mode, function: &str) {
    require(&["python3"]);
    run(Arena::with_node(mode), function);
}

fn run(mut arena: Arena, function: &str) {
    arena.write("ports.py", script!("contain/ports.py"));

    let node = arena.node_pid().map_or("embedded", |_| "node");
    let bin = arena.bin().display();
    arena.prepare(&format!(
        "PATH={bin}:$PATH python3 -SB ports.py {function} {node}"
    ));
    arena.expect_clean();
}

modes! {
    those_of_the_file_follow_the_server: |mode| scenario(mode, "on_demand");
    each_side_can_have_its_own_number: |mode| scenario(mode, "options");
    a_job_ends_before_its_client_reads: |mode| scenario(mode, "slow_client");
    a_job_ends_before_another_jobs_server_answers: |mode| scenario(mode, "server_of_another_job");
    auto_publishes_each_server: |mode| scenario(mode, "automatic");
    ps_shows_homes_ports: |mode| scenario(mode, "listing");
    both_loopback_addresses_are_published: |mode| {
        require(&["/proc/net/if_inet6"]);
        scenario(mode, "ipv6");
    };
    auto_publishes_no_daemon: |mode| scenario(mode, "daemons");
    a_refusal_names_the_option_once: |mode| scenario(mode, "hint");
    an_unreachable_server_gets_one_hint [remote];
    a_restricted_node_gets_only_named_ports [remote];
}

fn an_unreachable_server_gets_one_hint(mode: Mode) {
    require(&["python3"]);
    let mut arena = Arena::new(mode);
    arena.shorten_timer("advice");
    arena.start_node();
    run(arena, "unreachable");
}

fn a_restricted_node_gets_only_named_ports(mode: Mode) {
    let script = format!(
        "cat > ports.py <<'END'\n{}\nEND
        python3 -SB ports.py without_network node
        grant 'network = true'
        python3 -SB ports.py with_network node",
        script!("contain/ports.py")
    );
    restricted::check_as(mode, &["python3"], &script);
}
