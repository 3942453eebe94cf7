//! The end-to-end test harness. Each [`Case`] runs natively and under afield, and the output, exit status and
//! resulting file tree of the two runs are compared.
//!
//! `tests/*.rs` define the cases as data, one module per family. A case becomes one test per [`Mode`]:
//!
//! ```text
//! cargo test -p afield-e2e -- shell::                     # a family
//! cargo test -p afield-e2e -- shell::pipeline::           # one case
//! cargo test -p afield-e2e -- --include-ignored           # the long run: all modes, and many more rounds
//! ```
//!
//! Without `--include-ignored`, cases run on a node over TCP, and loops have few iterations ([`rounds`]).
//! Scripts and programs multiply their iteration counts by `$SCALE`, which is 10 in the long run and 1
//! otherwise.
//!
//! | environment | meaning |
//! |---|---|
//! | `AFIELD_BIN` | the program under test; by default it is built with cargo |
//! | `AFIELD_LOG` | afield's log filter; failed cases show the end of each log |
//! | `AFIELD_E2E_KEEP` | keep the directories of failed cases and print their paths |
//! | `AFIELD_E2E_NATIVE` | run each case natively twice, to check that it is deterministic |
//! | `AFIELD_E2E_SHOW` | print each case's native output (with `-- --nocapture`) |
//! | `AFIELD_E2E_SECONDS` | upper limit on the timeout of each run |
//! | `AFIELD_E2E_CONFORMANCE` | where `tests/install --long` puts fsx and pjdfstest |
//! | `AFIELD_E2E_SEED` | seed for randomized tests, or `new` for a fresh one |
//! | `AFIELD_FILES_CACHE` | passed to afield: whether nodes cache files |
//! | `AFIELD_PTRACE_SCOPE` | passed to afield: the value assumed for `kernel.yama.ptrace_scope` |
//! | `CI` | if `true`, a test that cannot run fails instead of being skipped |

use std::sync::LazyLock;

mod arena;
mod case;
mod compare;
pub mod mask;
mod network;
mod process;
mod product;
mod programs;
mod random;
mod run;
pub mod samples;
mod sys;
mod terminal;
mod tools;
mod tree;

pub use arena::{Arena, Job};
pub use case::{Case, Stdin, check, check_with};
pub use network::free_address;
pub use process::{Backoff, Process, Watch};
pub use random::Random;
pub use run::{Ended, Outcome, Running};
pub use terminal::{Pair, Session, Terminal};
pub use tools::{need, report_skip, skip};

/// Chooses a test's repeat count: `long` if the suite runs with `--include-ignored` or `--ignored`, otherwise
/// `short`.
pub fn rounds<T>(short: T, long: T) -> T {
    static IS_LONG: LazyLock<bool> =
        LazyLock::new(|| std::env::args().any(|word| word == "--include-ignored" || word == "--ignored"));
    if *IS_LONG { long } else { short }
}

/// Whether a test case runs natively, on a node on home's machine, or on a node reached over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The test case runs without afield. Setting `AFIELD_E2E_NATIVE` selects this variant for every case.
    Native,
    /// On the node that `afield run` starts on home's own machine when none is configured.
    Embedded,
    /// The test case runs on a node in another network namespace, reached over TCP.
    Tcp,
}

/// Where a case runs, and as which user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mode {
    pub place: Place,
    /// Whether to run as an unprivileged user. Has no effect unless the suite runs as root.
    pub user: bool,
}

impl Mode {
    /// Creates the mode for a test case: where it runs, and whether unprivileged. If `AFIELD_E2E_NATIVE` is
    /// set, `place` is ignored and the case runs without afield.
    pub fn of_case(place: Place, user: bool) -> Self {
        let is_native = std::env::var_os("AFIELD_E2E_NATIVE").is_some();
        let place = if is_native { Place::Native } else { place };
        Self { place, user }
    }

    /// Returns false, and reports `test` as skipped, if it needs a node over TCP and the `ip` tool is
    /// missing.
    pub fn is_wanted(self, test: &str) -> bool {
        self.place != Place::Tcp || need(test, "ip")
    }
}

