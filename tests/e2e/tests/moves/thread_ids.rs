//! Threads that get new ids, because an ordinary user cannot choose them.

use afield_e2e::{Case, cases, script};

fn moved(layout: &'static str) -> Case {
    Case::home_bash(script!("thread_ids/home.sh"))
        .with_program("thread_ids")
        .env("LAYOUT", layout)
}

cases! {
    installed_layout [unprivileged]: moved("installed").comes_home();
    join_state [unprivileged]: moved("join-state").comes_home();
    unknown_layout_is_refused [unprivileged]: moved("unknown");
    restored_with_a_new_pid [unprivileged]: Case::home_bash(script!("thread_ids/restore.sh")).with_program("thread_ids");
}
