//! Scenarios that start and stop their own nodes with the functions of `drain/scheduling.sh`.

use std::time::Duration;

use afield_e2e::{Arena, Mode, script};

/// Runs the shell function `scenario`. `prepare` returns further shell code, which may define it.
pub fn run(scenario: &str, prepare: impl FnOnce(&Arena) -> &'static str) {
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("holder");
    let mut job = arena.bash(&[prepare(&arena), script!("drain/scheduling.sh")].concat());
    job.arguments.extend(["bash", scenario].map(Into::into));
    job.timeout = Duration::from_mins(4);

    let outcome = arena.run(&job);
    eprint!("{}{}", outcome.output(), outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}

/// Generates a test that calls [`run`] for each `name;` or `name: "required tool";`.
macro_rules! scenarios {
    (prepare = $prepare:expr; $($(#[$attribute:meta])* $name:ident $(: $tool:literal)?;)*) => {$(
        #[test]
        $(#[$attribute])*
        fn $name() {
            afield_e2e::require(&[$($tool)?]);
            crate::common::scheduling::run(stringify!($name), $prepare);
        }
    )*};
}
pub(crate) use scenarios;
