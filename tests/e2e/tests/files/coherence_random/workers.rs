//! Worker processes (`programs/coherence.c`) at home and on two nodes, each with a command channel.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Job, Running};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};

/// Timeout for a worker's reply.
const BOUND: Duration = Duration::from_mins(1);

/// The machine on which a test process performs its file operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    Home,
    Embedded,
    Tcp,
    /// Like `Tcp`, and the job owns the tree.
    Owner,
}

/// The channel through which the test tells a worker process which file operations to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// The worker reads its commands from a FIFO.
    Fifo,
    /// The worker polls a FIFO before reading it.
    Poll,
    /// The worker reads its commands from a Unix socket.
    Socket,
    /// The worker waits for a signal, then reads its command from a file.
    Signal,
}

impl Channel {
    fn name(self) -> &'static str {
        match self {
            Self::Fifo => "fifo",
            Self::Poll => "poll",
            Self::Socket => "socket",
            Self::Signal => "signal",
        }
    }
}

/// A process that executes file operations on command.
pub struct Worker {
    pub site: Site,
    pub channel: Channel,
    job: Running,
    to: File,
    from: File,
    /// Reply bytes received but not yet consumed.
    received: Vec<u8>,
}

impl Worker {
    /// Sends one command to the worker.
    pub fn send_command(&mut self, line: &str) {
        if self.channel == Channel::Signal {
            let mut bytes = [0; 256];
            bytes[..line.len()].copy_from_slice(line.as_bytes());
            bytes[line.len()] = b'\n';
            self.to.write_all_at(&bytes, 0).expect("the file is ours");
            self.signal();
        } else {
            self.send(&format!("{line}\n"));
        }
    }

    /// Sends raw lines to the worker. Not supported with `Channel::Signal`.
    pub fn send(&mut self, lines: &str) {
        self.to
            .write_all(lines.as_bytes())
            .unwrap_or_else(|error| panic!("a worker {:?} is gone: {error}", self.site));
    }

    fn signal(&self) {
        let pid = Pid::from_raw(self.job.pid()).expect("a pid");
        kill_process(pid, Signal::USR1).expect("it is alive");
    }

    /// Waits for the worker's next reply line.
    pub fn answer(&mut self) -> String {
        let deadline = Instant::now() + BOUND;
        loop {
            if let Some(end) = self.received.iter().position(|&byte| byte == b'\n') {
                let line = self.received.drain(..=end).collect::<Vec<_>>();
                return String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let left = Timespec {
                tv_sec: left.as_secs() as i64,
                tv_nsec: left.subsec_nanos().into(),
            };
            let mut polls = [PollFd::new(&self.from, PollFlags::IN)];
            let ready = poll(&mut polls, Some(&left));
            assert!(
                ready != Ok(0),
                "{:?} {:?} does not answer",
                self.site,
                self.channel
            );
            let mut bytes = [0; 1 << 14];
            match self.from.read(&mut bytes) {
                Ok(0) => panic!("a worker {:?} has ended", self.site),
                Ok(count) => self.received.extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("a worker {:?} is gone: {error}", self.site),
            }
        }
    }

    /// Sends a command to the worker and returns its reply.
    pub fn ask(&mut self, line: &str) -> String {
        self.send_command(line);
        self.answer()
    }

    /// Asks the worker to exit and waits for it.
    fn end(mut self) {
        match self.channel {
            Channel::Signal => {
                self.to.set_len(0).expect("the file is ours");
                self.signal();
            }
            Channel::Socket => {
                let socket = UnixStream::from(std::os::fd::OwnedFd::from(self.to));
                socket.shutdown(std::net::Shutdown::Write).expect("connected");
                self.to = File::from(std::os::fd::OwnedFd::from(socket));
            }
            Channel::Fifo | Channel::Poll => {
                self.to = File::open("/dev/null").expect("there is one");
            }
        }
        self.job.wait().expect_exit(0);
    }
}

/// A group of test processes that perform file operations in one shared directory.
pub struct Fleet {
    pub workers: Vec<Worker>,
    /// The parent of the directories in which the worker processes perform their file operations.
    base: PathBuf,
}

impl Fleet {
    /// Starts workers that share the test's subdirectory `name`. `remote` is the address of the node that is
    /// reached by TCP.
    pub fn start(arena: &Arena, name: &str, kinds: &[(Site, Channel)], remote: &str) -> Self {
        let folder = arena.work().join(name);
        let count = kinds.len();
        arena.prepare(&format!(
            "mkdir {name} {name}/tree {name}/messages {name}/channels
cd {name}
for i in $(seq 0 {last}); do
    mkfifo channels/$i.in channels/$i.out
    : > channels/$i.file
    for k in $(seq 0 {last}); do mkfifo messages/$i.$k; done
done
chmod 777 channels",
            last = count - 1
        ));
        let workers = kinds
            .iter()
            .enumerate()
            .map(|(number, &(site, channel))| start(arena, &folder, number, count, site, channel, remote))
            .collect();
        Self {
            workers,
            base: folder.join("tree"),
        }
    }

