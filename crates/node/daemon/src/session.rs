//! Sets up a session: the process on a node that serves one home. A session has these threads:
//!
//! | thread | role |
//! |---|---|
//! | main | waits for the connection to home to close |
//! | link (several) | take turns reading from home; the current reader never accesses guest memory or sends to home |
//! | FUSE server | reads the FUSE device |
//! | syscall supervisor (one per job) | receives seccomp notifications |
//! | tracer | makes all ptrace calls |
//! | reports | tells home of the programs and exits that the tracer has seen |
//! | memory | completes system calls that access guest memory when no link thread is free |
//! | load | measures the machine's load on request |
//! | starvation, dying | with `priority=idle`: report guests that get no CPU time, and let signalled ones end |
//! | outages | keeps guests running while home is away |
//! | keeper, receipts | keep writes until home has confirmed them |
//! | housekeeping | frees space when the disk fills up |
//! | titles | polls guests' command lines and open files |
//! | spawner | asks the sandbox's init process to start each job's first guest |
//! | contained, members (per contained job) | serve its init, and receive its seccomp notifications |
//! | notifier | sends cache invalidations to the kernel |
//! | gate | delivers messages from home that were queued behind invalidations |

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use afield_content_cache::account::Account;
use afield_context::{Context, pacing};
use afield_devices::{Allocation, DeviceGrant, Lender, Volumes};
use afield_intercept::installer::Installer;
use afield_link::carrier::HandshakeError;
use afield_link::control::{HOME_INTERFACE, HomeClient, NODE_INTERFACE};
use afield_link::frame::Kind;
use afield_link::outage::OutageTerms;
use afield_link::secure::{Fingerprint, SecureError};
use afield_link::stream::{self, LinkError, Reader, Socket, Writer};
use afield_link::upgrade::Side;
use afield_link::wire::{self, Hello, SessionRefusal, Welcome};
use afield_linux::arch::Platform;
use afield_linux::{Pid, pidfd};
use afield_rpc::endpoint::{self, Endpoint, ReceiveError};
use afield_rpc::{BindError, DispatchError};
use afield_sync::mpsc::channel;
use afield_trace::{Handle, Order, Tracer};
use afield_undelivered::directory::Directory;
use rustix::process::{Signal, pidfd_send_signal};
use thiserror::Error;
use tracing::{debug, warn};

use crate::admission::{self, Limits, Quota};
use crate::cache::HomeCache;
use crate::delivery;
use crate::dying::Dying;
use crate::housekeeping::Housekeeper;
use crate::journal::{self, JournalError};
use crate::keeper::{self, Keeper};
use crate::loan::LoanState;
use crate::migration::Moves;
use crate::parts::Parts;
use crate::sandbox::{Sandbox, SandboxError};
use crate::server::Server;
use crate::spawner::{Spawner, Task};
use crate::stored::HomeFiles;

use afield_context::threads::start;

/// Timeout for the home's `Hello` frame.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(20);

