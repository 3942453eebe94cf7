//! Runs benchmark workloads on an sshfs mount, for comparison with afield. The ssh connection has the same
//! delay as the link between home and the node.
//!
//! The benchmark starts its own sshd for one connection, with temporary keys and configuration. As root, sshd
//! would need a system directory for privilege separation, which may be missing and which a benchmark should
//! not create. Root therefore runs sshd as `nobody` in a user namespace.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{getegid, geteuid};

use super::super::delay::LinkProfile;
use crate::cluster::Program;

const FUSE_DEVICE: &str = "/dev/fuse";

/// Timeout for the sshfs mount to appear. At the highest simulated link latency, the ssh login takes about
/// twenty seconds.
const MOUNT_TIME_MAX: Duration = Duration::from_mins(1);
/// Time that a child process is given to exit before it is killed.
const END_TIME_MAX: Duration = Duration::from_secs(5);
/// Polling interval while waiting for the mount or for a child to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of log bytes quoted in an error message.
const LOG_BYTES_MAX: u64 = 500;
/// The user that root is mapped to in sshd's user namespace.
const NOBODY: &str = "nobody";
/// Extra directories searched for daemons, which an ordinary user's `PATH` omits.
const SERVER_FOLDERS: [&str; 3] = ["/usr/sbin", "/usr/local/sbin", "/sbin"];

