//! Nodes reached through a login: ssh, or any command whose standard streams lead to a shell on a Linux
//! machine (`docker exec -i`, `kubectl exec -i`, `srun`).
//!
//! Nothing needs to be installed remotely. This executable is copied there once, and the streams are then
//! connected to a node daemon running under that account. Home and node exchange keys over this channel,
//! which is as secure as the command. It then carries the same protocol as a TCP connection and is
//! re-established in the same way if lost.
//!
//! The remote side runs one `sh` bootstrap script, passed to ssh as an argument and to other commands on
//! standard input. The script prefixes its lines with `MARK` to distinguish them from other login output:
//!
//! | line | meaning |
//! |---|---|
//! | `shell` | the script has started |
//! | `send` | the executable is missing; home must send it |
//! | `send gzip` | like `send`, but home sends a line with the compressed size, then the compressed bytes |
//! | `key` and a fingerprint | the node's key |
//! | `ready` and a locator | the link protocol follows; a reconnection finds the same daemon by the locator |
//! | `report` | the task's output follows, such as that of `afield doctor --json` |
//! | a keyword known to `explained`, and details | the bootstrap failed for this reason |

pub mod askpass;
pub mod credentials;
pub mod messages;
mod program;
pub mod routes;
pub mod ssh;
pub mod waiters;

use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use afield_home_sys::daemon;
use afield_link::devices::GPU_VARIABLES;
use afield_link::secure::Fingerprint;
use afield_linux::Timer;
use afield_proto::place::Shell;
use rustix::process::Signal;

use messages::Messages;
use program::Executable;

/// Prefix of each line printed by the shell script that starts afield on a node. It distinguishes those lines
/// from other login output.
const MARK: &str = "afield-bootstrap ";

const ELSEWHERE: &str = "the login has reached another machine";

/// Timeout for each line of output from the script that starts a node.
///
/// A configured login command such as `srun` may wait in a batch queue. Its first line therefore has no
/// timeout while an afield command still waits for the node.
pub const LOGIN_TIME_MAX: Duration = Duration::from_mins(1);

/// Lets tests shorten that for a login's first line.
const SHELL_TIME_MAX: Timer = Timer::new("login", LOGIN_TIME_MAX, Duration::from_secs(2));

/// Timeout for a purge, which may have to delete hundreds of thousands of files.
const PURGE_TIME_MAX: Duration = Duration::from_mins(30);

/// Timeout for a login that has shown the user a link.
const VISIT_TIME_MAX: Duration = Duration::from_mins(10);

/// Polling interval while logging in to a node. Each poll shows the user any new output from the login
/// command, and checks whether the login is still needed.
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Time that a cancelled login command, such as `srun`, gets to withdraw its batch request before it is
/// killed.
pub const TERMINATE_TIME_MAX: Duration = Duration::from_secs(5);

/// Timeout for each step in uploading the afield executable to a node. It applies to writing each chunk, and
/// to waiting for the node to confirm the upload.
const COPY_TIME_MAX: Duration = Duration::from_mins(1);

/// Minimum upload rate for the executable. A slower upload times out.
const SLOWEST_BYTES_PER_SECOND: u64 = 16 << 10;

/// Maximum number of bytes of unrelated output, such as a login banner, accepted before a line from the
/// script that starts the node.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Maximum size of the output of `afield doctor` on a node.
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// Number of bytes of the afield executable to upload to a node between progress reports.
const PIECE_BYTES: usize = 64 << 10;

/// The variables that make `srun` label or redirect the streams that carry the link, or start the shell without a `PATH`.
const SRUN_VARIABLES: [&str; 9] = [
    "SLURM_EXPORT_ENV",
    "SRUN_EXPORT_ENV",
    "SLURM_LABELIO",
    "SLURM_STDINMODE",
    "SLURM_STDOUTMODE",
    "SLURM_STDERRMODE",
    "SRUN_INPUT",
    "SRUN_OUTPUT",
    "SRUN_ERROR",
];

