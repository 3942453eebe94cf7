//! Creates the sandbox in which a home's guests run. [`init`] then manages the sandbox from inside.
//!
//! A new time namespace applies only to its creator's children. So an intermediate process, the *stage*, sets
//! up the clocks and then forks init. The stage uses `CLONE_PARENT`, so that init dies with the stage's
//! parent, which handles the connection to home.
//!
//! Guests hold ambient capabilities in their user namespace, even after changing IDs. The capabilities let
//! guests choose pids and bypass the node's file permission checks; home checks permissions instead. Guests
//! cannot inspect init, or its children before `execve`, because those processes hold more capabilities.
//!
//! A node run as root maps guest IDs to a high range, so that no guest is the node's root. An unprivileged
//! node maps its user's subordinate IDs, or else a single user and group.

pub(crate) mod clocks;
mod contained;
mod devices;
pub mod ending;
mod filesystems;
mod formats;
mod guest;
pub mod init;
pub mod mounts;
mod remounting;
mod subordinate;
mod volumes;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use afield_contain::container::ContainerSettings;
use afield_devices::{Loan, SHIFTED_IDS};
use afield_fuse_device::notifier::NotifierDescriptors;
pub use afield_fuse_device::owners::Ids;
use afield_guests::sys::{credentials, process, sockets};
use afield_intercept::segments::Segments;
use afield_link::wire::{Descriptor, Hello, MountPoint, Spawn};
use afield_linux::clone;
use afield_linux::process::exit;
use afield_linux::{Errno, Pid};
use afield_tree::Tree;
use afield_tree::mounts::MountIds;
use rustix::event::{PollFd, PollFlags, Timespec};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use self::ending::SessionEnd;
pub use self::volumes::ReplacementError;
use crate::obstacles;
use crate::priority::Weights;
use crate::session::SessionOptions;

