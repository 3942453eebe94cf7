//! The harness of the end-to-end suite: each [`Case`] runs natively and afield, and everything that can be seen of
//! the two runs is compared: output, exit status, and the tree of files left behind.
//!
//! `tests/*.rs` hold the cases, as data, one module per family. A case becomes one test per [`Mode`]:
//!
//! ```text
//! cargo test --release -p afield-e2e -- shell::                     # a family
//! cargo test --release -p afield-e2e -- shell::pipeline::           # one case
//! cargo test --release -p afield-e2e -- --include-ignored           # the long run: all modes, and many more rounds
//! ```
//!
//! Without `--include-ignored` cases run on a node across a network, and loops have a few rounds ([`rounds`]). Scripts and
//! programs multiply their rounds by `$SCALE`, which is 10 in the long run and otherwise 1.
//!
//! | environment | meaning |
//! |---|---|
//! | `AFIELD_BIN` | the program under test; otherwise it is built by cargo |
//! | `AFIELD_LOG` | what programs of afield write to their logs, which failed cases show the ends of |
//! | `AFIELD_E2E_KEEP` | keep the directories of failed cases, and say where they are |
//! | `AFIELD_E2E_NATIVE` | run each case natively twice instead: shows whether the case itself gives the same result each time |
//! | `AFIELD_E2E_SHOW` | print what each case gives natively (with `-- --nocapture`) |
//! | `AFIELD_E2E_SECONDS` | give no run more time than this |
//! | `AFIELD_E2E_CONFORMANCE` | where `tests/install --long` puts fsx and pjdfstest |
//! | `AFIELD_E2E_SEED` | the seed of the tests that choose at random, or `new` for one that nobody has tried |
//! | `AFIELD_FILES_CACHE` | passed on: whether nodes keep what they know of files |
//! | `AFIELD_PTRACE_SCOPE` | passed on: what is taken for `kernel.yama.ptrace_scope` |
//! | `CI` | `true`: what cannot run here is a failure, not a skip |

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
pub use process::{Pace, Process, Watch};
pub use random::Random;
pub use run::{Ended, Outcome, Running};
pub use terminal::{Pair, Session, Terminal};
pub use tools::{need, report_skip, skip};

/// How often a test repeats something: `short` times, or `long` times in the long run (`--include-ignored`).
pub fn rounds<T>(short: T, long: T) -> T {
    static IS_LONG: LazyLock<bool> =
        LazyLock::new(|| std::env::args().any(|word| word == "--include-ignored" || word == "--ignored"));
    if *IS_LONG { long } else { short }
}

/// Where the computing of a case is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// No afield at all (`AFIELD_E2E_NATIVE`).
    Native,
    /// `afield run` without a configuration: the agent's own node.
    Embedded,
    /// A node daemon in another network namespace, reached over TCP.
    Tcp,
}

/// Where a case runs, and as whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mode {
    pub place: Place,
    /// As an ordinary user where the suite is run by root. (Who is no root runs it as himself.)
    pub user: bool,
}

impl Mode {
    /// The mode of a test that compares two runs.
    pub fn of_case(place: Place, user: bool) -> Self {
        let is_native = std::env::var_os("AFIELD_E2E_NATIVE").is_some();
        let place = if is_native { Place::Native } else { place };
        Self { place, user }
    }

    /// Whether a test can run in this mode; says so if it cannot.
    pub fn is_wanted(self, test: &str) -> bool {
        self.place != Place::Tcp || need(test, "ip")
    }
}

/// Turns cases into tests: `name: Case;` gives `name::tcp`, and `name::embedded` for the long run.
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

/// As [`cases!`], for what needs a node on another machine: `name::tcp` alone.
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

/// As [`cases!`], but as an ordinary user where the suite is run by root: `name::tcp_user`, and the rest for the long run.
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

/// As [`user_cases!`], but nothing is left to the long run: for the few cases in which root and others differ, or by which one sees
/// that each place works.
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

/// As [`cases!`], for the long run alone.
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

/// Turns functions of a [`Mode`] into tests, as [`user_cases!`] does cases: `function in name;` gives
/// `name::tcp_user` and so on.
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

/// As [`modes!`], for what holds only of a node on another machine.
#[macro_export]
macro_rules! far_modes {
    ($($function:ident in $name:ident;)*) => { $(
        mod $name {
            $crate::modes!(@ $function tcp_user Tcp true);
            $crate::modes!(@ $function tcp Tcp false #[ignore = "long run"]);
        }
    )* };
}