/// The shell script that starts afield on a node. It will be enclosed in single quotes, so it contains none.
/// It also avoids characters that a login shell other than `sh` might interpret.
///
/// `@MACHINE@`, `@HASH@` and `@SIZE@` are replaced by the executable's architecture, hash and size, and `@TASK@` by the command for a
/// [`Task`]. Machines that share the directory may install at the same time. None replaces a valid copy, which on
/// NFS would crash the daemon that another runs from it.
const SCRIPT: &str = r#"LC_ALL=C; export LC_ALL; umask 077;
say() { echo "afield-bootstrap $*"; }; say shell;
m="$(uname -s) $(uname -m)"; [ "$m" = "Linux @MACHINE@" ] || { say machine "$m"; exit 0; };
command -v sha256sum > /dev/null || { say tool sha256sum; exit 0; };
d="${XDG_CACHE_HOME:-$HOME/.cache}/afield"; mkdir -p "$d" 2> /dev/null;
[ -d "$d" ] && [ -w "$d" ] || { say cache "$d"; exit 0; };
f="$d/node-@HASH@"; sum() { sha256sum 2> /dev/null < "$1" | cut -c 1-64; };
if [ -f "$f" ] && [ "$(sum "$f")" = @HASH@ ]; then :; else
t="$f.$(uname -n).$$"; if command -v gzip > /dev/null; then
say send gzip; read -r n; head -c "$n" | gzip -dc > "$t" 2> /dev/null;
else say send; head -c @SIZE@ > "$t" 2> /dev/null;
fi || { rm -f "$t"; say room "$d"; exit 0; };
[ "$(sum "$t")" = @HASH@ ] || { rm -f "$t"; say copy "$d"; exit 0; };
chmod 700 "$t"; ln "$t" "$f" 2> /dev/null || [ "$(sum "$f")" = @HASH@ ] || mv -f "$t" "$f" || { rm -f "$t"; say cache "$d"; exit 0; };
rm -f "$t"; fi;
"$f" version > /dev/null 2>&1 || { rm -f "$f"; say execute "$d"; exit 0; };
@TASK@"#;

/// The command that a login runs on the node.
#[derive(Debug, Clone, Copy)]
pub enum Task<'a> {
    /// Connects the home with this key to the account's daemon, or to the one with this locator. See [`Bootstrap::finish`].
    Bridge(Fingerprint, Option<&'a str>),
    /// Runs `afield doctor`, which needs neither a daemon nor a sandbox. See [`Bootstrap::report`].
    Doctor,
    /// Removes what logins of the home with this key have left there. Its result is a [report](Bootstrap::report).
    Purge(Fingerprint),
    /// Serves that home's requests about detached jobs. See [`Bootstrap::into_stream`].
    Detached(Fingerprint),
}

/// Explains to the user why afield could not be started on a node. `line` is the error line that afield's
/// startup script printed there.
fn explained(line: &str) -> String {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    match word {
        "machine" => format!(
            "its machine is {rest}, which is unsupported: both sides need Linux on {}, because a node runs home's \
             programs unchanged; use another machine",
            afield_linux::arch::NAME.replace('_', "-")
        ),
        "tool" => format!(
            "it has no `{rest}`, which is needed to verify the copy of this program: install coreutils or busybox"
        ),
        "cache" => format!(
            "{rest} cannot be created or written there: set XDG_CACHE_HOME in that account's environment to a writable directory"
        ),
        "room" => format!(
            "{rest} has no space for a copy of this program: free some, or set XDG_CACHE_HOME in that account's environment"
        ),
        "copy" => format!("the copy of this program in {rest} is corrupt: try again"),
        "execute" => format!(
            "a program in {rest} cannot be executed there (is it mounted `noexec`?): set XDG_CACHE_HOME in that account's \
             environment to a directory where it can"
        ),
        "elsewhere" => {
            let (this, its) = rest.split_once(' ').unwrap_or((rest, "another"));
            format!(
                "{ELSEWHERE}: {this} instead of {its}; if that lasts, give ssh the address of {its} as `HostName`"
            )
        }
        "failed" => format!("it failed to start there: {rest}"),
        _ => format!("an unexpected answer: {line}"),
    }
}

