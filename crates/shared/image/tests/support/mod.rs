//! Moves a local process into a new pid namespace, as a node does with a guest.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use afield_image::{
    ExecArguments, Image, MappedFile, Pages, Restore, SKELETON, StoppedProcess, ThreadId, Tracking, capture,
    replace,
};
use afield_linux::Pid;
use afield_linux::ptrace::{self, Resume};

/// The ptrace options that a node uses.
const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACESECCOMP
    | libc::PTRACE_O_EXITKILL;

/// Timeout for every wait in these tests.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Maximum size of a memory chunk.
const PIECE_BYTES: usize = 1 << 20;

/// A temporary directory, removed on drop.
pub struct Directory(tempfile::TempDir);

impl Directory {
    pub fn create() -> Self {
        afield_runner::require_namespaces();

        Self(tempfile::tempdir().unwrap())
    }

    /// Compiles a C program from `tests/programs`.
    pub fn build(&self, name: &str) -> PathBuf {
        let source = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/programs")
            .join(name);
        let program = self.0.path().join(source.file_stem().unwrap());
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-pthread", "-o"]).arg(&program).arg(source);
        assert!(compiler.status().expect("a C compiler").success());
        program
    }
}

/// Polls `poll` until it returns a value. Panics on timeout.
pub fn await_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "{what}: waited in vain");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A running test program, moved or not, whose output goes to a file.
pub struct Running {
    /// The program's pid in the test's pid namespace.
    pub pid: Pid,
    output: PathBuf,
    /// The process spawned by the test. It is either the test program or, after a migration, the `unshare`
    /// command under which that program runs.
    child: Child,
    /// The standard input of the shell that started the migrated test program. The test holds this pipe open
    /// to keep the shell alive.
    _input: Option<ChildStdin>,
}

impl Running {
    /// Starts a program natively.
    pub fn start(directory: &Directory, command: &mut Command) -> Self {
        let output = directory.0.path().join("output");
        let file = || File::options().create(true).append(true).open(&output).unwrap();
        command.stdin(Stdio::null()).stdout(file()).stderr(file());
        let child = command.spawn().unwrap();
        Self {
            pid: Pid::of(&child),
            output,
            child,
            _input: None,
        }
    }

    /// Returns the program's output so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Waits until the test program has printed a line that begins with `start`.
    pub fn await_line(&self, start: &str) {
        await_some(&format!("line {start:?}"), || {
            self.output()
                .lines()
                .any(|line| line.starts_with(start))
                .then_some(())
        });
    }

    /// Waits for the program to exit successfully and returns its output.
    pub fn finish(mut self) -> String {
        let status = await_some("the program's end", || self.child.try_wait().unwrap());
        let output = self.output();
        assert!(status.success(), "{status}\n{output}");
        output
    }

    /// Like [`finish`](Self::finish), for a program that waits for `SIGTERM` so that it outlasts its moves.
    pub fn let_finish(self) -> String {
        self.await_line("ready");
        self.signal("-TERM");
        self.finish()
    }

    /// Waits until the program has computed for another 10 clock ticks.
    pub fn await_work(&self) {
        let user_ticks = || {
            let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap();
            stat.split(' ').nth(13).unwrap().parse::<u64>().unwrap()
        };
        let goal = user_ticks() + 10;
        await_some("CPU time", || (user_ticks() >= goal).then_some(()));
    }

    /// Sends a signal to the program. `name` is a `kill` option such as `-USR1`.
    pub fn signal(&self, name: &str) {
        let status = Command::new("sh")
            .args(["-c", &format!("kill {name} {}", self.pid)])
            .status();
        assert!(status.unwrap().success());
    }

    /// Simulates a migration by checkpointing the test program and restoring it in new namespaces.
    pub fn relocate(self, directory: &Directory) -> Self {
        self.relocate_as(directory, |_| {})
    }

    /// Checkpoints the test program and restores it in new namespaces. The callback `see` can inspect or
    /// modify the checkpoint before the restore.
    pub fn relocate_as(self, directory: &Directory, see: impl FnOnce(&mut Image)) -> Self {
        let held = StoppedProcess::stop(self.pid).unwrap();
        let mut image = held.capture();
        see(&mut image);
        let (moved, skeleton) = Self::enter_sandbox(directory, &image, self.output.clone());
        skeleton.fill(image, self.pid, held.threads.len());
        self.end(&held.threads);
        moved
    }