/// An error that made the node refuse a home or stop serving it.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The connection to home failed or was closed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The home uses a different protocol version.
    #[error("the home speaks protocol {home} (version {version}), this node {node}: {}", Side::Node.older(*home))]
    Version {
        /// The protocol version that the home speaks.
        home: u32,
        /// The home's afield version.
        version: String,
        /// The protocol version that this node speaks.
        node: u32,
    },
    /// This machine cannot run the home's programs.
    #[error("the home {0}")]
    Platform(#[from] afield_link::platform::Unsupported),
    /// The home lacks a required RPC interface or version.
    #[error("{0}: {older}", older = Side::Node.older_by_interface(.0))]
    Interface(#[from] BindError),
    /// The node could not record one of its processes in the on-disk list used for cleanup after a crash.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The home violated the protocol.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// The TLS handshake failed.
    #[error("{0}")]
    Secure(#[from] SecureError),
    /// The initial protocol handshake with home failed.
    #[error("{0}")]
    Greeting(#[from] HandshakeError),
    /// The home with this key is not admitted.
    #[error("a home with the key {0} was not admitted")]
    NotAdmitted(Fingerprint),
    /// The devices or directories that the home asked for are not available.
    #[error("{0}")]
    Devices(SessionRefusal),
    /// The home with this key has asked for the node's network without a grant.
    #[error(
        "it does not lend its network to this home (--node-network). If its owner agrees, run there: `afield trust limit {0} network=yes`"
    )]
    Network(Fingerprint),
    /// The sandbox could not be created.
    #[error("cannot create a sandbox for this session: {0}")]
    Sandbox(#[from] SandboxError),
    /// A system call failed in the node process that serves the home.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl From<afield_downloads::Excess> for SessionError {
    fn from(error: afield_downloads::Excess) -> Self {
        Self::Violation(error.to_string())
    }
}

impl From<ReceiveError> for SessionError {
    fn from(error: ReceiveError) -> Self {
        Self::Violation(error.to_string())
    }
}

impl From<DispatchError<SessionError>> for SessionError {
    fn from(error: DispatchError<SessionError>) -> Self {
        match error {
            DispatchError::Fault(error) => error,
            error => Self::Violation(error.to_string()),
        }
    }
}

/// The node's settings and channels for serving one home. They include the guest quota and the cache policy.
/// The default imposes no limits.
#[derive(Default)]
pub struct SessionOptions {
    /// The node's limits for this home: CPUs, memory, number of guests, priority and permitted hours.
    pub limits: Limits,
    /// The home's quota of guests.
    pub quota: Quota,
    /// The control socket from the node daemon to the process that serves this home. To have the home
    /// disconnected, the daemon sends the reason as text, followed by EOF.
    pub control: Option<UnixStream>,
    /// The fingerprint of the home's key, or `None` if the connection is not authenticated.
    pub key: Option<Fingerprint>,
    /// Whether the home can use the node's account anyway, as over ssh.
    pub has_account: bool,
    /// The file that has admitted the home.
    pub authorized_homes: Option<PathBuf>,
    /// The directory with all homes' volumes.
    pub volumes: PathBuf,
    /// The grace period and home's address, for the handshake.
    pub outage: OutageTerms,
    /// Policy for caching the home's file contents on disk.
    pub cache_policy: Option<afield_content_cache::Policy>,
    /// A function, run on its own thread, that accepts a new connection each time the home reconnects.
    pub arrivals: Option<Box<dyn FnOnce() + Send>>,
}

impl SessionOptions {
    /// Returns `None` for the embedded node, which needs no cache.
    fn cache(&self) -> Option<HomeCache> {
        Some(HomeCache {
            policy: self.cache_policy.clone()?,
            home: self.key?,
            most_bytes: self.limits.cache_bytes,
        })
    }

    /// Returns `None` for the embedded node, which does not outlive its home.
    pub(crate) fn undelivered(&self) -> Option<Directory> {
        Some(Directory::new(&self.volumes, self.key?))
    }

    fn lender(&self) -> Lender {
        Lender {
            grant: self.limits.devices.clone(),
            home: self.key.map(|key| key.to_string()).unwrap_or_default(),
            allocation: self.key.map(|_| Allocation::inherited()),
            directories: (!self.has_account).then(|| self.limits.directories.clone()),
            volumes: Volumes::new(&self.volumes, self.key),
        }
    }
}

impl std::fmt::Debug for SessionOptions {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("SessionOptions")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// Refuses a home's connection with the reason `why`. Closing the socket with unread data could lose the
/// refusal. Incoming data is therefore discarded until the home disconnects or roughly `limit` has passed.
pub fn refuse(link: Socket, name: &str, why: &str, limit: Duration) -> Result<(), SessionError> {
    let (mut reader, writer) = stream::split(link)?;
    refuse_home(&writer, name, why)?;
    // Closing with unread data would reset the connection and could lose the refusal.
    reader.set_timeout(Some(limit))?;
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline && reader.read_frame().is_ok() {}
    writer.shutdown();
    Ok(())
}

/// Serves one home until it disconnects. The process must be single-threaded and should exit afterwards.
pub fn serve(reader: Reader, writer: Writer, name: &str, terms: SessionOptions) -> Result<(), SessionError> {
    let last = writer.clone();
    serve_until_end(reader, writer, name, terms).inspect_err(|_| end_link(&last))
}

/// Flushes and closes the connection to home. The connection's socket must be in the calling thread's
/// descriptor table.
fn end_link(writer: &Writer) {
    writer.shutdown();
    writer.finish();
}

fn serve_until_end(
    mut reader: Reader,
    writer: Writer,
    name: &str,
    mut terms: SessionOptions,
) -> Result<(), SessionError> {
    afield_guests::sys::signals::block_all()?;
    afield_linux::process::keep_freed_memory();
    // The session holds descriptors for every job, and a login's soft limit is usually 1024.
    let mut files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    files.current = files.maximum;
    if let Err(errno) = rustix::process::setrlimit(rustix::process::Resource::Nofile, files) {
        tracing::warn!("cannot raise the limit on open files: {errno}");
    }

    reader.set_timeout(Some(HANDSHAKE_LIMIT))?;
    let hello = match greet(&mut reader) {
        Ok(hello) => hello,
        Err(error) => {
            if let SessionError::Version { .. } | SessionError::Platform(_) | SessionError::Interface(_) =
                &error
            {
                refuse_home(&writer, name, &error.to_string())?;
            }
            return Err(error);
        }
    };
    if let Some(key) = terms.key
        && hello.resources.network
        && !terms.has_account
        && !terms.limits.has_network
    {
        let error = SessionError::Network(key);
        refuse_home(&writer, name, &error.to_string())?;
        return Err(error);
    }
    let continues = |old| {
        terms
            .undelivered()
            .is_some_and(|directory| keeper::orphan(&directory, old))
    };
    let mut registration = match journal::enter(hello.home, hello.epoch, continues) {
        Ok(registration) => registration,
        Err(error) => {
            refuse_home(&writer, name, &error.to_string())?;
            return Err(error.into());
        }
    };
    if let Some(directory) = terms.undelivered() {
        terms.outage.keeps_writes = terms.limits.spool_bytes != Some(0);
        terms.outage.has_leftovers = keeper::greet(&directory, &hello);
    }
    let loan = match terms.lender().lend(&hello) {
        Ok(loan) => loan,
        Err(why) => {
            welcome(&writer, name, Some(why.clone()), Default::default())?;
            return Err(SessionError::Devices(why));
        }
    };
    let sandbox = match Sandbox::create(&hello, loan, &terms) {
        Ok(sandbox) => sandbox,
        Err(error) => {
            refuse_home(&writer, name, &error.to_string())?;
            return Err(error.into());
        }
    };
    if let Some(registration) = &mut registration {
        registration.note_init(sandbox.init)?;
    }

    let served = serve_sandbox(reader, writer.clone(), name, terms, &hello, sandbox);
    end_link(&writer);
    drop(registration);
    served
}

/// Runs a home's guests in the newly created `sandbox` until the home disconnects.
fn serve_sandbox(
    mut reader: Reader,
    writer: Writer,
    name: &str,
    terms: SessionOptions,
    hello: &Hello,
    mut sandbox: Sandbox,
) -> Result<(), SessionError> {
    let notices = sandbox.notices.take().ok_or(SandboxError::Died)?;
    let cache = terms.cache();
    let store = cache.as_ref().and_then(HomeCache::for_session);
    let store = store.map(|store| store.with_direct_access(terms.limits.direct.clone()));
    let store = store.map(|store| store.with_account(terms.has_account.then(Account::current)));
    let stored = HomeFiles {
        cache,
        volumes: terms.volumes.clone(),
    };
    let lender = terms.lender();
    let loan = LoanState::new(lender.clone(), terms.authorized_homes.clone().zip(terms.key));
    let endpoint = Endpoint::new(
        writer.clone(),
        &[&NODE_INTERFACE],
        &[&HOME_INTERFACE],
        &hello.interfaces,
    )?;

    let (limits, quota) = (terms.limits.clone(), terms.quota.clone());
    let home = HomeClient::new(endpoint.remote(0));
    let Parts {
        supervisor,
        files,
        memory,
    } = Parts::new(
        hello,
        writer.clone(),
        home,
        &mut sandbox,
        store,
        limits.cpus.is_some(),
    )?;
    let (context, tree) = (Arc::clone(&supervisor.context), Arc::clone(&supervisor.tree));

    if let Some(cache) = files.contents() {
        cache.permit_downloads(limits.has_network);
    }
    if hello.resources.network {
        supervisor.sockets.network.enable();
    }
    supervisor
        .descriptors
        .directories
        .set(sandbox.loan().directories())?;
    if !terms.has_account && hello.resources.directories.iter().any(|it| it.source.is_some()) {
        supervisor.descriptors.directories.mark_lent();
    }
    tree.begin_mounts(&hello.mounts);
    writer.start_maintenance()?;
    writer.start_holding()?;

    let keeper = Keeper::start(&context, &tree, &files, hello, &terms, sandbox.init)?;
    let offer = Offer {
        store: files.contents().map(|cache| &cache.store),
        direct: &limits.direct,
        file_systems: context.kernel.count(),
        mount_paths: sandbox.mount_paths(),
        outage: terms.outage,
    };
    welcome(&writer, name, None, offer)?;
    reader.set_timeout(None)?;

    // If the set-up was slow, this reports an outage at once, which must not precede the welcome.
    let lease_holders = crate::outage::watch(&supervisor, &files, limits.memory_bytes)?;
    if let Some(arrivals) = terms.arrivals {
        start("arrivals", arrivals)?;
    }
    if let Some(control) = terms.control {
        let (ending, quota) = (Arc::clone(&context), quota.clone());
        start("control", move || handle_daemon_requests(&ending, quota, control))?;
    }
    if let Some(most_bytes) = limits.memory_bytes {
        files.limit_memory(most_bytes);
    }
    // The embedded node has home's memory, so nothing is gained by moving its guests home.
    if terms.key.is_some() {
        let (context, tracer, limit) = (
            Arc::clone(&context),
            Arc::clone(&supervisor.tracer),
            limits.memory_bytes,
        );
        start("memory limit", move || {
            admission::watch_memory(&context, &tracer, limit)
        })?;
    }
    let priorities = afield_image::NodePriorities::here(!limits.competes);
    let (around, seats) = (Arc::clone(&supervisor), quota.clone());
    start("tracer", move || {
        let (handle, tree, proxies) = (around.tracer.clone(), around.tree.clone(), around.proxies.clone());
        Tracer::new(handle, tree, proxies, around, seats, priorities).run()
    })?;
    start("memory", move || memory.run())?;
    pacing::start(&context)?;
    files.start()?;
    let housekeeper = Housekeeper::new(terms.cache_policy, terms.volumes);
    start("housekeeping", move || housekeeper.run())?;
    let (watched, watched_files) = (Arc::clone(&supervisor), Arc::clone(&files));
    start("titles", move || {
        crate::titles::watch(&watched.context, &watched.tree, &watched.proxies, &watched_files)
    })?;
    let (loads, questions) = channel();
    let (loaded, terms, init) = (
        Arc::clone(&context),
        (limits.clone(), quota.clone()),
        sandbox.init,
    );
    start("load", move || {
        crate::load::serve(&loaded, (&terms.0, &terms.1), init, &questions);
    })?;
    if !limits.competes {
        let watched = Arc::clone(&context);
        start("starvation", move || crate::starvation::watch(&watched, init))?;
    }
    let init = pidfd::open(sandbox.init).ok();
    let (spawner, tasks) = channel::<Task>();
    let (following, moved, tasks_for_lookups) = (Arc::clone(&context), Arc::clone(&files), spawner.clone());
    start("directories", move || {
        crate::moved_directories::follow(&following, &moved, &tasks_for_lookups)
    })?;
    let scanned = Arc::clone(&files);
    start("directory use", move || scanned.report_used_directories())?;
    let (spawning, spawner_files) = (Arc::clone(&supervisor), Arc::clone(&files));
    let (setting_up, setup) = channel();
    let booster = sandbox
        .weights
        .take()
        .map(|weights| weights.lower(setup))
        .transpose()?;
    let dying = booster
        .clone()
        .map(|booster| Dying::start(Arc::clone(&context), booster))
        .transpose()?;
    let memory_bytes = limits.memory_bytes;
    start("spawner", move || {
        let ready = sandbox.wait_until_mounted(&spawning.tree);
        afield_fuse_server::home::end_mounts(&spawner_files);
        let ready = ready.map(|made| spawning.tree.mounts.end(Some(made)));
        let ready = ready.and_then(|()| sandbox.start_translator(&spawning.context.guests));
        if ready.is_ok() {
            watch_init(&spawning.tracer, sandbox.init);
            if let Err(error) = install_through_init(&spawning.descriptors.installer, &sandbox) {
                warn!("cannot start the descriptor installer: {error}");
            }
            match sandbox.start_revalidator() {
                Ok(()) => spawning.tree.client().set_can_revalidate(true),
                Err(error) => warn!("cannot start revalidating changed files: {error}"),
            }
        }
        drop(setting_up);

        let spawner = Arc::new(Spawner::new(
            spawning,
            spawner_files,
            (limits, quota, loan),
            sandbox,
            ready,
        ));
        for task in tasks {
            spawner.run(task);
        }
    })?;
    let server = Server {
        clocks: crate::home_clocks::HomeClocks::new(&supervisor.context, hello),
        moves: Arc::new(Moves::new(
            Arc::clone(&supervisor),
            Arc::clone(&files),
            spawner.clone(),
            booster,
            memory_bytes,
        )),
        supervisor,
        files: Arc::clone(&files),
        spawner,
        loads,
        dying,
        lease_holders,
        thaws: Default::default(),
        keeper: keeper.clone(),
        stored,
        lender,
        is_contained: hello.resources.is_contained,
        mounts: Arc::default(),
    };
    let ended = delivery::read(reader, &endpoint, server, notices);
    if let Some(keeper) = keeper {
        keeper.finish();
    }
    if let (Some(contents), Some(init)) = (files.contents(), init)
        && contents.is_busy()
    {
        // Kill the guests first, so that they do not run while the content cache is flushed.
        let _ = pidfd_send_signal(init, Signal::KILL);
        contents.finish(&files);
    }
    ended
}

/// The control-socket byte that requests the migration of guests off this node. The node daemon sends it to
/// the child process that serves a home. Any other data on that socket is text that says why the child must
/// exit.
pub const VACATE: u8 = 0;

/// Handles the node daemon's requests to evacuate guests or to disconnect from home.
fn handle_daemon_requests(context: &Arc<Context>, quota: Quota, mut control: UnixStream) {
    let mut first = [0];
    let mut why = String::new();
    // EOF needs no handling: this process dies with the daemon.
    while matches!(control.read(&mut first), Ok(1)) {
        if first == [VACATE] {
            let (vacating, quota) = (Arc::clone(context), quota.clone());
            let vacate = move || {
                match vacating.home.vacate() {
                    Ok(count) => debug!("{count} guests stay"),
                    Err(error) => debug!("moving guests away: {error}"),
                }
                quota.note_vacated();
            };
            if let Err(error) = start("vacate", vacate) {
                warn!("guests stay: {error}");
            }
            continue;
        }
        why.push(first[0].into());
        if control.read_to_string(&mut why).is_ok() {
            let _ = context.home.farewell(why);
            context.writer.shutdown();
        }
        return;
    }
}

fn install_through_init(installer: &Installer, sandbox: &Sandbox) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    sandbox.start_installer(&theirs)?;
    installer.set_channel(ours);
    Ok(())
}

/// Starts a thread that ends the node's session with home when the sandbox's init process exits.
fn watch_init(tracer: &Arc<Handle>, init: Pid) {
    let watcher = Arc::clone(tracer);
    let watch = move || {
        afield_guests::sys::process::wait_for_exit(init);
        // All guests exit before init does, so the tracer has already been notified of them.
        watcher.send(Order::End);
    };
    if let Err(error) = start("init", watch) {
        warn!("cannot monitor init: {error}");
    }
}

fn greet(reader: &mut Reader) -> Result<Hello, SessionError> {
    let frame = reader.read_frame()?;
    if frame.kind != Kind::Hello {
        return Err(LinkError::Unexpected {
            expected: Kind::Hello,
            got: frame.kind,
        }
        .into());
    }
    afield_link::platform::check(&frame.payload)?;

    // In every version, `Hello` begins with the protocol number.
    let protocol = u32::from(*frame.payload.first().unwrap_or(&0) & 0x7f);
    let hello: Hello = match wire::decode(&frame.payload) {
        Ok(hello) => hello,
        Err(_) if protocol != afield_link::PROTOCOL => {
            return Err(SessionError::Version {
                home: protocol,
                version: "unknown".to_owned(),
                node: afield_link::PROTOCOL,
            });
        }
        Err(error) => return Err(LinkError::from(error).into()),
    };
    if hello.protocol != afield_link::PROTOCOL {
        return Err(SessionError::Version {
            home: hello.protocol,
            version: hello.version,
            node: afield_link::PROTOCOL,
        });
    }
    endpoint::check_offers(&[&HOME_INTERFACE], &hello.interfaces)?;
    Ok(hello)
}

fn refuse_home(writer: &Writer, name: &str, why: &str) -> Result<(), LinkError> {
    let refusal = SessionRefusal::Other(why.to_owned());
    welcome(writer, name, Some(refusal), Default::default())
}

/// The parts of a [`Welcome`] that a refusal leaves empty.
#[derive(Default)]
struct Offer<'a> {
    store: Option<&'a afield_content_cache::Store>,
    direct: &'a [PathBuf],
    file_systems: usize,
    mount_paths: Vec<String>,
    outage: OutageTerms,
}

fn welcome(
    writer: &Writer,
    name: &str,
    refusal: Option<SessionRefusal>,
    offer: Offer<'_>,
) -> Result<(), LinkError> {
    let store = offer.store;
    let message = Welcome {
        protocol: afield_link::PROTOCOL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        platform: Platform::local(),
        refusal,
        name: name.to_owned(),
        cpus: thread::available_parallelism().map_or(1, |count| count.get() as u32),
        caches_contents: store.is_some(),
        is_cache_warm: store.is_some_and(afield_content_cache::Store::is_warm),
        finds_copies: store.is_some_and(|store| store.account.is_some()),
        direct: offer.direct.to_vec(),
        file_systems: offer.file_systems as u32,
        mount_paths: offer.mount_paths,
        outage: offer.outage,
        interfaces: vec![NODE_INTERFACE.offer()],
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        wall_ms: Some(afield_link::wall_clock::reported_ms()),
        cpu_model: afield_image::local_cpu_model().to_owned(),
        cpu: afield_image::local_cpu(),
    };
    writer.write_frame(Kind::Welcome, 0, &[&wire::encode(&message)?])
}

/// Acts as the embedded node, over the inherited Unix socket `descriptor`.
pub fn serve_embedded(descriptor: OwnedFd, volumes: PathBuf) -> Result<(), SessionError> {
    afield_guests::sys::namespaces::die_with_parent(None)?;
    let terms = SessionOptions {
        // Only the machine owner's programs run here, so use normal priority.
        limits: Limits {
            competes: true,
            devices: DeviceGrant::all(),
            ..Limits::default()
        },
        has_account: true,
        volumes,
        ..SessionOptions::default()
    };
    let (reader, writer) = stream::split(Socket::Unix(UnixStream::from(descriptor)))?;
    serve(reader, writer, "embedded", terms)
}