/// The reason why starting a node through ssh or another login command failed.
#[derive(Debug)]
pub struct Refusal {
    /// A message that says why logging in to the node failed, and may suggest a remedy.
    pub why: String,
    /// True if logging in to the node failed because ssh must prompt the user.
    pub needs_prompt: bool,
    /// True if the ssh server has rejected the credentials.
    pub is_rejected: bool,
}

impl Refusal {
    /// Describes a login that has missed the machine with the session.
    pub fn elsewhere(detail: &str) -> Self {
        format!("{ELSEWHERE}, and {detail}").into()
    }

    /// Returns whether the login has worked, but not on the machine that has the session.
    pub fn is_elsewhere(&self) -> bool {
        self.why.starts_with(ELSEWHERE)
    }
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self {
            why,
            needs_prompt: false,
            is_rejected: false,
        }
    }
}

/// Upload progress callback, called with the bytes sent and the total.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// A callback that is given a login command's output periodically while the login is in progress. An error
/// cancels the login.
type Poll<'a> = &'a dyn Fn(&Messages) -> Result<(), String>;

/// A callback that explains why logging in to a node failed. Its argument is the last output of ssh or
/// whichever command was used.
type Failed = Box<dyn Fn(&str) -> Refusal + Send>;

/// A command, such as ssh, that is ready to log in to a node and then carry home's connection to it. The
/// command is killed when the thread that spawned it exits, so that thread must live as long as the agent.
pub struct Login {
    command: Command,
    stream: TcpStream,
    program: Executable,
    /// The shell script that starts afield on the node, to be written to the login command's standard input.
    /// Empty if the command gets the script as an argument.
    script: String,
    name: String,
    failed: Failed,
}

/// A connection to a node daemon through a login.
#[derive(Debug)]
pub struct Bridge {
    pub stream: TcpStream,
    pub daemon: Daemon,
}

/// The node daemon that a login has reached.
#[derive(Debug, Clone)]
pub struct Daemon {
    /// The fingerprint of its key, which belongs to the account.
    pub key: Fingerprint,
    /// Lets a later login find the same daemon. Its first two fields are the machine's name and boot id.
    pub locator: String,
}

impl Daemon {
    /// Returns whether both run in the same account of the same machine.
    pub fn is_beside(&self, other: &Self) -> bool {
        let [one, another] = [self, other].map(|it| it.locator.split(':').take(2));
        self.key == other.key && one.eq(another)
    }
}

/// A connection to a remote shell, used to upload afield and start the node's daemon. Afterwards, the same
/// connection carries the traffic between home and the node.
pub struct Bootstrap {
    stream: TcpStream,
    program: Executable,
    failed: Failed,
    pub messages: Messages,
}

fn variable<'a>(environment: &'a [Vec<u8>], name: &str) -> Option<&'a [u8]> {
    let mut entries = environment.iter();
    entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Builds a command that runs `program` with the job's `environment`. The program is looked up in the job's
/// `PATH`.
fn user_command(program: &str, environment: &[Vec<u8>]) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    for pair in environment {
        if let Some(end) = pair.iter().position(|byte| *byte == b'=') {
            command.env(
                OsStr::from_bytes(&pair[..end]),
                OsStr::from_bytes(&pair[end + 1..]),
            );
        }
    }

    // Launchers pass on their environment, and the node would take home's values for its allocation.
    for (_, name) in GPU_VARIABLES {
        command.env_remove(name);
    }
    askpass::install(&mut command);
    command
}

/// Returns the bridge's arguments for a daemon that serves only logins with this `identity` and these `options`.
fn apart(identity: impl Hash, options: &str) -> io::Result<String> {
    // They pass through two shells.
    let options = options.replace('"', "");
    if let Some(letter) = options
        .chars()
        .find(|&letter| letter.is_control() || r"'`$\!".contains(letter))
    {
        return Err(io::Error::other(format!(
            "remove {letter:?} from the node's `options`"
        )));
    }

    let mut hasher = DefaultHasher::new();
    (identity, &options).hash(&mut hasher);
    Ok(format!(
        r#"--apart {:016x} --limits="{options}""#,
        hasher.finish()
    ))
}

