//! Terminal tests: a pseudo-terminal with an emulated screen, and a pair of them (native and afield) that
//! receive the same keys and must reach the same state.

use std::fs;
use std::io::{Read as _, Write as _};
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode as FileMode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcgetattr, tcgetpgrp, tcsetwinsize};

use crate::arena::{Arena, Job};
use crate::process::{Backoff, POLL_INTERVAL, Process, Watch};
use crate::run::Ended;
use crate::sys::{ChildSetup, prepare};
use crate::{Mode, Place, mask, programs, require};

/// Timeout for a screen to reach the expected state.
const BOUND: Duration = Duration::from_mins(1);

/// A terminal, and the job that was started on it.
pub struct Terminal {
    master: fs::File,
    screen: Arc<Mutex<vt100::Parser>>,
    reader: JoinHandle<()>,
    /// Closing this pipe stops the reader thread.
    reading: OwnedFd,
    child: Child,
    watch: Watch,
}

/// A snapshot of a terminal's visible state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The screen's text, attributes and cursor, as terminal output with escape sequences.
    formatted: Vec<u8>,
    /// A one-line description of the screen's size, cursor state and modes, such as alternate screen and
    /// mouse reporting.
    summary: String,
    /// The terminal's termios settings, formatted as text for comparison.
    modes: String,
}