    /// Migrates the test program into new namespaces, copying its memory while it runs. `rounds` is the
    /// number of copying passes before the final stop. The callback `meanwhile` runs before the first pass.
    pub fn relocate_ahead(self, directory: &Directory, rounds: usize, meanwhile: impl FnOnce(&Self)) -> Self {
        let held = StoppedProcess::stop(self.pid).unwrap();
        let early = held.capture();
        let mut tracking = Tracking::begin(held.threads[0], &early).unwrap();
        held.release();
        let (moved, skeleton) = Self::enter_sandbox(directory, &early, self.output.clone());
        let mut restore = Restore::begin(skeleton.leader, early, &skeleton.files).unwrap();
        let fill = |mut pages: Pages| {
            let mut piece = Vec::new();
            while pages.next(PIECE_BYTES, &mut piece).unwrap() {
                restore.filler().fill(&piece).unwrap();
            }
        };
        meanwhile(&self);
        for _ in 0..rounds {
            fill(tracking.round().unwrap());
        }
        let held = StoppedProcess::stop(self.pid).unwrap();
        let mut image = held.capture();
        let mut pages = tracking.finish(&mut image).unwrap();
        let image = Image::decode(&image.encode().unwrap()).unwrap();
        let files: Vec<i32> = image
            .files
            .iter()
            .map(|file| restore.descriptor_of(file).unwrap_or(-1))
            .collect();
        restore.renew(image, &files).unwrap();
        let mut piece = Vec::new();
        while pages.next(PIECE_BYTES, &mut piece).unwrap() {
            restore.filler().fill(&piece).unwrap();
        }
        for thread in restore.finish().unwrap() {
            ptrace::detach(thread.outer, 0).unwrap();
        }
        self.end(&held.threads);
        moved
    }

    /// Starts a process in new namespaces, ready to have the checkpoint `image` restored into it. The process
    /// gets the pid saved in the checkpoint.
    fn enter_sandbox(directory: &Directory, image: &Image, output: PathBuf) -> (Self, Skeleton) {
        let program = directory.0.path().join("skeleton");
        if !program.exists() {
            // Execute a copy. Another test's child may inherit the writable descriptor, causing `ETXTBSY`.
            let source = program.with_extension("source");
            fs::write(&source, SKELETON).unwrap();
            let copied = Command::new("install").arg(&source).arg(&program).status();
            assert!(copied.unwrap().success());
        }
        let inner = image.threads[0].id;
        let (redirections, files) = open_files(image);
        // Setting `ns_last_pid` to one less gives the shell's next child the wanted pid.
        let script = format!(
            "{redirections}
             echo {} > /proc/sys/kernel/ns_last_pid
             {{ read go; exec {} < /dev/null; }} <&0 &
             exec 2> /dev/null
             wait $!",
            inner.get() - 1,
            quoted(program.as_os_str().as_bytes()),
        );
        let file = || File::options().append(true).open(&output).unwrap();
        let mut child = Command::new("unshare")
            .args([
                "--user",
                "--map-root-user",
                "--pid",
                "--mount-proc",
                "--fork",
                "bash",
                "-c",
                &script,
            ])
            .stdin(Stdio::piped())
            .stdout(file())
            .stderr(file())
            .spawn()
            .unwrap();
        let keeper = child.id() as i32;
        let outer = await_some("the skeleton", || {
            let shell = *children(Pid::from_raw(keeper)).first()?;
            children(shell).into_iter().find(|&pid| inner_id(pid) == inner)
        });
        let mut input = child.stdin.take().unwrap();
        let skeleton = Skeleton::stop(ThreadId { outer, inner }, files, || {
            input.write_all(b"go\n").unwrap()
        });
        let running = Self {
            pid: outer,
            output,
            child,
            _input: Some(input),
        };
        (running, skeleton)
    }

    /// Simulates a migration from home by restoring the test program in new namespaces. The original process
    /// becomes a shell that stands in for the deputy until `come_home` is called.
    pub fn depart(&self, directory: &Directory) -> Self {
        let held = StoppedProcess::stop(self.pid).unwrap();
        let image = held.capture();
        let script = format!("read go < {0}/go; . {0}/return", directory.0.path().display());
        let go = Command::new("mkfifo").arg(directory.0.path().join("go")).status();
        assert!(go.unwrap().success());
        let program = ExecArguments {
            path: b"/bin/bash".to_vec(),
            arguments: ["deputy", "-c", &script]
                .map(|text| text.as_bytes().to_vec())
                .to_vec(),
            environment: vec![b"DEPUTY=1".to_vec()],
        };
        let nowhere = ExecArguments {
            path: b"/nowhere".to_vec(),
            ..ExecArguments::default()
        };
        // A failed `replace` must leave the process unchanged.
        assert!(replace(&held.threads, &image, &[], &nowhere).is_err());
        let (moved, skeleton) = Self::enter_sandbox(directory, &image, self.output.clone());
        skeleton.fill(image.clone(), self.pid, held.threads.len());
        replace(&held.threads, &image, &[], &program).unwrap();
        ptrace::detach(self.pid, 0).unwrap();
        moved
    }

