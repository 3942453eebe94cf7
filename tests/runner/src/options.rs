//! The command line: those options of the standard runner that people, editors and cargo-nextest use.

use std::num::NonZeroUsize;

use clap::{ColorChoice, Parser};

use crate::Test;

#[derive(Parser)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// Run only the tests whose names contain one of these
    pub filters: Vec<String>,
    /// Leave out the tests whose names contain this
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Match whole names
    #[arg(long)]
    exact: bool,
    /// Run only the tests that are marked as ignored
    #[arg(long)]
    ignored: bool,
    /// Also run the tests that are marked as ignored
    #[arg(long)]
    include_ignored: bool,
    /// List the tests of all suites
    #[arg(long)]
    pub list: bool,
    /// Also print the output of tests that pass
    #[arg(long, visible_aliases = ["nocapture", "no-capture"])]
    pub show_output: bool,
    /// Do not name the tests that pass
    #[arg(long, short)]
    pub quiet: bool,
    /// How many tests run at a time
    #[arg(long, value_name = "N")]
    test_threads: Option<NonZeroUsize>,
    /// Has no effect
    #[arg(long, value_parser = ["pretty", "terse"])]
    format: Option<String>,
    /// Has no effect
    #[arg(long)]
    color: Option<ColorChoice>,
    /// Run only benchmarks, of which there are none
    #[arg(long)]
    bench: bool,
}

impl Options {
    pub fn selects(&self, test: &Test) -> bool {
        let matches = |filter: &String| {
            if self.exact {
                test.name() == filter
            } else {
                test.name().contains(filter)
            }
        };
        (self.filters.is_empty() || self.filters.iter().any(matches))
            && !self.skip.iter().any(matches)
            && (!self.ignored || test.ignore.is_some())
            && !self.bench
    }

    pub fn reason_to_ignore(&self, test: &Test) -> Option<&'static str> {
        test.ignore.filter(|_| !self.ignored && !self.include_ignored)
    }

    pub fn concurrency(&self) -> usize {
        let from_environment = || {
            let text = std::env::var("RUST_TEST_THREADS").ok()?;
            Some(text.parse().expect("RUST_TEST_THREADS is a positive number"))
        };
        self.test_threads
            .or_else(from_environment)
            .map_or_else(default_concurrency, NonZeroUsize::get)
    }
}

/// Tests spend much of their time waiting for the programs that they run.
pub(crate) fn default_concurrency() -> usize {
    2 * std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
}