    /// Moves all workers to a fresh directory and runs the `setup` operations there.
    pub fn begin(&mut self, name: &str, setup: &[String]) {
        for worker in &mut self.workers {
            for line in ["leave", "@leave"] {
                worker.ask(line);
            }
        }
        self.remove(name);
        let maker = &mut self.workers[0];
        assert_eq!(maker.ask(&format!("mkdir {name}")), "0");
        for worker in &mut self.workers {
            for line in ["round", "@round"] {
                assert_eq!(worker.ask(&format!("{line} {name}")), "0", "{:?}", worker.site);
            }
        }
        for line in setup {
            self.workers[0].ask(line);
        }
    }

    fn remove(&self, name: &str) {
        let path = self.base.join(name);
        if !path.exists() {
            return;
        }
        if fs::remove_dir_all(&path).is_err() {
            // A worker has removed permissions.
            let mut command = std::process::Command::new("chmod");
            command.args(["-R", "u+rwx"]).arg(&path);
            assert!(command.status().expect("chmod runs").success());
            fs::remove_dir_all(&path).expect("it is ours now");
        }
    }

    /// Stops all workers.
    pub fn end(self) {
        for worker in self.workers {
            worker.end();
        }
    }
}

fn open_read_write(path: &Path) -> File {
    let file = File::options().read(true).write(true).open(path);
    file.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn start(
    arena: &Arena,
    folder: &Path,
    number: usize,
    count: usize,
    site: Site,
    channel: Channel,
    remote: &str,
) -> Worker {
    let place = |name: &str| folder.join(format!("channels/{number}.{name}"));
    let mut job = Job::new(Duration::from_hours(24));
    let program = arena.bin().join("afield");
    match site {
        Site::Home => {}
        Site::Embedded => job.arguments.extend([program.into(), "run".into(), "--".into()]),
        Site::Tcp => job.arguments.extend([
            program.into(),
            "run".into(),
            "--on".into(),
            remote.into(),
            "--".into(),
        ]),
        Site::Owner => {
            job.arguments.extend([
                program.into(),
                "run".into(),
                "--own".into(),
                folder.join("tree").into(),
            ]);
            job.arguments.extend(["--on", remote, "--"].map(Into::into));
        }
    }
    let input = match channel {
        Channel::Fifo | Channel::Poll => place("in"),
        Channel::Socket => place("socket"),
        Channel::Signal => place("file"),
    };
    let listener = (channel == Channel::Socket).then(|| {
        let listener = UnixListener::bind(&input).expect("a short path");
        fs::set_permissions(&input, fs::Permissions::from_mode(0o777)).expect("it is ours");
        listener
    });
    let script = "cd \"$0\"; exec \"$@\"";
    job.arguments.extend(["sh", "-c", script].map(Into::into));
    job.arguments.push(folder.join("tree").into());
    job.arguments.push(arena.bin().join("coherence").into());
    job.arguments.push(channel.name().into());
    job.arguments.extend([input.clone().into(), place("out").into()]);
    job.arguments
        .extend([number.to_string().into(), count.to_string().into()]);
    let (to, from) = match &listener {
        None => (open_read_write(&input), open_read_write(&place("out"))),
        Some(_) => (open_read_write(&place("file")), open_read_write(&place("out"))),
    };
    let running = arena.start(&job);
    let (to, from) = match listener {
        None => (to, from),
        Some(listener) => {
            let (socket, _) = listener.accept().expect("it connects");
            let copy = socket.try_clone().expect("a descriptor");
            let file = |socket| File::from(std::os::fd::OwnedFd::from(socket));
            (file(socket), file(copy))
        }
    };
    let mut worker = Worker {
        site,
        channel,
        job: running,
        to,
        from,
        received: Vec::new(),
    };
    assert_eq!(worker.answer(), "ready");
    worker
}