    /// Migrates the test program from the process `moved` back into its original process, `self`. The program
    /// must have left `self` through `depart`.
    pub fn come_home(&self, moved: Self, directory: &Directory) {
        let held = StoppedProcess::stop(moved.pid).unwrap();
        let image = held.capture();
        let (redirections, files) = open_files(&image);
        let program = quoted(&image.files[image.executable as usize].path);
        fs::write(
            directory.0.path().join("return"),
            format!("{redirections}exec {program}\n"),
        )
        .unwrap();
        let leader = ThreadId {
            outer: self.pid,
            inner: self.pid,
        };
        let go = || fs::write(directory.0.path().join("go"), "go\n").unwrap();
        let skeleton = Skeleton::stop(leader, files, go);
        skeleton.fill(image, moved.pid, held.threads.len());
        moved.end(&held.threads);
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap();
        for line in ["TracerPid:\t0", "NoNewPrivs:\t0", "Seccomp:\t0"] {
            assert!(status.contains(line), "{line}:\n{status}");
        }
    }

    fn end(mut self, threads: &[ThreadId]) {
        self.signal("-9");
        // The exit is reported only after the tracer has reaped the threads.
        let is_child = Pid::of(&self.child) == self.pid;
        for thread in threads.iter().skip(usize::from(is_child)).rev() {
            while ptrace::wait(thread.outer).is_ok_and(|status| libc::WIFSTOPPED(status)) {}
        }
        drop(self._input.take());
        let _ = self.child.wait();
    }
}

trait Captured {
    fn capture(&self) -> Image;
}

impl Captured for StoppedProcess {
    /// Checkpoints the stopped process. The result is encoded and decoded again, to exercise the wire format.
    fn capture(&self) -> Image {
        let mut image = capture(&self.threads, &self.sleepers).unwrap();
        afield_image::capture_signal_frames(self.threads[0].outer, &mut image).unwrap();
        Image::decode(&image.encode().unwrap()).unwrap()
    }
}

fn quoted(path: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(path).replace('\'', "'\\''"))
}

/// Returns shell commands that open an image's files, and the descriptor numbers they use.
fn open_files(image: &Image) -> (String, Vec<i32>) {
    let mut commands = String::new();
    let mut files = Vec::new();
    for (index, file) in image.files.iter().enumerate() {
        let MappedFile { path, writable, .. } = file;
        if file.memory {
            files.push(-1);
            continue;
        }
        let number = 100 + index as i32;
        let how = if *writable { "<>" } else { "<" };
        commands += &format!("exec {number}{how}{}\n", quoted(path));
        files.push(number);
    }
    (commands, files)
}

fn inner_id(tid: Pid) -> Pid {
    let status = fs::read_to_string(format!("/proc/{tid}/status")).unwrap();
    let ids = status
        .lines()
        .find_map(|line| line.strip_prefix("NSpid:"))
        .unwrap();
    ids.split_ascii_whitespace().last().unwrap().parse().unwrap()
}

/// A process stopped at its exec event.
struct Skeleton {
    leader: ThreadId,
    files: Vec<i32>,
}

impl Skeleton {
    /// Attaches to a process, calls `go` to trigger its `execve`, and waits for the exec event.
    fn stop(leader: ThreadId, files: Vec<i32>, go: impl FnOnce()) -> Self {
        let tid = leader.outer;
        ptrace::seize(tid, OPTIONS).unwrap();
        go();
        loop {
            let status = ptrace::wait(tid).unwrap();
            assert!(libc::WIFSTOPPED(status), "{status:x}");
            if status >> 16 == libc::PTRACE_EVENT_EXEC {
                return Self { leader, files };
            }
            ptrace::resume(tid, Resume::Run, 0).unwrap();
        }
    }

    /// Restores `image` into this stopped process, copying memory from the process with pid `source`, and
    /// resumes the restored threads.
    fn fill(self, image: Image, source: Pid, threads: usize) {
        let mut pages = Pages::new(source, &image).unwrap();
        let restore = Restore::begin(self.leader, image, &self.files).unwrap();
        let filler = restore.filler();
        let mut piece = Vec::new();
        while pages.next(PIECE_BYTES, &mut piece).unwrap() {
            filler.fill(&piece).unwrap();
        }
        let restored = restore.finish().unwrap();
        assert_eq!(restored.len(), threads);
        for thread in &restored {
            ptrace::detach(thread.outer, 0).unwrap();
        }
    }
}

fn children(pid: Pid) -> Vec<Pid> {
    let Ok(file) = File::open(format!("/proc/{pid}/task/{pid}/children")) else {
        return Vec::new();
    };
    let mut line = String::new();
    let _ = BufReader::new(file).read_line(&mut line);
    line.split_ascii_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}