/// An error setting up the sshfs mount.
#[derive(Debug, thiserror::Error)]
pub enum SshfsError {
    /// A required program is not installed.
    #[error("{0} is not installed")]
    Missing(&'static str),
    /// The FUSE device cannot be opened.
    #[error("{FUSE_DEVICE}: {0}")]
    Device(io::Error),
    /// A required program failed.
    #[error("{program} ended with {status} and printed {stderr:?}")]
    Ended {
        program: &'static str,
        status: ExitStatus,
        stderr: String,
    },
    /// The mount timed out.
    #[error("sshfs did not mount within {} s and printed {stderr:?}", MOUNT_TIME_MAX.as_secs())]
    TimedOut { stderr: String },
    /// Any other I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The keys, configuration and listener needed to mount a directory with sshfs. Its temporary directory is
/// removed on drop.
pub struct Sshfs {
    place: MountDirectory,
    /// The directory at home that the benchmark mounts through sshfs.
    exported: PathBuf,
    /// The socket on which connections to sshd are accepted.
    listener: TcpListener,
    /// The address that ssh connects to. If network delay is simulated, this is the address of the relay that
    /// adds the delay.
    address: SocketAddr,
    _relay: Option<Program>,
    server: PathBuf,
    user: String,
}

impl Sshfs {
    /// Prepares to export `shown`, optionally over the simulated link `line`, and performs a trial mount.
    pub fn new(shown: &Path, line: Option<LinkProfile>) -> Result<Self, SshfsError> {
        for program in ["sshfs", "fusermount3", "setpriv"] {
            find(program)?;
        }
        File::options()
            .read(true)
            .write(true)
            .open(FUSE_DEVICE)
            .map_err(SshfsError::Device)?;

        let sshfs = Self::unmounted(shown, line)?;
        sshfs.mount()?;
        Ok(sshfs)
    }

    /// Like [`new`](Self::new), but needs only ssh.
    pub fn unmounted(shown: &Path, line: Option<LinkProfile>) -> Result<Self, SshfsError> {
        for program in ["ssh", "ssh-keygen", "id"] {
            find(program)?;
        }
        let server = find("sshd")?;
        let user = if geteuid().is_root() {
            find("unshare")?;
            NOBODY.to_owned()
        } else {
            captured_output("id", &["-un"])?
        };
        let place = MountDirectory::new()?;
        place.make_keys()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let mut address = listener.local_addr()?;
        let mut relay = None;
        if let Some(line) = line {
            let (program, relayed) = Program::relay(&address.to_string(), line).map_err(io::Error::other)?;
            address = relayed.parse().map_err(io::Error::other)?;
            relay = Some(program);
        }
        Ok(Self {
            place,
            exported: shown.to_owned(),
            listener,
            address,
            _relay: relay,
            server,
            user,
        })
    }

    /// Opens a connection for several commands. Returns the ssh command that uses it for any host name, and the
    /// client and server.
    pub fn log_in(&self) -> Result<(String, [Program; 2]), SshfsError> {
        let control = self.place.0.join("control");
        let log = File::create(self.place.0.join("log"))?;
        let mut master = self.ssh();
        master
            .args(["-M", "-N", "-S"])
            .arg(&control)
            .arg(self.address.ip().to_string());
        let mut client = Program::spawn(master.stdin(Stdio::null()).stderr(log.try_clone()?))?;

        let (begin, mut server) = (Instant::now(), None);
        while begin.elapsed() < MOUNT_TIME_MAX && client.0.try_wait()?.is_none() {
            match self.listener.accept() {
                Ok((socket, _)) => server = Some(Program(self.serve(socket, log.try_clone()?)?)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
            if let Some(server) = server.take_if(|_| control.exists()) {
                // Without the proxy command, ssh would connect to the named host if the master is gone.
                let ssh = format!("ssh -F none -o ProxyCommand=false -S {}", control.display());
                return Ok((ssh, [client, server]));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::other(format!("ssh did not log in: {:?}", self.place.captured_output())).into())
    }

    fn ssh(&self) -> Command {
        let mut command = Command::new("ssh");
        command.arg("-F").arg(self.place.0.join("ssh_config"));
        command.args(["-l", &self.user, "-p", &self.address.port().to_string()]);
        command
    }

    /// Mounts the exported directory, with empty caches.
    pub fn mount(&self) -> Result<Mount, SshfsError> {
        let log = || File::options().append(true).open(self.place.0.join("log"));
        File::create(self.place.0.join("log"))?;
        let point = self.place.point();
        // Start ssh here: if sshfs started it, it would be orphaned and could not be waited for.
        let (of_sshfs, of_ssh) = UnixStream::pair()?;
        // If this process is killed, sshfs receives SIGTERM and unmounts.
        let sshfs = with_socket_stdio(of_sshfs.into(), Command::new("setpriv"))?
            .args(["--pdeathsig", "TERM", "sshfs", "-f", "-o", "passive,idmap=user"])
            .arg(format!(":{}", self.exported.display()))
            .arg(&point)
            .stderr(log()?)
            .spawn()?;
        let mut mount = Mount {
            point,
            sshfs,
            client: None,
            server: None,
        };
        mount.client = Some(self.connect(of_ssh, log()?)?);
        let begin = Instant::now();
        let outside = fs::metadata(&self.place.0)?.dev();
        loop {
            if let Some(status) = mount.sshfs.try_wait()? {
                let stderr = self.place.captured_output();
                return Err(SshfsError::Ended {
                    program: "sshfs",
                    status,
                    stderr,
                });
            }
            if mount.server.is_none() {
                match self.listener.accept() {
                    Ok((socket, _)) => mount.server = Some(self.serve(socket, log()?)?),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error.into()),
                }
            } else if fs::metadata(&mount.point)?.dev() != outside {
                return Ok(mount);
            }
            if begin.elapsed() > MOUNT_TIME_MAX {
                let stderr = self.place.captured_output();
                return Err(SshfsError::TimedOut { stderr });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts the ssh client that carries sshfs's SFTP traffic.
    fn connect(&self, socket: UnixStream, log: File) -> io::Result<Child> {
        with_socket_stdio(socket.into(), self.ssh())?
            .args(["-s", &self.address.ip().to_string(), "sftp"])
            .stderr(log)
            .spawn()
    }

    /// Starts sshd in inetd mode for one connection.
    fn serve(&self, socket: TcpStream, log: File) -> Result<Child, SshfsError> {
        socket.set_nodelay(true)?;
        let command = if geteuid().is_root() {
            let user = format!("--map-user={}", captured_output("id", &["-u", NOBODY])?);
            // Keep the gid unchanged, for programs that `chown` files to it.
            let group = format!("--map-group={}", getegid().as_raw());
            let mut command = Command::new("unshare");
            command.args(["--user", &user, &group, "--"]).arg(&self.server);
            command
        } else {
            Command::new(&self.server)
        };
        Ok(with_socket_stdio(socket.into(), command)?
            .args(["-i", "-e", "-f"])
            .arg(self.place.0.join("sshd_config"))
            .stderr(log)
            .spawn()?)
    }
}

/// Makes `socket` the standard input and output of `command`.
fn with_socket_stdio(socket: OwnedFd, mut command: Command) -> io::Result<Command> {
    command.stdin(socket.try_clone()?).stdout(socket);
    Ok(command)
}

/// An sshfs mount, unmounted on drop.
pub struct Mount {
    point: PathBuf,
    sshfs: Child,
    client: Option<Child>,
    server: Option<Child>,
}

impl Mount {
    /// Returns the mount point.
    pub fn point(&self) -> &Path {
        &self.point
    }

    fn unmount(&self, option: &str) -> bool {
        let mut command = Command::new("fusermount3");
        command.arg(option).arg(&self.point);
        let status = command.stdin(Stdio::null()).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Fall back to a lazy unmount, since the mount may still be busy.
        let is_unmounted = self.unmount("-u") || self.unmount("-uz");
        end(&mut self.sshfs);
        // ssh and sshd lost their connection when sshfs exited.
        self.client.iter_mut().chain(&mut self.server).for_each(end);
        // The mount may have completed after the first unmount attempt.
        if !is_unmounted {
            self.unmount("-uz");
        }
    }
}

/// Waits for `child` to exit, and kills it after `END_TIME_MAX`.
fn end(child: &mut Child) {
    let begin = Instant::now();
    while begin.elapsed() < END_TIME_MAX && matches!(child.try_wait(), Ok(None)) {
        std::thread::sleep(POLL_INTERVAL);
    }
    // This has no effect if the child has already exited.
    let _ = child.kill();
    let _ = child.wait();
}

/// The temporary directory that holds keys, configuration and the mount point.
struct MountDirectory(PathBuf);

impl MountDirectory {
    fn new() -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new()
            .prefix("afield-bench-sshfs-")
            .permissions(private)
            .tempdir()?;
        let place = Self(directory.keep());
        fs::create_dir(place.point())?;
        Ok(place)
    }

    fn point(&self) -> PathBuf {
        self.0.join("mount")
    }

    /// Generates host and user keys, and configures client and server to trust only each other.
    fn make_keys(&self) -> Result<(), SshfsError> {
        let path = |name: &str| self.0.join(name).display().to_string();
        for name in ["host", "user"] {
            let words = ["-q", "-t", "ed25519", "-N", "", "-C", "", "-f", &path(name)];
            captured_output("ssh-keygen", &words)?;
        }
        let host = fs::read_to_string(self.0.join("host.pub"))?;
        fs::write(self.0.join("known"), format!("home {host}"))?;
        let server = format!(
            "HostKey \"{}\"\nAuthorizedKeysFile \"{}\"\nStrictModes no\nUsePAM no\nPidFile none\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\n\
             Subsystem sftp internal-sftp\nLogLevel ERROR\n",
            path("host"),
            path("user.pub"),
        );
        fs::write(self.0.join("sshd_config"), server)?;
        let client = format!(
            "IdentityFile \"{}\"\nIdentitiesOnly yes\nIdentityAgent none\nPreferredAuthentications publickey\n\
             HostKeyAlias home\nUserKnownHostsFile \"{}\"\nGlobalKnownHostsFile /dev/null\n\
             StrictHostKeyChecking yes\nBatchMode yes\n",
            path("user"),
            path("known"),
        );
        Ok(fs::write(self.0.join("ssh_config"), client)?)
    }

    /// Returns the start of the log shared by sshfs, ssh and sshd.
    fn captured_output(&self) -> String {
        let mut text = Vec::new();
        if let Ok(log) = File::open(self.0.join("log")) {
            let _ = log.take(LOG_BYTES_MAX).read_to_end(&mut text);
        }
        String::from_utf8_lossy(&text).trim().to_owned()
    }
}

impl Drop for MountDirectory {
    fn drop(&mut self) {
        // `remove_dir` fails on an active mount point, which prevents deleting home's files through the
        // mount.
        if fs::remove_dir(self.point()).is_ok() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Searches `PATH` and `SERVER_FOLDERS` for `program`.
fn find(program: &'static str) -> Result<PathBuf, SshfsError> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    std::env::split_paths(&path)
        .chain(SERVER_FOLDERS.map(PathBuf::from))
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
        .ok_or(SshfsError::Missing(program))
}

/// Runs `program` and returns its trimmed standard output.
fn captured_output(program: &'static str, words: &[&str]) -> Result<String, SshfsError> {
    let output = Command::new(program).args(words).stdin(Stdio::null()).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(SshfsError::Ended {
            program,
            status: output.status,
            stderr: text(&output.stderr),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether any process has `place` in its command line.
    fn is_named(place: &Path) -> bool {
        let place = place.display().to_string();
        fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| fs::read(entry.unwrap().path().join("cmdline")).ok())
            .any(|words| String::from_utf8_lossy(&words).contains(&place))
    }

    fn is_mounted(place: &Path) -> bool {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        mounts.contains(&place.display().to_string())
    }

    #[test]
    fn mounts_home_and_cleans_up() {
        let temporary = tempfile::tempdir().unwrap();
        let home = temporary.path().join("sshfs-test");
        fs::create_dir(&home).unwrap();
        let sshfs = match Sshfs::new(&home, None) {
            Ok(sshfs) => sshfs,
            Err(error @ (SshfsError::Missing(_) | SshfsError::Device(_))) => {
                afield_runner::missing(&error.to_string())
            }
            Err(error) => panic!("{error}"),
        };
        let place = sshfs.place.0.clone();
        // The trial mount has been cleaned up.
        assert!(!is_mounted(&place) && !is_named(&place));

        fs::write(home.join("from"), "home").unwrap();
        let mount = sshfs.mount().unwrap();
        assert!(is_mounted(&place) && is_named(&place));
        assert_eq!(fs::read_to_string(mount.point().join("from")).unwrap(), "home");
        fs::write(mount.point().join("to"), "home").unwrap();
        assert_eq!(fs::read_to_string(home.join("to")).unwrap(), "home");
        let (seen, made) = (mount.point().join("to"), home.join("to"));
        assert_eq!(
            fs::metadata(seen).unwrap().uid(),
            fs::metadata(made).unwrap().uid()
        );

        // Cleanup also works while the mount is busy.
        let file = File::open(mount.point().join("from")).unwrap();
        drop(mount);
        assert!(!is_mounted(&place) && !is_named(&place));
        drop(file);

        // Cleanup also works after sshfs was killed.
        let mut mount = sshfs.mount().unwrap();
        mount.sshfs.kill().unwrap();
        drop(mount);
        assert!(!is_mounted(&place) && !is_named(&place));

        drop(sshfs);
        assert!(!place.exists());
        assert!(home.join("from").exists());
    }

    #[test]
    fn failures_say_why() {
        let error = captured_output("ssh-no-such-program", &[]).unwrap_err();
        assert!(matches!(error, SshfsError::Io(_)));
        let error = find("ssh-no-such-program").unwrap_err();
        assert_eq!(error.to_string(), "ssh-no-such-program is not installed");
    }
}
