//! Selects a program's tests, runs them concurrently, and reports on them.

use std::any::Any;
use std::ffi::OsString;
use std::io;
use std::process::{Child, Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Parser as _;

use crate::options::{Options, default_concurrency};
use crate::process::{self, Launch, Verdict};
use crate::{CONTAINED, SLOWDOWN_VARIABLE, Suite, Test};

/// Starts the process of the test of this name. The second result is dropped once that process has ended.
pub type Spawn = fn(&str, &mut Command) -> io::Result<(Child, Box<dyn Any>)>;

/// The settings of a test program.
pub struct Runner {
    /// Whether the tests run one at a time.
    pub is_serial: bool,
    /// Whether the test of this name belongs to [`Suite::Basic`].
    pub is_basic: fn(&str) -> bool,
    /// Whether the test of this name has a [second run](CONTAINED).
    pub is_also_contained: fn(&str) -> bool,
    /// Called once if any test is selected. Returns variables for the tests' environment.
    pub prepare: fn() -> Vec<(&'static str, OsString)>,
    pub spawn: Spawn,
}

impl Default for Runner {
    fn default() -> Self {
        Self {
            is_serial: false,
            is_basic: |_| true,
            is_also_contained: |_| false,
            prepare: Vec::new,
            spawn: |_, command| Ok((command.spawn()?, Box::new(()))),
        }
    }
}

#[derive(Default)]
struct Tally {
    passed: usize,
    failed: Vec<&'static str>,
    ignored: usize,
}

impl Runner {
    /// Does what the command line asks for.
    pub fn run(&self) -> ExitCode {
        let mut tests: Vec<&Test> = inventory::iter::<Test>().collect();
        if let Some(name) = process::current_name() {
            let name = name.strip_prefix(CONTAINED).unwrap_or(&name);
            let test = tests.iter().find(|test| test.name() == name);
            return process::run_here(test.expect("the parent has named a test"));
        }

        let shared = tests.iter().filter(|test| (self.is_also_contained)(test.name()));
        let contained = Vec::from_iter(shared.map(|test| test.contained()));
        tests.extend(&contained);

        let (options, total) = (Options::parse(), tests.len());
        tests.retain(|test| options.selects(test));
        tests.sort_by_key(|test| test.path);
        if options.list {
            tests.iter().for_each(|test| println!("{}: test", test.name()));
            return ExitCode::SUCCESS;
        }

        if Suite::current() == Suite::Rest {
            tests.retain(|test| !(self.is_basic)(test.name()));
        }
        // Listed as ignored, the thousands of tests of larger suites would hide those that cannot run.
        if options.filters.is_empty() {
            tests.retain(|test| options.reason_to_ignore(test).is_none());
            if Suite::current() == Suite::Basic {
                tests.retain(|test| (self.is_basic)(test.name()));
            }
        }

        let start = Instant::now();
        println!("\nrunning {} tests", tests.len());
        let Tally {
            passed,
            failed,
            ignored,
        } = self.run_all(&tests, &options);

        let (result, status) = if failed.is_empty() {
            ("ok", ExitCode::SUCCESS)
        } else {
            println!("\nfailures:\n    {}", failed.join("\n    "));
            ("FAILED", ExitCode::from(101))
        };
        println!(
            "\ntest result: {result}. {passed} passed; {} failed; {ignored} ignored; 0 measured; {} filtered out; \
             finished in {:.2}s\n",
            failed.len(),
            total - tests.len(),
            start.elapsed().as_secs_f64()
        );
        status
    }

    fn run_all(&self, tests: &[&Test], options: &Options) -> Tally {
        if tests.is_empty() {
            return Tally::default();
        }
        let workers = if self.is_serial {
            1
        } else {
            options.concurrency().min(tests.len())
        };
        let slowdown = crate::slowdown() * workers.div_ceil(default_concurrency()) as u32;
        let mut environment = (self.prepare)();
        environment.push((SLOWDOWN_VARIABLE, slowdown.to_string().into()));
        let launch = Launch {
            environment,
            slowdown,
            spawn: self.spawn,
        };

        let (next, tally) = (AtomicUsize::new(0), Mutex::new(Tally::default()));
        let work = || {
            while let Some(test) = tests.get(next.fetch_add(1, Ordering::Relaxed)) {
                let verdict = run_and_report(test, options, &launch);
                let mut tally = tally.lock().expect("counting does not panic");
                match verdict {
                    Verdict::Passed => tally.passed += 1,
                    Verdict::Failed(_) => tally.failed.push(test.name()),
                    Verdict::Ignored(_) => tally.ignored += 1,
                }
            }
        };

        std::thread::scope(|scope| {
            for _ in 0..workers {
                scope.spawn(work);
            }
        });
        tally.into_inner().expect("counting does not panic")
    }
}

fn run_and_report(test: &Test, options: &Options, launch: &Launch) -> Verdict {
    let start = Instant::now();
    let (verdict, output) = match options.reason_to_ignore(test) {
        Some(reason) => (Verdict::Ignored(reason.to_owned()), String::new()),
        None => process::run_child(test, launch)
            .unwrap_or_else(|error| (Verdict::Failed(format!("cannot run it: {error}")), String::new())),
    };

    // The indentation keeps a test's output from being read as a result.
    let output: String = output.lines().flat_map(|line| ["\n    ", line]).collect();
    let (name, seconds) = (test.name(), start.elapsed().as_secs_f64());
    match &verdict {
        Verdict::Passed if options.show_output => println!("test {name} ... ok <{seconds:.3}s>{output}"),
        Verdict::Passed if options.quiet => {}
        Verdict::Passed => println!("test {name} ... ok <{seconds:.3}s>"),
        Verdict::Failed(cause) => println!("test {name} ... FAILED <{seconds:.3}s>{output}\n    {cause}"),
        Verdict::Ignored(reason) => println!("test {name} ... ignored, {reason}"),
    }
    verdict
}
