//! The end-to-end test harness. Each [`Case`] runs natively and under afield, and the output, exit status and
//! resulting file tree of the two runs are compared.
//!
//! The files in `tests` define the cases as data, in one folder per subject. A case becomes one test per [`Mode`]:
//!
//! ```text
//! cargo test --test e2e            # the cases that need neither root nor packages
//! tests/run applications::         # a subject
//! tests/run shell::                # one of its files
//! tests/run shell::pipeline::      # one case
//! tests/long shell::               # the long run: all modes, and many more rounds
//! ```
//!
//! Under `tests/run`, most cases run only in [`Mode::TCP`], and loops have few iterations ([`rounds`]).
//! Scripts and programs multiply their iteration counts by `$SCALE`, which is 10 in the long run and 1
//! otherwise.
//!
//! | environment | meaning |
//! |---|---|
//! | `AFIELD_BIN` | the program under test; by default it is built with cargo |
//! | `TMPDIR` | where the tests' directories are made; an isolated test sees its own as `/tmp` |
//! | `AFIELD_LOG` | afield's log filter; failed cases show the end of each log |
//! | `AFIELD_E2E_KEEP` | keep the directories of failed cases and print their paths |
//! | `AFIELD_E2E_NATIVE` | run each case natively twice, to check that it is deterministic |
//! | `AFIELD_E2E_SHOW` | print each case's native output (with `-- --nocapture`) |
//! | `AFIELD_E2E_SECONDS` | upper limit on the timeout of each run |
//! | `AFIELD_E2E_CONFORMANCE` | where `tests/install --long` puts fsx and pjdfstest |
//! | `AFIELD_E2E_SHARED` | run the jobs of `contain::` and `contained::` in a project's container, beside another job |
//! | `AFIELD_E2E_SEED` | seed for randomized tests, or `new` for a fresh one |
//! | `AFIELD_FILES_CACHE` | passed to afield: whether nodes cache files |
//! | `AFIELD_TEST_NO_FANOTIFY` | passed to afield: watch files with inotify, as on btrfs before Linux 6.8 |
//! | `AFIELD_TEST_NO_KILLABLE_WAIT` | passed to afield: intercept calls as before Linux 5.19 |
//! | `AFIELD_TEST_SMALL_LIMITS` | passed to afield: make caches, tables and windows tiny |
//! | `AFIELD_TEST_STALLS` | passed to afield: stall threads at random, to find races |
//! | `AFIELD_PTRACE_SCOPE` | passed to afield: the value assumed for `kernel.yama.ptrace_scope` |
//!
//! [`afield_runner`] has further variables.

mod accounts;
mod arena;
mod case;
mod compare;
mod intent;
mod isolation;
pub mod mask;
mod mode;
mod network;
mod panics;
mod process;
mod product;
mod programs;
mod random;
mod run;
pub mod samples;
mod sys;
mod terminal;
mod tree;

use afield_runner::{Runner, Suite};

pub use afield_runner::require;
pub use arena::{Arena, Job};
pub use case::{Case, Stdin, check, check_with};
pub use mode::{Account, Mode, Place};
pub use network::free_address;
pub use process::{Backoff, Process, Watch, until};
pub use random::Random;
pub use run::{Ended, Outcome, Running};
pub use terminal::{Pair, Session, Terminal};

/// Returns the runner of the end-to-end tests. Call it first in `main`: in the first process of a test's pid namespace,
/// it runs that test and does not return.
pub fn runner() -> Runner {
    isolation::init();
    Runner {
        is_basic,
        spawn: isolation::spawn,
        prepare: || vec![("AFIELD_BIN", product::binary().into())],
        ..Runner::default()
    }
}

/// Plain `cargo test` runs the tests in [`Mode::LOOPBACK`].
fn is_basic(name: &str) -> bool {
    name.ends_with("::loopback")
}

/// Returns whether [`Arena::prefix`] has `--contain` in the current test. If so, scripts see `$CONTAINED`, also in native runs.
pub fn is_contained() -> bool {
    afield_runner::current_name()
        .is_some_and(|name| name.starts_with(afield_runner::CONTAINED) || name.starts_with("contain::"))
}

/// Returns the path at which Debian installs a shared library.
pub fn library(name: &str) -> String {
    format!("/usr/lib/{}-linux-gnu/{name}", std::env::consts::ARCH)
}

/// Chooses a test's repeat count: `long` under `tests/long`, otherwise `short`.
pub fn rounds<T>(short: T, long: T) -> T {
    if Suite::current() == Suite::Long {
        long
    } else {
        short
    }
}

/// Expands to the text of a file in the calling suite's `scripts` directory. The final newline is removed, so
/// that the caller can continue the last line.
#[macro_export]
macro_rules! script {
    ($path:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/", $path)).trim_ascii_end()
    };
}

/// Expands to shell commands that copy files from a directory of `scripts` to the working directory. The files become
/// part of the test program, because home's user may be unable to read the checkout.
///
/// ```text
/// concat!(write_files!("transfers/", "parent.py"), "afield run python3 parent.py")
/// ```
#[macro_export]
macro_rules! write_files {
    ($directory:literal, $($name:literal),+) => {
        concat!($(
            "cat > ", $name, " <<'END_OF_FILE'\n",
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/", $directory, $name)),
            "END_OF_FILE\n",
        )+)
    };
}
