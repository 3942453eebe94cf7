//! A session checks that it has only one thread before it forks its sandbox.

use afield_abi::syscalls::nr;
use afield_e2e::{Arena, Mode, modes};

modes! {
    a_denied_check_is_no_thread [local]: denied;
}

/// A container's seccomp filter denies both calls. The error must be that of `clone3`.
fn denied(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.install_program("without_call");
    let mut job = arena.afield(&["run", "true"]);
    for call in [nr::UNSHARE, nr::CLONE3] {
        job.arguments.splice(
            ..0,
            [arena.bin().join("without_call").into(), call.to_string().into()],
        );
    }

    let outcome = arena.run(&job);
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("Function not implemented"), "{message}");
    arena.expect_clean();
}