impl Login {
    /// Prepares to start a node through a user-configured command, such as `srun`. The command must connect
    /// its standard streams to a shell on the node.
    pub fn by_shell(shell: &Shell, environment: &[Vec<u8>], task: Task) -> io::Result<Self> {
        let program = Executable::own()?;
        // Two commands may reach different machines that have the same files and host name.
        let apart = apart((&shell.words, shell.instance), &shell.options)?;
        let script = program.script(task, &apart) + "\n";
        let (name, arguments) = shell
            .words
            .split_first()
            .ok_or_else(|| io::Error::other("the node's command is empty"))?;
        let mut command = user_command(name, environment);
        command.args(arguments);
        command.env("AFIELD_INSTANCE", shell.instance.to_string());
        // Without this variable or `--unbuffered`, srun holds back partial lines and the link stalls.
        command.env("SLURM_UNBUFFEREDIO", "1");
        for name in SRUN_VARIABLES {
            command.env_remove(name);
        }

        let shown = abbreviated(shell);
        let failed = move |words: &str| shell_failed(&shown, words);
        Self::new(command, program, script, task, Box::new(failed))
    }

    fn new(
        mut command: Command,
        program: Executable,
        script: String,
        task: Task,
        failed: Failed,
    ) -> io::Result<Self> {
        let (ours, theirs) = connected_pair()?;
        let input: OwnedFd = theirs.into();
        let output = input.try_clone()?;
        command
            .stdin(Stdio::from(input))
            .stdout(Stdio::from(output))
            .stderr(Stdio::piped());

        let signal = match task {
            Task::Bridge(..) | Task::Detached(_) => Signal::KILL,
            // After an interrupt, nothing else would withdraw a launcher's request.
            Task::Doctor | Task::Purge(_) => Signal::TERM,
        };
        daemon::end_with_starter(&mut command, signal.as_raw());

        Ok(Self {
            name: command.get_program().to_string_lossy().into_owned(),
            command,
            stream: ours,
            program,
            script,
            failed,
        })
    }

    /// Spawns the command, such as ssh, that logs in to the node. The script that starts afield there is
    /// written to the command's standard input, unless it was passed as an argument.
    pub fn start(mut self) -> io::Result<(Child, Bootstrap)> {
        let name = &self.name;
        let mut child = self.command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(match name.as_str() {
                "ssh" => "there is no program `ssh` in PATH: install OpenSSH's client".to_owned(),
                _ => format!("there is no program `{name}` in PATH"),
            }),
            _ => io::Error::new(error.kind(), format!("{name}: {error}")),
        })?;
        let messages = Messages::default();
        if let Some(stderr) = child.stderr.take() {
            messages.collect(stderr, name)?;
        }
        // The script fits in any socket buffer. If the write fails, the command's output explains why.
        let _ = self.stream.write_all(self.script.as_bytes());
        let copying = Bootstrap {
            stream: self.stream,
            program: self.program,
            failed: self.failed,
            messages,
        };
        Ok((child, copying))
    }
}

/// Formats the login command for messages to the user, showing only its first line.
pub fn abbreviated(shell: &Shell) -> String {
    let command = shell.to_string();
    match command.split_once('\n') {
        Some((first, _)) => format!("{first} ..."),
        None => command,
    }
}

/// Builds the error for a login command that exited without starting a shell. The error quotes the last lines
/// of `words`, the command's output.
fn shell_failed(command: &str, words: &str) -> Refusal {
    let why = match last_lines(words) {
        shown if shown.is_empty() => format!("`{command}` exited silently and gave no shell"),
        shown => format!("`{command}` gave no shell: {shown}"),
    };
    Refusal {
        is_rejected: ssh::is_denial(words),
        ..why.into()
    }
}

