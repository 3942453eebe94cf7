//! Differential test cases: the command to run, and how its native and afield runs are compared.

use std::path::Path;
use std::time::Duration;

use crate::arena::{Arena, Job, with_await};
use crate::intent::{Intent, STOP_AGENT};
use crate::run::{Ended, Outcome};
use crate::{Mode, Place, compare, product, programs, require};

/// The standard input of a job.
#[derive(Clone, Debug)]
pub enum Stdin {
    Null,
    /// A pipe that delivers these bytes and then EOF.
    Pipe(Vec<u8>),
}

/// Normalizes output that varies between runs.
type Mask = fn(&[u8]) -> Vec<u8>;

#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// A script that runs entirely on the node.
    Guest { shell: &'static str, script: String },
    /// A script that runs at home. Commands prefixed with `$AF` run on the node.
    Home { shell: &'static str, script: String },
    /// A program from `programs/` that runs on the node.
    Program {
        name: &'static str,
        is_static: bool,
        arguments: Vec<&'static str>,
    },
}

/// A program or script that is run natively and under afield, in identical fresh directories.
#[derive(Clone, Debug)]
pub struct Case {
    pub(crate) body: Body,
    pub(crate) stdin: Stdin,
    /// A script that runs natively in the working directory before each run.
    pub(crate) setup: String,
    /// Shell commands that precede `setup`, and create the case's files.
    files: String,
    pub(crate) tools: Vec<&'static str>,
    pub(crate) paths: Vec<String>,
    /// Programs from `programs/` that the script calls as `$BIN/name`.
    pub(crate) programs: Vec<&'static str>,
    pub(crate) executables: Vec<&'static Path>,
    pub(crate) timeout: Duration,
    /// Normalization applied to both outputs before they are compared.
    pub(crate) mask: Option<Mask>,
    /// Files whose contents vary between runs. The native and afield runs need to agree only on their
    /// presence, type and mode.
    pub(crate) volatile: Vec<&'static str>,
    pub(crate) intent: Intent,
    dumps_core: bool,
    environment: Vec<(&'static str, &'static str)>,
    long_timers: Vec<&'static str>,
}

impl Case {
    fn new(body: Body) -> Self {
        Self {
            body,
            environment: Vec::new(),
            long_timers: Vec::new(),
            stdin: Stdin::Null,
            setup: String::new(),
            files: String::new(),
            tools: Vec::new(),
            paths: Vec::new(),
            programs: Vec::new(),
            executables: Vec::new(),
            timeout: Duration::from_mins(1),
            mask: None,
            volatile: Vec::new(),
            intent: Intent::default(),
            dumps_core: false,
        }
    }

    /// Creates a case that runs an `sh` script entirely on the node.
    pub fn guest(script: &str) -> Self {
        Self::new(Body::Guest {
            shell: "sh",
            script: script.to_owned(),
        })
    }

    /// Creates a case that runs a `bash` script entirely on the node.
    pub fn guest_bash(script: &str) -> Self {
        Self::new(Body::Guest {
            shell: "bash",
            script: script.to_owned(),
        })
        .tools(&["bash"])
    }

    /// Creates a case that runs an `sh` script at home; `$AF command` runs the command on the node.
    pub fn home(script: &str) -> Self {
        Self::new(Body::Home {
            shell: "sh",
            script: script.to_owned(),
        })
    }

    /// Creates a case that runs a `bash` script at home; `$AF command` runs the command on the node.
    pub fn home_bash(script: &str) -> Self {
        Self::new(Body::Home {
            shell: "bash",
            script: script.to_owned(),
        })
        .tools(&["bash"])
    }

    /// Creates a case that runs `programs/NAME.c` on the node.
    pub fn program(name: &'static str) -> Self {
        Self::new(Body::Program {
            name,
            is_static: false,
            arguments: Vec::new(),
        })
    }

    /// Creates a case that runs `programs/NAME.c`, linked statically, on the node.
    pub fn static_program(name: &'static str) -> Self {
        Self::new(Body::Program {
            name,
            is_static: true,
            arguments: Vec::new(),
        })
    }

    pub fn arguments(mut self, more: &[&'static str]) -> Self {
        if let Body::Program { arguments, .. } = &mut self.body {
            arguments.extend(more);
        }
        self
    }

    pub fn stdin(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.stdin = Stdin::Pipe(bytes.into());
        self
    }

    pub fn setup(mut self, script: &str) -> Self {
        self.setup = script.to_owned();
        self
    }

    /// Creates a text file in the working directory, before the setup script runs.
    pub fn file(mut self, name: &str, text: &str) -> Self {
        let text = text.strip_suffix('\n').unwrap_or(text);
        self.files += &format!("cat > {name} <<'END_OF_FILE'\n{text}\nEND_OF_FILE\n");
        self
    }

    pub fn tools(mut self, tools: &[&'static str]) -> Self {
        self.tools.extend(tools);
        self
    }

    /// Skips the case unless `path` exists.
    pub fn needs(mut self, path: &str) -> Self {
        self.paths.push(path.to_owned());
        self
    }

    /// Declares that the script raises its limit on core files.
    pub fn dumps_core(mut self) -> Self {
        self.dumps_core = true;
        self
    }

    /// Makes a program of `programs/` available to the script as `$BIN/name`.
    pub fn with_program(mut self, name: &'static str) -> Self {
        self.programs.push(name);
        self
    }

    /// Makes an executable available in `$BIN`. Home's user may be unable to read the target directory.
    pub fn with_executable(mut self, path: &'static str) -> Self {
        self.executables.push(Path::new(path));
        self
    }

    /// Sets a variable at home and on the node.
    pub fn env(mut self, name: &'static str, value: &'static str) -> Self {
        self.environment.push((name, value));
        self
    }

    /// Keeps the product's timers with these comma-separated names from ending.
    pub fn lengthen_timers(mut self, names: &'static str) -> Self {
        self.long_timers.push(names);
        self
    }

    pub fn seconds(mut self, seconds: u64) -> Self {
        self.timeout = Duration::from_secs(seconds);
        self
    }

    pub fn mask(mut self, mask: Mask) -> Self {
        self.mask = Some(mask);
        self
    }

    /// Expects the native run to exit with this status instead of 0.
    pub fn exits(mut self, status: i32) -> Self {
        self.intent.ended = Some(Ended::Exit(status));
        self
    }

    /// Expects a signal to kill the native run.
    pub fn killed_by(mut self, number: i32) -> Self {
        self.intent.ended = Some(Ended::Signal { number, core: false });
        self
    }

    /// Permits the native run to write to standard error, provided that the output contains `text`.
    pub fn stderr(mut self, text: &'static str) -> Self {
        self.intent.stderr = Some(text);
        self
    }

    /// Does not require the agent's event log to show a program on a node.
    pub fn no_guest(mut self) -> Self {
        self.intent.no_guest = true;
        self
    }

    /// Permits afield to move processes home on its own.
    pub fn comes_home(mut self) -> Self {
        self.intent.comes_home = true;
        self
    }

    /// Compares only presence, type and mode of a file whose bytes differ from run to run.
    pub fn volatile(mut self, path: &'static str) -> Self {
        self.volatile.push(path);
        self
    }
}

/// Runs a case natively and in `mode`, and panics with a report if the runs differ.
pub fn check(name: &str, case: &Case, mode: Mode) {
    check_with(name, case, mode, |_| (), |_| Vec::new());
}

/// Runs a test case natively and in `mode`, and panics if the runs differ. Calls `prepare` once the node is
/// running, and `inspect` at the end to collect additional failures.
pub fn check_with(
    name: &str,
    case: &Case,
    mode: Mode,
    prepare: impl FnOnce(&mut Arena),
    inspect: impl FnOnce(&Arena) -> Vec<String>,
) {
    require(&case.tools);
    case.paths.iter().for_each(|path| require(&[path]));
    if case.dumps_core && rustix::process::getrlimit(rustix::process::Resource::Core).maximum == Some(0) {
        afield_runner::missing("the hard limit on core files is 0");
    }

    let mut compiled = case.programs.clone();
    let mut is_static = false;
    if let Body::Program {
        name,
        is_static: linked,
        ..
    } = &case.body
    {
        compiled.push(name);
        is_static = *linked;
    }

    let mode = mode.for_comparison();
    let mut arena = Arena::new(mode);
    arena.environment.clone_from(&case.environment);
    for names in &case.long_timers {
        arena.lengthen_timers(names);
    }
    for program in compiled {
        programs::install(program, is_static, arena.bin());
    }
    for path in &case.executables {
        product::install(path, arena.bin(), path.file_name().expect("a file"));
    }

    let first = outcome(&mut arena, case, false);
    let second = match mode.place {
        Place::Native => outcome(&mut arena, case, false),
        Place::Embedded | Place::Tcp => {
            arena.start_node();
            prepare(&mut arena);
            outcome(&mut arena, case, true)
        }
    };
    if std::env::var_os("AFIELD_E2E_SHOW").is_some() {
        println!(
            "{name}: {}\n--- stdout\n{}--- stderr\n{}",
            first.ended,
            first.output(),
            first.message()
        );
    }
    let mut report = compare::differences(case, &first, &second);
    report.extend(case.intent.check_native(&first));
    if mode.place != Place::Native && second.ended != Ended::TimedOut {
        report.extend(case.intent.check_placement(&arena));
    }
    report.extend(inspect(&arena));
    let left = arena.finish();
    // A run that hung was killed and could not clean up.
    if first.ended != Ended::TimedOut && second.ended != Ended::TimedOut {
        report.extend(left);
    }
    if !report.is_empty() {
        let logs = arena.logs();
        panic!(
            "case {name}, {mode:?}: natively (-) and then (+)\n{}\n{logs}",
            report.join("\n")
        );
    }
}

fn outcome(arena: &mut Arena, case: &Case, is_afield: bool) -> Outcome {
    let prefix = if is_afield { arena.prefix() } else { Vec::new() };
    let bound = std::env::var("AFIELD_E2E_SECONDS")
        .ok()
        .map(|text| text.parse().expect("a number of seconds"));
    let mut job = Job::new(bound.map_or(case.timeout, |seconds| {
        case.timeout.min(Duration::from_secs(seconds))
    }));
    job.stdin = case.stdin.clone();
    job.environment.push(("BIN".into(), arena.bin().into()));
    match &case.body {
        Body::Guest { shell, script } => {
            // Reading the helpers would add to a guest's calls, so both runs do that only on demand.
            job.environment.push(("BASH_ENV".into(), "".into()));
            job.arguments = prefix;
            job.arguments
                .extend([(*shell).into(), "-c".into(), with_await(script.as_ref())]);
        }
        Body::Home { shell, script } => {
            let words: Vec<&str> = prefix.iter().map(|word| word.to_str().unwrap()).collect();
            let stop = if is_afield { STOP_AGENT } else { ":" };
            job.environment.push(("STOP_AGENT".into(), stop.into()));
            job.environment.push(("AF".into(), words.join(" ").into()));
            job.arguments = vec![(*shell).into(), "-c".into(), script.into()];
        }
        Body::Program { name, arguments, .. } => {
            job.arguments = prefix;
            job.arguments.push(arena.bin().join(name).into());
            job.arguments.extend(arguments.iter().map(Into::into));
        }
    }
    arena.run_fresh(&format!("{}{}", case.files, case.setup), &job)
}