/// Generates two tests from each `name: Case;` entry.
///
/// `name::tcp` uses a node reached over TCP. `name::embedded` uses a node on home's machine, and runs only
/// with `--include-ignored`.
#[macro_export]
macro_rules! cases {
    ($($(#[$attribute:meta])* $name:ident: $case:expr;)*) => { $(
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;
            fn case() -> $crate::Case { $case }
            $crate::cases!(@ $name tcp Tcp false);
            $crate::cases!(@ $name embedded Embedded false #[ignore = "long run"]);
        }
    )* };
    (@ $case:ident $name:ident $place:ident $user:literal $(#[$attribute:meta])*) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            let mode = $crate::Mode::of_case($crate::Place::$place, $user);
            $crate::check(stringify!($case), &case(), mode);
        }
    };
}

/// Like [`cases!`], for cases that need a remote node: generates only `name::tcp`.
#[macro_export]
macro_rules! far_cases {
    ($($(#[$attribute:meta])* $name:ident: $case:expr;)*) => { $(
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;
            fn case() -> $crate::Case { $case }
            $crate::cases!(@ $name tcp Tcp false);
        }
    )* };
}

/// Generates four tests from each `name: case;` entry. By default only `name::tcp_user` runs, which uses an
/// unprivileged user and a node connected over TCP. The other three need `--include-ignored`.
#[macro_export]
macro_rules! user_cases {
    ($($(#[$attribute:meta])* $name:ident: $case:expr;)*) => { $(
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;
            fn case() -> $crate::Case { $case }
            $crate::cases!(@ $name tcp_user Tcp true);
            $crate::cases!(@ $name tcp Tcp false #[ignore = "long run"]);
            $crate::cases!(@ $name embedded Embedded false #[ignore = "long run"]);
            $crate::cases!(@ $name embedded_user Embedded true #[ignore = "long run"]);
        }
    )* };
}

/// Generates four tests per case: with a local node and one over TCP, each as root and unprivileged. All four
/// run by default. Use this macro for smoke tests and the few cases in which root behaves differently.
#[macro_export]
macro_rules! every_place {
    ($($(#[$attribute:meta])* $name:ident: $case:expr;)*) => { $(
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;
            fn case() -> $crate::Case { $case }
            $crate::cases!(@ $name tcp Tcp false);
            $crate::cases!(@ $name tcp_user Tcp true);
            $crate::cases!(@ $name embedded Embedded false);
            $crate::cases!(@ $name embedded_user Embedded true);
        }
    )* };
}

/// Like [`cases!`], but the tests run only with `--include-ignored`.
#[macro_export]
macro_rules! long_cases {
    ($($(#[$attribute:meta])* $name:ident: $case:expr;)*) => { $(
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;
            fn case() -> $crate::Case { $case }
            $crate::cases!(@ $name tcp Tcp false #[ignore = "long run"]);
            $crate::cases!(@ $name embedded Embedded false #[ignore = "long run"]);
        }
    )* };
}

/// Generates four tests from each `function in name;` entry. Each test calls `function` with a different
/// [`Mode`]. Only `name::tcp_user` runs by default; the other three need `--include-ignored`.
#[macro_export]
macro_rules! modes {
    ($($function:ident in $name:ident;)*) => { $(
        mod $name {
            $crate::modes!(@ $function tcp_user Tcp true);
            $crate::modes!(@ $function tcp Tcp false #[ignore = "long run"]);
            $crate::modes!(@ $function embedded Embedded false #[ignore = "long run"]);
            $crate::modes!(@ $function embedded_user Embedded true #[ignore = "long run"]);
        }
    )* };
    (@ $function:ident $name:ident $place:ident $user:literal $(#[$attribute:meta])*) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            let mode = $crate::Mode { place: $crate::Place::$place, user: $user };
            if mode.is_wanted(stringify!($function)) {
                super::$function(mode);
            }
        }
    };
}

/// Like [`modes!`], for tests that need a remote node.
#[macro_export]
macro_rules! far_modes {
    ($($function:ident in $name:ident;)*) => { $(
        mod $name {
            $crate::modes!(@ $function tcp_user Tcp true);
            $crate::modes!(@ $function tcp Tcp false #[ignore = "long run"]);
        }
    )* };
}

/// Generates two tests from each function in `runner: function function …`, for a node reached over TCP.
///
/// Each test calls `runner(name, is_unprivileged, function)`. The unprivileged `function::tcp_user` runs by
/// default, and `function::tcp` needs `--include-ignored`.
#[macro_export]
macro_rules! tcp_tests {
    ($runner:ident: $($name:ident)*) => { $(
        mod $name {
            #[test]
            #[ignore = "long run"]
            fn tcp() {
                super::$runner(stringify!($name), false, super::$name);
            }
            #[test]
            fn tcp_user() {
                super::$runner(stringify!($name), true, super::$name);
            }
        }
    )* };
}