fn timed_out(messages: &Messages) -> String {
    match last_lines(&messages.since(0).0.join("\n")) {
        last if last.is_empty() => "the login timed out".to_owned(),
        last => format!("the login timed out: {last}"),
    }
}

fn last_lines(words: &str) -> String {
    let lines: Vec<&str> = words
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !messages::is_advice(line))
        .collect();
    lines[lines.len().saturating_sub(2)..].join("; ")
}

/// Like `socketpair`, but creates loopback TCP sockets, because connections to nodes use TCP. If another
/// process connects to the temporary listener, it is recognized by its source address and rejected.
fn connected_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let ours = TcpStream::connect(listener.local_addr()?)?;
    let expected = ours.local_addr()?;
    loop {
        let (theirs, address) = listener.accept()?;
        if address == expected {
            ours.set_nodelay(true)?;
            theirs.set_nodelay(true)?;
            return Ok((ours, theirs));
        }
    }
}

impl Bootstrap {
    /// Waits until the login command has started a shell on the remote machine. `poll` is called periodically
    /// and can end the wait.
    pub fn await_shell(&mut self, deadline: Option<Instant>, poll: Poll<'_>) -> Result<(), Refusal> {
        match self.line(deadline, poll)?.as_str() {
            "shell" => Ok(()),
            other => Err(explained(other).into()),
        }
    }

    /// Like [`await_shell`](Self::await_shell) for an ssh whose messages `poll` shows to the user.
    pub fn await_attended_shell(&mut self, poll: Poll<'_>) -> Result<(), Refusal> {
        let began = Instant::now();
        self.await_shell(Some(began + VISIT_TIME_MAX), &|messages| match began.elapsed()
            < SHELL_TIME_MAX.get()
            || messages.has_link()
        {
            true => poll(messages),
            false => Err(timed_out(messages)),
        })
    }

    /// Uploads the afield executable if needed, and returns the script's next line.
    fn install(&mut self, progress: Progress<'_>) -> Result<String, Refusal> {
        let mut line = self.line_within(LOGIN_TIME_MAX)?;
        if let "send" | "send gzip" = line.as_str() {
            // If the upload fails, the script's next line gives the reason.
            let bytes = self.copy(line != "send", progress).unwrap_or(0);
            // Much of the data may still be in flight.
            let arrives = Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
            line = self.line_within(COPY_TIME_MAX + arrives)?;
        }
        Ok(line)
    }

    fn await_task(&mut self) -> Result<(), Refusal> {
        match self.install(&|_, _| {})?.as_str() {
            "report" => Ok(()),
            other => Err(explained(other).into()),
        }
    }

    /// Returns the standard input and output of [`Task::Detached`]. The caller sets their timeouts.
    pub fn into_stream(mut self) -> Result<TcpStream, Refusal> {
        self.await_task().map(|()| self.stream)
    }

    /// Returns the standard output of `task`, which is [`Task::Doctor`] or [`Task::Purge`].
    pub fn report(mut self, task: Task<'_>) -> Result<Vec<u8>, Refusal> {
        self.await_task()?;
        let time_max = match task {
            Task::Purge(_) => PURGE_TIME_MAX,
            _ => LOGIN_TIME_MAX,
        };

        // The command may stay open, so stop at the end of the JSON object.
        let (mut report, mut reader) = (Vec::new(), BufReader::new((&self.stream).take(REPORT_BYTES_MAX)));
        let failed = |error| format!("its report did not arrive: {error}");
        self.stream.set_read_timeout(Some(time_max)).map_err(failed)?;
        while !report.ends_with(b"\n}\n") {
            if reader.read_until(b'\n', &mut report).map_err(failed)? == 0 {
                return Err(
                    format!("afield failed there: {}", last_lines(&self.messages.final_text())).into(),
                );
            }
        }
        Ok(report)
    }

