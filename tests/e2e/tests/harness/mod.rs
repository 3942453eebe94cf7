//! The harness fails tests that would otherwise pass without testing anything, and keeps tests apart.

mod isolation;
mod scripts;

use std::panic::catch_unwind;

use afield_e2e::{Case, Mode, check, modes};

modes! {
    a_failed_native_run [remote]: |mode| rejects(mode, "$AF false", "ended with exit status 1");
    native_errors [remote]: |mode| rejects(mode, "misspelled; $AF true", "printed errors");
    no_guest [remote]: |mode| rejects(mode, "true", "no program ran on a node");
    a_move_home [remote]: |mode| rejects(mode, "$AF unshare -U true", "a process ran at home");
    a_printed_panic [remote]: |mode| rejects(mode, "$AF echo panicked at x.rs", "panicked at x.rs");
    a_logged_panic [remote]: |mode| rejects(mode, "$AF true; echo panicked at x.rs >> $AFIELD_E2E_PANICS", "panicked at x.rs");
}

fn rejects(mode: Mode, script: &str, reason: &str) {
    let failure = catch_unwind(|| check("harness", &Case::home(script), mode)).expect_err("the case fails");
    let message = failure.downcast::<String>().expect("a formatted message");
    assert!(message.contains(reason), "{message}");
}
