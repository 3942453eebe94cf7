//! The hints about a job's speed. The tests follow each hint, and check that it has helped.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};

/// Runs a function of the script at home.
fn check(function: &str, tools: &[&str]) {
    require(&["script"]);
    require(tools);
    let mut arena = Arena::new(Mode::TCP);
    arena.shorten_timer("advice");
    arena.start_node();
    arena.start_delay(Duration::from_millis(10));

    arena.output(&format!("{}\n{function}", script!("waiting/hints.sh")));
    arena.expect_clean();
}

macro_rules! scenarios {
    ($($name:ident $tools:expr;)*) => {$(
        #[test]
        fn $name() {
            check(stringify!($name), &$tools);
        }
    )*};
}

scenarios! {
    a_build_that_removes_its_outputs_gets_own ["make"];
    many_processes_get_a_container [];
    a_database_is_named_once_its_name_has_lasted ["sqlite3"];
    no_hint_names_a_random_directory [];
    a_job_that_only_waits_is_told_so [];
    javas_temporary_files_get_a_hint ["java", "javac"];
    the_locks_of_dotnet_get_a_hint ["flock"];
    a_compiler_server_at_home_gets_a_hint ["python3"];
}