    /// Starts the node daemon through the remote shell, uploading the afield executable if needed.
    pub fn finish(mut self, progress: Progress<'_>) -> Result<Bridge, Refusal> {
        let mut line = self.install(progress)?;
        let key = match line.strip_prefix("key ").map(str::parse) {
            Some(Ok(key)) => key,
            _ => return Err(explained(&line).into()),
        };
        line = self.line_within(LOGIN_TIME_MAX)?;
        // The locator will pass through two shells.
        let is_safe = |word: &&str| {
            word.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-:".contains(&byte))
        };
        let Some(locator) = line.strip_prefix("ready ").filter(is_safe) else {
            return Err(explained(&line).into());
        };
        let free = self
            .stream
            .set_read_timeout(None)
            .and_then(|()| self.stream.set_write_timeout(None));
        free.map_err(|error| error.to_string())?;
        Ok(Bridge {
            stream: self.stream,
            daemon: Daemon {
                key,
                locator: locator.to_owned(),
            },
        })
    }

    /// Uploads the afield executable to the node, and returns the number of bytes sent.
    fn copy(&mut self, compressed: bool, progress: Progress<'_>) -> io::Result<u64> {
        self.stream.set_write_timeout(Some(COPY_TIME_MAX))?;
        let bytes = self.program.read(compressed)?;
        if compressed {
            writeln!(self.stream, "{}", bytes.len())?;
        }
        let mut sent = 0;
        for piece in bytes.chunks(PIECE_BYTES) {
            progress(sent, bytes.len() as u64);
            self.stream.write_all(piece)?;
            sent += piece.len() as u64;
        }
        progress(sent, bytes.len() as u64);
        Ok(sent)
    }

    fn line_within(&mut self, time_max: Duration) -> Result<String, Refusal> {
        self.line(Some(Instant::now() + time_max), &|_| Ok(()))
    }

    /// Reads the next line printed by the script that starts afield on the node. Never reads past that line.
    /// Other output from the login is saved, as it may explain a failure.
    fn line(&mut self, deadline: Option<Instant>, poll: Poll<'_>) -> Result<String, Refusal> {
        let mut line = Vec::new();
        let mut reported = 0;
        let mut polled = Instant::now();
        loop {
            let now = Instant::now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Err(timed_out(&self.messages).into());
            }
            if now - polled >= POLL_PERIOD / 2 {
                poll(&self.messages)?;
                polled = now;
            }
            let mut byte = [0];
            let got = self
                .stream
                .set_read_timeout(Some(POLL_PERIOD))
                .and_then(|()| self.stream.read(&mut byte));
            match got {
                Ok(0) => return Err((self.failed)(&self.messages.final_text())),
                // The command exited without reading all its input.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                    return Err((self.failed)(&self.messages.final_text()));
                }
                Ok(_) if byte[0] == b'\n' => {
                    let text = String::from_utf8_lossy(&line).into_owned();
                    // A prompt or terminal title may precede the marker. A terminal may also echo the script
                    // itself.
                    if let Some((_, words)) = text.split_once(MARK)
                        && !words.starts_with('$')
                    {
                        return Ok(afield_link::wire::presentable(words));
                    }
                    self.messages.add(&text);
                    line.clear();
                }
                Ok(_) => line.push(byte[0]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    continue;
                }
                Err(error) => return Err(error.to_string().into()),
            }
            reported += 1;
            if reported > OUTPUT_BYTES_MAX {
                return Err("the login produced too much output".to_owned().into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_safe_to_quote() {
        assert!(!SCRIPT.contains(['\'', '!', '\\']));
        for line in SCRIPT.lines() {
            assert!(
                line.ends_with([';', '"'])
                    || line.ends_with("else")
                    || line.ends_with("then")
                    || line.ends_with("@TASK@"),
                "{line}"
            );
        }
    }

    #[test]
    fn failures_are_explained() {
        assert!(explained("machine Linux aarch64").contains("Linux aarch64"));
        assert!(explained("nonsense").contains("unexpected"));
        let reported = shell_failed("docker exec -i box sh", "a\nNo such container: box\n").why;
        assert_eq!(
            reported,
            "`docker exec -i box sh` gave no shell: a; No such container: box"
        );
    }
}