impl Terminal {
    pub(crate) fn start(
        mut command: Command,
        surroundings: &ChildSetup,
        watch: &Watch,
        (rows, columns): (u16, u16),
    ) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)
            .expect("a pseudo-terminal can be had");
        grantpt(&master).expect("it is ours");
        unlockpt(&master).expect("it is ours");
        let name = ptsname(&master, Vec::new()).expect("it has a name");
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let slave = rustix::fs::open(name, flags, FileMode::empty()).expect("it can be opened");
        if let Some(user) = surroundings.user {
            let owner = rustix::fs::Uid::from_raw(user);
            rustix::fs::fchown(&slave, Some(owner), None).expect("root may");
        }
        tcsetwinsize(&master, size(rows, columns)).expect("it is a terminal");
        prepare(&mut command, surroundings);
        let stdio = || Stdio::from(slave.try_clone().expect("descriptors are left"));
        command.stdin(stdio()).stdout(stdio()).stderr(stdio());
        let program = command.get_program().to_owned();
        let child = command
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {program:?}: {error}"));
        // `command` also holds terminal descriptors, which would prevent a hangup.
        drop((command, slave));
        watch.add_session(child.id() as i32);
        let screen = Arc::new(Mutex::new(vt100::Parser::new(
            non_zero(rows),
            non_zero(columns),
            0,
        )));
        let master = fs::File::from(master);
        let from = master.try_clone().expect("descriptors are left");
        let to = Arc::clone(&screen);
        let pipe = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC);
        let (end, reading) = pipe.expect("descriptors are left");
        let output = watch.add_output();
        let reader = std::thread::spawn(move || read(from, &end, &to, &output));
        Self {
            master,
            screen,
            reader,
            reading,
            child,
            watch: watch.clone(),
        }
    }

    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Types `keys` on the terminal.
    pub fn keys(&self, keys: &str) {
        let typed = (&self.master).write_all(keys.as_bytes());
        typed.expect("a terminal takes a few keys");
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        self.parser()
            .screen_mut()
            .set_size(non_zero(rows), non_zero(columns));
        tcsetwinsize(&self.master, size(rows, columns)).expect("it is a terminal");
    }

    fn parser(&self) -> MutexGuard<'_, vt100::Parser> {
        self.screen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The text on the screen.
    pub fn text(&self) -> String {
        self.parser().screen().contents()
    }

    /// The text of the row with the cursor.
    pub fn row(&self) -> String {
        let parser = self.parser();
        let (row, _) = parser.screen().cursor_position();
        let (_, columns) = parser.screen().size();
        let mut rows = parser.screen().rows(0, columns.get());
        rows.nth(row.into()).unwrap_or_default()
    }

    /// Waits until a process in the terminal's POSIX session blocks reading from the terminal.
    #[track_caller]
    pub fn until_reading(&self) {
        let session = self.pid();
        let awaits = |process: &Process| process.session == session && process.is_reading_terminal();
        let found = self.watch.until_some(afield_runner::time_limit(BOUND), awaits);
        assert!(
            found.is_some(),
            "no process waits for keys:\n{}",
            self.watch.describe()
        );
    }

    /// Takes a snapshot of the terminal.
    pub fn snapshot(&self) -> Snapshot {
        let parser = self.parser();
        let screen = parser.screen();
        let (rows, columns) = screen.size();
        let (row, column) = screen.cursor_position();
        let summary = format!(
            "{rows}x{columns}, cursor {row},{column} hidden {}, alternate {}, keypad {}, cursor keys {}, paste {}, mouse {:?}",
            screen.hide_cursor(),
            screen.alternate_screen(),
            screen.application_keypad(),
            screen.application_cursor(),
            screen.bracketed_paste(),
            screen.mouse_protocol_mode(),
        );
        Snapshot {
            formatted: screen.contents_formatted().into_bytes(),
            summary,
            modes: self.modes(),
        }
    }

    /// Formats the terminal's termios settings.
    pub fn modes(&self) -> String {
        match tcgetattr(&self.master) {
            Ok(modes) => format!(
                "input {:x} output {:x} control {:x} local {:x} special {:?}",
                modes.input_modes.bits(),
                modes.output_modes.bits(),
                modes.control_modes.bits(),
                modes.local_modes.bits(),
                modes.special_codes,
            ),
            Err(errno) => format!("none: {errno}"),
        }
    }

    /// The terminal's foreground process group.
    pub fn foreground(&self) -> Option<i32> {
        tcgetpgrp(&self.master).ok().map(|group| group.as_raw_pid())
    }

    /// Waits until the screen contains `text`.
    #[track_caller]
    pub fn until(&self, text: &str) {
        let deadline = Instant::now() + afield_runner::time_limit(BOUND);
        while !self.text().contains(text) {
            if Instant::now() > deadline {
                let hint = self.watch.describe();
                self.watch.kill_all();
                panic!("waiting for {text:?}: the screen is\n{}\n{hint}", self.text());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Hangs up by closing the master side, then behaves like [`Terminal::wait`].
    pub fn hang_up(self) -> (Ended, Vec<String>) {
        drop(self.reading);
        let _ = self.reader.join();
        drop(self.master);
        wait_for(self.child, &self.watch)
    }

    /// Waits for the job to exit. Returns its status and a report of any leftovers.
    pub fn wait(self) -> (Ended, Vec<String>) {
        let outcome = wait_for(self.child, &self.watch);
        // Shown if the test fails.
        let screen = self.screen.lock().unwrap_or_else(PoisonError::into_inner);
        println!("{}; the screen was\n{}", outcome.0, screen.screen().contents());
        outcome
    }
}

fn non_zero(count: u16) -> NonZero<u16> {
    NonZero::new(count).expect("a terminal has rows and columns")
}

fn size(rows: u16, columns: u16) -> Winsize {
    Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

/// Copies output from the pseudo-terminal master `from` to the screen emulator `to`. Stops when the
/// terminal's slave side is closed, or when the test closes the pipe behind `end`.
fn read(mut from: fs::File, end: &OwnedFd, to: &Mutex<vt100::Parser>, output: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    loop {
        let mut polls = [
            PollFd::new(&from, PollFlags::IN),
            PollFd::new(end, PollFlags::empty()),
        ];
        if poll(&mut polls, None).is_err() {
            continue;
        }
        if !polls[1].revents().is_empty() {
            return;
        }
        let Ok(count @ 1..) = from.read(&mut buffer) else {
            return;
        };
        output.lock().unwrap().extend_from_slice(&buffer[..count]);
        let mut parser = to.lock().unwrap_or_else(PoisonError::into_inner);
        parser.process(&buffer[..count]);
    }
}

fn wait_for(mut child: Child, watch: &Watch) -> (Ended, Vec<String>) {
    let deadline = Instant::now() + afield_runner::time_limit(BOUND);
    let mut trouble = Vec::new();
    let ended = loop {
        if let Some(status) = child.try_wait().expect("the child is ours") {
            break status.into();
        }
        if Instant::now() > deadline {
            trouble.push(format!("does not end:\n{}", watch.describe()));
            watch.kill_all();
            let _ = child.wait();
            break Ended::TimedOut;
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let session = child.id() as i32;
    let left = watch.until_none(afield_runner::time_limit(BOUND), |process| {
        process.session == session
    });
    watch.forget_session(session);
    if !left.is_empty() {
        trouble.push(format!("processes left behind:\n{}", crate::process::list(&left)));
        left.iter().for_each(Process::kill);
    }
    (ended, trouble)
}

/// Normalizes output that varies between runs.
type Mask = fn(&[u8]) -> Vec<u8>;

/// The command and settings for both terminals of a [`Pair`].
#[derive(Clone, Debug)]
pub struct Session {
    command: Vec<String>,
    setup: String,
    programs: Vec<&'static str>,
    environment: Vec<(&'static str, &'static str)>,
    size: (u16, u16),
    /// Normalization applied to the screens before they are compared.
    mask: Mask,
    /// Whether the command runs at home, with only `$AF`-prefixed commands on the node.
    is_home: bool,
}

impl Session {
    /// Runs `command` on the node.
    pub fn guest(command: &[&str]) -> Self {
        Self {
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            setup: String::new(),
            programs: Vec::new(),
            environment: vec![("PS1", "$ "), ("TERM", "xterm"), ("SHELL", "/bin/bash")],
            size: (24, 80),
            mask: mask::numbers,
            is_home: false,
        }
    }

    /// Runs an interactive bash on the node.
    pub fn bash() -> Self {
        Self::guest(&["bash", "--norc", "--noprofile", "-i"])
    }

    /// Runs an interactive bash at home. Commands prefixed with `$AF` run on the node.
    pub fn home_bash() -> Self {
        Self {
            is_home: true,
            ..Self::bash()
        }
    }

    /// Sets a script that runs natively in the working directory before the command.
    pub fn setup(mut self, script: &str) -> Self {
        self.setup = script.to_owned();
        self
    }

    /// Makes a program of `programs/` available as `$BIN/name`.
    pub fn with_program(mut self, name: &'static str) -> Self {
        self.programs.push(name);
        self
    }

    /// Ignores the values of numbers when comparing screens.
    pub fn only_layout(mut self) -> Self {
        self.mask = mask::figures;
        self
    }

    pub fn variable(mut self, name: &'static str, value: &'static str) -> Self {
        self.environment.push((name, value));
        self
    }
}

/// Two terminals that run the same command, one natively and one in the mode under test.
pub struct Pair {
    pub arena: Arena,
    pub native: Terminal,
    pub afield: Terminal,
    folders: [PathBuf; 2],
    mask: Mask,
}

impl Pair {
    /// Starts the same command on two terminals, one natively and one under afield.
    pub fn open(mode: Mode, session: &Session, needs: &[&str]) -> Self {
        Self::open_with(mode, session, needs, |_| ())
    }

    /// Starts the same command on two terminals, one natively and one under afield. Calls `prepare` first,
    /// once the node is running.
    pub fn open_with(
        mode: Mode,
        session: &Session,
        needs: &[&str],
        prepare: impl FnOnce(&mut Arena),
    ) -> Self {
        require(needs);
        let mode = mode.for_comparison();
        let mut arena = Arena::new(mode);
        for program in &session.programs {
            programs::install(program, false, arena.bin());
        }
        if mode.place != Place::Native {
            arena.start_node();
            prepare(&mut arena);
        }
        // The names have equal length, so that screens that show them have the same layout.
        let folders = ["native", "afield"].map(|name| arena.work().join(name));
        for folder in &folders {
            arena.make_folder(folder);
            if !session.setup.is_empty() {
                arena.prepare(&format!("cd {}; {}", folder.display(), session.setup));
            }
        }
        let start = |is_afield: bool| {
            let prefix = if is_afield && mode.place != Place::Native {
                arena.prefix()
            } else {
                Vec::new()
            };
            let mut job = Job::new(BOUND);
            for (name, value) in &session.environment {
                job.environment.push((name.into(), value.into()));
            }
            job.environment.push(("BIN".into(), arena.bin().into()));
            if session.is_home {
                let words: Vec<_> = prefix.iter().map(|word| word.to_str().unwrap()).collect();
                job.environment.push(("AF".into(), words.join(" ").into()));
            } else {
                job.arguments = prefix;
            }
            job.arguments.extend(session.command.iter().map(Into::into));
            arena.open_terminal(&job, &folders[usize::from(is_afield)], session.size)
        };
        let (native, afield) = (start(false), start(true));
        Self {
            native,
            afield,
            arena,
            folders,
            mask: session.mask,
        }
    }

    /// Types `keys` on both the native and the afield terminal.
    pub fn keys(&self, keys: &str) {
        self.native.keys(keys);
        self.afield.keys(keys);
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        self.native.resize(rows, columns);
        self.afield.resize(rows, columns);
    }

    /// Waits until the native and afield terminals each have a process blocked reading from them.
    #[track_caller]
    pub fn until_reading(&self) {
        self.native.until_reading();
        self.afield.until_reading();
    }

    /// Waits until `program` is blocked in `select` or `poll` without a timeout, both natively and under afield.
    #[track_caller]
    pub fn until_ready(&self, program: &str) {
        let runs = |process: &Process| process.comm == program && !process.is_afield();
        let deadline = Instant::now() + afield_runner::time_limit(BOUND);
        let mut pace = Backoff::new();
        loop {
            let mut all = self.arena.watch().all();
            all.retain(runs);
            if all.len() == 2 && all.iter().all(Process::is_polling) {
                return;
            }
            if Instant::now() > deadline {
                let hint = self.arena.watch().describe();
                panic!("waiting for {program} to wait:\n{hint}{}", self.arena.logs());
            }
            pace.pause();
        }
    }

    /// Returns snapshots of the native and the afield terminal, with output that varies between runs masked.
    fn snapshots(&self) -> [Snapshot; 2] {
        let mut looks = [self.native.snapshot(), self.afield.snapshot()];
        let [native, afield] = &self.folders;
        let names = [native, afield].map(|folder| folder.to_str().unwrap().as_bytes());
        looks[1].formatted = mask::replace(&looks[1].formatted, names[1], names[0]);
        for look in &mut looks {
            look.formatted = (self.mask)(&look.formatted);
        }
        looks
    }

    /// Waits until the native and afield terminals contain `text` and are identical.
    #[track_caller]
    pub fn until(&self, text: &str) {
        self.until_that(&format!("{text:?}"), |terminal| terminal.text().contains(text));
    }

    /// Waits until the native and afield terminals are identical and the cursor's line reads `row`.
    #[track_caller]
    pub fn until_row(&self, row: &str) {
        self.until_that(&format!("a row {row:?}"), |terminal| {
            terminal.row().trim_end() == row.trim_end()
        });
    }

    /// Waits until the native and afield terminals contain `text`, ignoring other differences.
    #[track_caller]
    pub fn until_both(&self, text: &str) {
        self.native.until(text);
        self.afield.until(text);
    }

    /// Waits until the native and afield terminals satisfy `holds` and are identical.
    #[track_caller]
    pub fn until_that(&self, what: &str, holds: impl Fn(&Terminal) -> bool) {
        let deadline = Instant::now() + afield_runner::time_limit(BOUND);
        let mut pace = Backoff::new();
        loop {
            // Test the condition first. Snapshots from before the awaited output would be trivially equal.
            let is_reached = holds(&self.native) && holds(&self.afield);
            let [native, afield] = self.snapshots();
            if is_reached && native == afield {
                return;
            }
            if Instant::now() > deadline {
                let report = self.report(&native, &afield);
                let hint = self.arena.watch().describe();
                self.arena.watch().kill_all();
                panic!("waiting for {what}: {report}\n{hint}{}", self.arena.logs());
            }
            pace.pause();
        }
    }

    fn report(&self, native: &Snapshot, afield: &Snapshot) -> String {
        let mut report = String::new();
        for (name, terminal, look) in [("natively", &self.native, native), ("then", &self.afield, afield)] {
            report += &format!(
                "\n--- {name}: {}\n{}\n{}\n",
                look.summary,
                look.modes,
                terminal.text()
            );
        }
        if native != afield {
            report += &format!(
                "--- formatted\n-{}\n+{}\n",
                native.formatted.escape_ascii(),
                afield.formatted.escape_ascii()
            );
        }
        report
    }

    /// Types the command line `keys` at the shell prompt of the native and afield terminals, and waits until
    /// both show `text`. Choose a `text` that appears only in the command's output.
    #[track_caller]
    pub fn line(&self, keys: &str, text: &str) {
        self.until_row("$");
        self.keys(keys);
        self.keys("\r");
        self.until(text);
    }

    /// Waits for the native job and the afield job to exit. Panics if their statuses differ or they leave
    /// anything behind.
    #[track_caller]
    pub fn end(self) -> Ended {
        self.finish(Terminal::wait)
    }

    /// Hangs up the native and afield terminals, then waits for both jobs and compares them as [`Pair::end`]
    /// does.
    #[track_caller]
    pub fn hang_up(self) -> Ended {
        self.finish(Terminal::hang_up)
    }

    #[track_caller]
    fn finish(mut self, wait: fn(Terminal) -> (Ended, Vec<String>)) -> Ended {
        let screens = [&self.native, &self.afield].map(|terminal| Arc::clone(&terminal.screen));
        let (native, mut report) = wait(self.native);
        let (afield, trouble) = wait(self.afield);
        report.extend(trouble);
        // Processes that were hung up, for example by a terminal multiplexer, may take a while to exit.
        if self.arena.agent().is_some() {
            self.arena.wait_for_orphans();
        }
        report.extend(self.arena.finish());
        if native != afield {
            report.push(format!("natively {native}, then {afield}"));
        }
        let [native_text, afield_text] = screens.map(|screen| {
            let parser = screen.lock().unwrap_or_else(PoisonError::into_inner);
            parser.screen().contents()
        });
        let logs = self.arena.logs();
        assert!(
            report.is_empty(),
            "{}\n--- natively\n{native_text}\n--- then\n{afield_text}\n{logs}",
            report.join("\n")
        );
        native
    }

    /// Returns the working directories of the native run and the afield run, in that order.
    pub fn folders(&self) -> &[PathBuf; 2] {
        &self.folders
    }
}