/// An error while creating the sandbox.
#[derive(Debug, Error)]
pub enum SandboxError {
    /// The kernel is too old for a node.
    #[error(transparent)]
    Kernel(#[from] afield_linux::features::Missing),
    /// A setup step failed.
    #[error("{step}: {}", afield_link::wire::plain_error(Errno::from(source)))]
    Step {
        /// Description of the failed step.
        step: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The sandbox's init, or the helper process that forks it, died without reporting an error.
    #[error("the sandbox's init died while it was being set up")]
    Died,
}

impl SandboxError {
    /// Extends the error message with hints about system settings that may have prevented the sandbox's
    /// setup. Must be called outside the sandbox.
    fn with_advice(self) -> Self {
        use libc::{EACCES, EINVAL, ENODEV, ENOENT, ENOSPC, ENOSYS, ENXIO, EPERM};
        let Self::Step { mut step, source } = self else {
            return self;
        };
        if [EPERM, EACCES, ENOSYS, ENOENT, ENODEV, ENXIO, ENOSPC, EINVAL]
            .contains(&Errno::from(&source).as_raw())
        {
            step = match obstacles::summary() {
                None => format!("{step} (`afield doctor` on the node says more)"),
                Some(advice) => format!("{step} ({advice})"),
            };
        }
        Self::Step { step, source }
    }
}

pub(crate) trait Step<T> {
    /// Converts an I/O error into a `SandboxError` that names the failed setup `step`.
    fn step(self, step: impl Into<String>) -> Result<T, SandboxError>;
}

impl<T, E: Into<io::Error>> Step<T> for Result<T, E> {
    fn step(self, step: impl Into<String>) -> Result<T, SandboxError> {
        self.map_err(|source| SandboxError::Step {
            step: step.into(),
            source: source.into(),
        })
    }
}

/// The namespaces and init process in which a home's guests run on this node. Guests can start only once the
/// FUSE server is answering requests on `devices`.
#[derive(Debug)]
pub struct Sandbox {
    /// The FUSE devices for requests and replies, one per connection, root file system first.
    pub devices: Vec<OwnedFd>,
    /// Descriptors for sending cache invalidations to the kernel.
    pub notices: Option<NotifierDescriptors>,
    /// The allocator of IDs for guests' System V shared memory segments.
    pub segments: Option<Segments>,
    /// The directory that lists the sandbox's POSIX message queues.
    pub queues: Option<OwnedFd>,
    /// The write end of a pipe, held open for as long as the sandbox is in use. When the pipe closes, a
    /// helper process cleans up the sandbox.
    _life: OwnedFd,
    /// The request socket for the helper process that makes the kernel refresh file attributes. `None` once
    /// the socket has been sent to the sandbox's init, which starts the helper.
    revalidator: Option<UnixStream>,
    /// The socket for sending commands to the sandbox's init process.
    pub commands: UnixStream,
    /// Held while a command is written.
    commanding: afield_sync::Mutex<()>,
    /// Pid of the sandbox's init process, as seen from outside the sandbox.
    pub init: Pid,
    /// Says which of home's user and group IDs exist in the sandbox's user namespace. This determines which
    /// file owners guests see.
    pub ids: Ids,
    loan: afield_sync::Mutex<Arc<Loan>>,
    stage: volumes::ToStage,
    /// Set if guests run at idle priority.
    pub weights: Option<Weights>,
    /// Set if the sandbox is for contained jobs.
    contained: Option<contained::Terms>,
}

impl Sandbox {
    /// Creates the sandbox for a home's guests. The calling process must have a single thread, which must
    /// live as long as the sandbox.
    ///
    /// Returns just before the sandbox's init process mounts the file systems; from then on the caller must
    /// answer FUSE requests. [`Sandbox::wait_until_mounted`] reports whether mounting succeeded.
    pub fn create(hello: &Hello, loan: Loan, terms: &SessionOptions) -> Result<Self, SandboxError> {
        afield_linux::features::check_node()?;
        // Probed before the fork, so that the guests' filter and the tracer agree.
        if !afield_linux::seccomp::has_killable_wait() {
            tracing::debug!("intercepted calls wait in ptrace stops");
        }

        Self::start_init(hello, loan, terms).map_err(SandboxError::with_advice)
    }

    fn start_init(hello: &Hello, loan: Loan, terms: &SessionOptions) -> Result<Self, SandboxError> {
        let is_idle = !terms.limits.competes;
        let session = Pid::current();
        let contained = hello.resources.is_contained.then(|| contained::Terms::new(terms));
        let (ours, theirs) = UnixStream::pair().step("socketpair")?;
        sockets::pass_credentials(&ours).step("SO_PASSCRED")?;
        let (session_end, life, telling) = SessionEnd::new()?;
        let (to_stage, requests) = volumes::ToStage::pair().step("socketpair")?;
        let stage = clone::fork_with(libc::CLONE_NEWUSER as u64, libc::SIGCHLD, None)
            .step("clone into a user namespace")?;
        if stage == Pid::NONE {
            drop((ours, life, telling, to_stage));
            // A new session has its own autogroup.
            if is_idle && rustix::process::setsid().is_err() {
                exit(1);
            }
            let code = match init::stage(
                hello,
                &loan,
                session,
                theirs,
                session_end,
                requests,
                (terms.has_account, contained.as_ref()),
            ) {
                Ok(()) => 0,
                Err(_) => 1,
            };
            exit(code);
        }
        drop((theirs, session_end, requests));
        let weights = is_idle.then(|| Weights::separate(stage));
        let ids = map_ids(stage, hello)?;
        let mut commands = ours;
        commands
            .write_all(&[u8::from(ids == Ids::Range)])
            .step("start of the stage")?;
        let mut buffer = [0; 1];
        let received = sockets::receive_with(&commands, &mut buffer).step("handshake with init")?;
        let outcome = match (received.count, received.descriptor, received.sender) {
            (1, Some(device), Some(init)) if buffer[0] == b'I' => Ok((device, init)),
            (1, ..) if buffer[0] == b'E' => Err(read_failure(&mut commands)),
            _ => Err(SandboxError::Died),
        };
        // Init is our child through CLONE_PARENT. The stage process now waits for our exit, or has exited.
        let (device, init) = match outcome {
            Ok(sandbox) => sandbox,
            Err(error) => {
                drop((life, telling, to_stage));
                process::wait_for_exit(stage);
                return Err(error);
            }
        };
        let mut devices = vec![device];
        let (revalidator_pid, theirs) = UnixStream::pair().step("socketpair")?;
        let mut notices = NotifierDescriptors {
            devices: Vec::new(),
            liveness: telling,
            revalidator: revalidator_pid.into(),
        };
        for more in 1..2 * filesystems::connection_count(hello) {
            let expected = if more % 2 == 0 { b'I' } else { b'N' };
            let received = sockets::receive_with(&commands, &mut buffer).step("handshake with init")?;
            match (received.count, received.descriptor) {
                (1, Some(device)) if buffer[0] == expected && expected == b'I' => devices.push(device),
                (1, Some(device)) if buffer[0] == expected => notices.devices.push(device),
                (1, _) if buffer[0] == b'E' => return Err(read_failure(&mut commands)),
                _ => return Err(SandboxError::Died),
            }
        }
        let mut receive_optional = || {
            let received = sockets::receive_with(&commands, &mut buffer).step("handshake with init")?;
            match (received.count, buffer[0]) {
                (1, b'S') => Ok(received.descriptor),
                (1, b'E') => Err(read_failure(&mut commands)),
                _ => Err(SandboxError::Died),
            }
        };
        let segments = Segments::new(receive_optional()?);
        let queues = receive_optional()?;
        Ok(Self {
            devices,
            notices: Some(notices),
            segments: Some(segments),
            queues,
            _life: life,
            revalidator: Some(theirs),
            commands,
            commanding: Default::default(),
            init,
            ids,
            loan: afield_sync::Mutex::new(Arc::new(loan)),
            stage: to_stage,
            weights,
            contained,
        })
    }

    /// Returns the node's devices and directories that are mounted in the sandbox.
    pub fn loan(&self) -> Arc<Loan> {
        Arc::clone(&self.loan.lock())
    }

    /// Returns the value of [`Welcome::mount_paths`](afield_link::wire::Welcome::mount_paths).
    pub fn mount_paths(&self) -> Vec<String> {
        mounts::own_paths(self.contained.as_ref())
    }

    /// Waits until the sandbox's init process has mounted all of the sandbox's file systems. Mounting
    /// requires the FUSE server to be running.
    pub fn wait_until_mounted(&mut self, tree: &Tree) -> Result<MountIds, SandboxError> {
        let mut tag = [0; 1];
        self.commands
            .read_exact(&mut tag)
            .map_err(|_| SandboxError::Died)?;
        if tag[0] == devices::TAG {
            devices::receive(&mut self.commands, tree).map_err(|_| SandboxError::Died)?;
            self.loan().directories().for_each(|(path, _)| pin(tree, path));
            return self.wait_until_mounted(tree);
        }
        if tag[0] != b'R' {
            return Err(read_failure(&mut self.commands).with_advice());
        }
        for path in afield_contain::MOUNT_POINTS
            .iter()
            .filter(|_| self.contained.is_some())
        {
            // The last entry would count as replaced, but most jobs use home's `/tmp`.
            pin(
                tree,
                &Path::new(path).join(afield_guests::descriptors::HIDDEN_DIRECTORY),
            );
        }
        mounts::read_report(&mut self.commands).map_err(|_| SandboxError::Died)
    }

    /// Asks the sandbox's init process to recreate home's mount `points` in the sandbox. Returns the
    /// sandbox's mount IDs.
    pub fn mount(&self, mut points: Vec<MountPoint>) -> io::Result<MountIds> {
        for (directory, _) in self.loan().directories() {
            points.retain(|point| !Path::new(OsStr::from_bytes(&point.path)).starts_with(directory));
        }

        let (mut ours, theirs) = UnixStream::pair()?;
        self.command(&Command::Mount(points), &theirs)?;
        drop(theirs);
        mounts::read_report(&mut ours)
    }

    /// Returns true if the sandbox's init process has exited. The result turns true before the kernel kills
    /// the guests in init's pid namespace.
    pub fn has_lost_init(&self) -> bool {
        let mut polls = [PollFd::new(&self.commands, PollFlags::empty())];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        matches!(rustix::event::poll(&mut polls, Some(&now)), Ok(count) if count > 0)
    }

    /// Asks the sandbox's init process to fork a new guest. The guest reports its startup progress, or an
    /// error, on `channel`.
    pub fn spawn(&self, spawn: &Spawn, seekable: &[u32], channel: &UnixStream) -> io::Result<()> {
        let guest = GuestCommand {
            spawn: spawn.clone(),
            seekable: seekable.to_vec(),
            // Device numbers are corrected at the same stop.
            correct_owners: self.ids == Ids::Single || spawn.devices.is_some(),
            contained: self.contained.clone(),
            has_directories: self.loan().directories().len() > 0,
        };
        self.command(&Command::Spawn(Box::new(guest)), channel)
    }

    /// Asks the sandbox's init process to reopen a migrating guest's descriptors. In a pre-copy migration,
    /// the guest's new process already exists, so the descriptors are passed to it over a socket.
    pub fn send_descriptors(&self, descriptors: Vec<Descriptor>, channel: &UnixStream) -> io::Result<()> {
        self.command(&Command::SendDescriptors(descriptors), channel)
    }

    /// Asks init to have `path` looked up, which makes the kernel cache its entries. `channel` is closed afterwards.
    pub fn look_up(&self, path: Vec<u8>, channel: &UnixStream) -> io::Result<()> {
        self.command(&Command::LookUp(path), channel)
    }

    /// Asks the sandbox's init process to start handling requests to install descriptors in guests. The
    /// requests arrive on `channel`; see [`afield_intercept::installer`].
    pub fn start_installer(&self, channel: &UnixStream) -> io::Result<()> {
        self.command(&Command::StartInstaller, channel)
    }

    /// Asks the sandbox's init process to start the revalidation helper. That helper makes the kernel refresh
    /// the attributes of changed files.
    pub fn start_revalidator(&mut self) -> io::Result<()> {
        match self.revalidator.take() {
            Some(channel) => self.command(&Command::StartRevalidator, &channel),
            None => Ok(()),
        }
    }

    /// Asks init to create a project's container, which serves the jobs that arrive on `tickets`.
    pub fn start_container(
        &self,
        digest: u128,
        host_name: String,
        has_secrets: bool,
        tickets: OwnedFd,
    ) -> io::Result<()> {
        let settings = ContainerSettings {
            digest,
            host_name,
            memory_bytes: self.contained.as_ref().and_then(|terms| terms.memory_bytes),
            has_secrets,
        };
        self.command(&Command::StartContainer(settings), &tickets.into())
    }

    /// Lets `guests` identify the processes of contained jobs, if the sandbox is for those.
    pub fn start_translator(&self, guests: &afield_guests::Guests) -> Result<(), SandboxError> {
        if self.contained.is_some() {
            let (ours, theirs) = UnixStream::pair().step("socketpair")?;
            sockets::pass_credentials(&ours).step("SO_PASSCRED")?;
            self.command(&Command::StartTranslator, &theirs)
                .step("asking the sandbox's init")?;
            guests.set_translator(ours);
        }
        Ok(())
    }

    fn command(&self, command: &Command, channel: &UnixStream) -> io::Result<()> {
        let message = afield_link::wire::encode(command).map_err(io::Error::other)?;
        let _commanding = self.commanding.lock();
        sockets::send_with(
            &self.commands,
            &(message.len() as u32).to_le_bytes(),
            channel.as_fd(),
        )?;
        (&self.commands).write_all(&message)
    }
}

/// Keeps home and guests from changing the entries that lead to a mount point.
fn pin(tree: &Tree, path: &Path) {
    let entries = tree.client().pin_path(path);
    tree.grafts.pin(entries);
}

/// A command to the sandbox's init from the process that created the sandbox. Each command is sent with its
/// own socket for further messages.
#[derive(Debug, Serialize, Deserialize)]
enum Command {
    /// Tells the sandbox's init process to fork a new guest. The guest reports its startup progress, or an
    /// error, on the socket sent with this command.
    Spawn(Box<GuestCommand>),
    /// Tells the sandbox's init process to reopen a migrating guest's descriptors. They are passed to the
    /// guest's new process, which has received the guest's memory in advance. Failures are reported on the
    /// socket sent with this command.
    SendDescriptors(Vec<Descriptor>),
    /// Tells the sandbox's init process to start handling requests to install descriptors in guests. The
    /// requests arrive on the socket sent with this command; see [`afield_intercept::installer`].
    StartInstaller,
    /// Tells the sandbox's init process to start the revalidation helper ([`afield_fuse_device::revalidator`]).
    /// This helper makes the kernel refresh the attributes of changed files. It takes requests on the socket
    /// sent with this command.
    StartRevalidator,
    /// Tells init to fork a process that looks this path up.
    LookUp(Vec<u8>),
    /// Tells init to start the [translator](afield_guests::contained::translator) on the socket sent with this command.
    StartTranslator,
    /// Tells init to start a project's [container](afield_contain::container) on the socket sent with this command.
    StartContainer(ContainerSettings),
    /// Tells the sandbox's init process to recreate these mount points of home in the sandbox. Init replies
    /// with the sandbox's mount IDs on the socket sent with this command.
    Mount(Vec<MountPoint>),
    /// Tells init to mount [`volumes`] at these paths. It gets them on the socket sent with this command.
    AttachVolumes(Vec<OsString>),
    /// Tells init to have the volume at this path [mounted again](remounting), with this mode.
    Remount(OsString, u32),
    /// Tells init to fork a process that makes this directory.
    MakeDirectory(OsString),
}

#[derive(Debug, Serialize, Deserialize)]
struct GuestCommand {
    spawn: Spawn,
    /// Numbers of the descriptors whose file offset is maintained at home.
    seekable: Vec<u32>,
    correct_owners: bool,
    /// Whether the sandbox has directories of the node.
    has_directories: bool,
    contained: Option<contained::Terms>,
}

/// Reads the setup error reported by the sandbox's init or by the helper process that forks it.
fn read_failure(commands: &mut UnixStream) -> SandboxError {
    let mut text = Vec::new();
    // The writer exits after the message or has died, so use whatever arrived.
    let _ = commands.take(4096).read_to_end(&mut text);
    match afield_link::wire::decode::<(String, Errno)>(&text) {
        Ok((step, errno)) => SandboxError::Step {
            step,
            source: io::Error::from(errno),
        },
        Err(_) => SandboxError::Died,
    }
}

/// Sends a sandbox setup error on `channel`, to be decoded by [`read_failure`].
fn write_failure(mut channel: &UnixStream, error: &SandboxError) {
    let (step, errno) = match error {
        SandboxError::Step { step, source } => (step.clone(), Errno::from(source)),
        SandboxError::Died | SandboxError::Kernel(_) => (error.to_string(), Errno::EIO),
    };
    if let Ok(text) = afield_link::wire::encode(&(step, errno)) {
        // Ignore failure: the session is no longer listening.
        let _ = channel.write_all(b"E").and_then(|()| channel.write_all(&text));
    }
}

/// Writes the uid and gid maps of the sandbox's user namespace.
///
/// If the node runs as root, guest IDs map to a high range of host IDs, so that no guest is the node's real
/// root. If neither the node's user nor home's is root, the node user's subordinate IDs are mapped where
/// available; all guests then run as home's user. Otherwise only home's user is mapped. That is slower, but also used if the
/// subordinate IDs do not reach one of the user's groups, which would appear as `nogroup` and be lost in every copy of a file.
fn map_ids(stage: Pid, hello: &Hello) -> Result<Ids, SandboxError> {
    let proc = format!("/proc/{stage}");
    let (uid, gid) = (
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    );
    if uid == 0 {
        let (first, count) = SHIFTED_IDS;
        let map = format!("0 {first} {count}");
        if fs::write(format!("{proc}/uid_map"), &map).is_ok() {
            fs::write(format!("{proc}/gid_map"), &map).step("gid_map")?;
            return Ok(Ids::Range);
        }
        // Root in a user namespace without these IDs: fall back to the unprivileged mapping.
    }
    let mut groups = None;
    if uid != 0
        && hello.uid != 0
        && let (Some(users), Some(range)) = (
            subordinate::range(subordinate::USERS, uid),
            subordinate::range(subordinate::GROUPS, uid),
        )
        && subordinate::covers(range, hello.gid, &hello.groups)
    {
        groups = subordinate::map(subordinate::GROUPS, stage, hello.gid, gid, range);
        if let Some(groups) = groups
            && let Some(users) = subordinate::map(subordinate::USERS, stage, hello.uid, uid, users)
        {
            return Ok(Ids::Below(users.min(groups)));
        }
    }
    fs::write(format!("{proc}/uid_map"), format!("{} {uid} 1", hello.uid)).step("uid_map")?;
    if groups.is_none() {
        fs::write(format!("{proc}/setgroups"), "deny").step("setgroups")?;
        fs::write(format!("{proc}/gid_map"), format!("{} {gid} 1", hello.gid)).step("gid_map")?;
    }
    Ok(Ids::Single)
}

/// Switches to home's user inside the user namespace, keeping all capabilities there.
fn become_home_user(hello: &Hello, ids: Ids, keeps_groups: bool) -> Result<(), SandboxError> {
    credentials::detach_ids_from_capabilities().step("PR_SET_SECUREBITS")?;
    if ids == Ids::Range {
        if !keeps_groups {
            credentials::clear_groups().step("setgroups")?;
        }
        credentials::set_ids([hello.uid, hello.uid, hello.uid, hello.gid, hello.gid, hello.gid])
            .step("setresuid")?;
    }
    Ok(())
}
