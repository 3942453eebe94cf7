//! A test runner for tests that not every machine can run.
//!
//! The standard runner decides at compile time which tests are ignored. Here a test calls [`skip`] or
//! [`require`], and is reported as ignored with the reason. Each test has its own process and a timeout, and a
//! failure is printed at once. The options and the output follow those of the standard runner.
//!
//! A test target sets `harness = false` in its manifest, and has these lines in its root module:
//!
//! ```text
//! #[macro_use(test)]
//! extern crate afield_runner;
//! use afield_runner::main;
//! ```
//!
//! | environment | meaning |
//! |---|---|
//! | `AFIELD_SUITE` | the [`Suite`]: `basic` (the default), `full`, `rest` or `long` |
//! | `AFIELD_TEST_STRICT` | if `true`, the lack of something that `tests/install` provides is a failure |
//! | `AFIELD_TEST_SLOWDOWN` | a factor for time limits, on an emulated machine |
//! | `RUST_TEST_THREADS` | how many tests run at a time; twice the number of CPUs by default. With more, each test gets less of a CPU, and its time limits grow in proportion. |

mod needs;
mod options;
mod process;
mod runner;

use std::process::ExitCode;
use std::time::Duration;

pub use afield_runner_macros::test;
#[doc(hidden)]
pub use inventory::submit;
pub use needs::{
    PATH, find, missing, require, require_fuse, require_namespaces, require_urgent_pairs, require_x86_64,
};
pub use process::{current_name, skip};
pub use runner::{Runner, Spawn};

/// Runs the program's tests with the default settings.
pub fn main() -> ExitCode {
    Runner::default().run()
}

const SLOWDOWN_VARIABLE: &str = "AFIELD_TEST_SLOWDOWN";

fn slowdown() -> u32 {
    let text = std::env::var(SLOWDOWN_VARIABLE);
    text.map_or(1, |text| text.parse().expect("the slowdown is a whole number"))
}

/// Applies `AFIELD_TEST_SLOWDOWN` to the time after which something counts as hung.
pub fn time_limit(on_hardware: Duration) -> Duration {
    on_hardware * slowdown()
}

/// How much is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// `cargo test`
    Basic,
    /// `tests/run`
    Full,
    /// `tests/run --rest`: the full suite without the basic one
    Rest,
    /// `tests/long`
    Long,
}

impl Suite {
    pub fn current() -> Self {
        match std::env::var("AFIELD_SUITE").as_deref() {
            Ok("basic") | Err(_) => Self::Basic,
            Ok("full") => Self::Full,
            Ok("rest") => Self::Rest,
            Ok("long") => Self::Long,
            Ok(other) => panic!("AFIELD_SUITE is {other:?}, but must be basic, full, rest or long"),
        }
    }
}

#[doc(hidden)]
pub struct Test {
    /// Begins with the name of the crate.
    pub path: &'static str,
    /// The reason in `#[ignore]`.
    pub ignore: Option<&'static str>,
    pub body: fn(),
}

inventory::collect!(Test);

/// Precedes the name of a test's second run, whose jobs have `--contain`.
pub const CONTAINED: &str = "contained::";

impl Test {
    fn name(&self) -> &'static str {
        self.path.split_once("::").map_or(self.path, |(_, name)| name)
    }

    fn contained(&self) -> Self {
        let path = self.path.replacen("::", &format!("::{CONTAINED}"), 1).leak();
        Self { path, ..*self }
    }
}

/// Adds a test to the current module, given its name, an optional reason to ignore it, and its function.
#[macro_export]
macro_rules! register {
    ($name:ident, $ignore:expr, $body:expr) => {
        $crate::submit!($crate::Test {
            path: concat!(module_path!(), "::", stringify!($name)),
            ignore: $ignore,
            body: $body,
        });
    };
}
