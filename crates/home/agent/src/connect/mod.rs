//! Opens sessions, and closes those that are no longer used. [`afield_dial`] makes the connections.

mod activity;
mod breaks;
mod following;
mod instances;
mod load;
mod loans;
mod login;
mod management;
mod private_tmp;
mod rejections;
mod replacement;
mod views;
mod volumes;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use afield_dial::login::credentials::RecentCredentials;
use afield_dial::login::routes::Routes;
use afield_dial::login::waiters::{LoginGuard, Logins, Requester};
use afield_dial::login::{Bootstrap, Login};
use afield_dial::nodes::{self, Connection, NodeError, Resumption};
use afield_dial::pending_sessions::PendingSessions;
use afield_file_service::coherence::Coherence;
use afield_hub::EventQueue;
use afield_link::secure::Identity;
use afield_link::stream::{LinkError, Socket};
use afield_linux::Pid;
use afield_pause_points::PausePoint;
use afield_proto::place::Place;
use afield_sync::mpsc::{self, Sender, SyncSender};
use afield_sync::{Mutex, rank};
use afield_view::View;

use self::activity::Activity;
use self::instances::Instances;
use self::loans::Loans;
use self::management::Configuration;
use self::rejections::Rejections;
use self::views::Views;
use crate::options::{Loader, Options};
use crate::session::event_loop::EventLoop;
use crate::session::export::confinement::Confinement;
use crate::session::parts::PartRef;
use crate::session::table::{Reached, Sessions, SlotKey};
use crate::session::wiring::Resources;
use crate::session::{Session, SessionError, readers};

pub(crate) use self::instances::Reservation;

/// A message to the main thread of the agent.
pub(crate) enum MainRequest {
    /// Wakes the main thread so that it starts checking for unused sessions. Jobs with isolation options such
    /// as `--hide` get separate connections, which must be closed after use. This event is sent when such a
    /// connection opens.
    ViewInUse,
    /// Asks the main thread to start a node on the home machine itself, connected through the given socket.
    /// The node's pid is sent back on the channel.
    StartNode(OwnedFd, Sender<io::Result<Pid>>),
    /// Starts ssh or another command that logs in to a node, and replies with its pid and connection.
    StartLogin(Box<Login>, Sender<io::Result<(Pid, Bootstrap)>>),
    /// A connection to a node has ended. Carries the node's pid if the node runs as a child process of the
    /// agent.
    SessionOver(Option<Pid>),
    /// Asks the main thread to kill the child with this pid. The child is ssh or another command that
    /// connects home to a node.
    EndLogin(Pid),
    /// Shuts down the agent.
    Stop,
}

/// A new session, whose event loop the layers above have to run.
pub(crate) struct OpenedSession {
    pub place: Place,
    pub events: EventLoop,
}

/// The sessions, and what it takes to open one.
pub(crate) struct Connections {
    /// The configuration at startup. Values that can be reloaded are read from `configuration` instead.
    pub options: Options,
    pub configuration: Configuration,
    pub sessions: Arc<Sessions>,
    pub pending_sessions: Arc<PendingSessions>,
    pub views: Views,
    loans: Loans,
    private_tmps: Mutex<private_tmp::Reusable, rank::PrivateTmps>,
    pub instances: Instances,
    /// The clients that wait for a login to a node.
    pub logins: Logins,
    pub rejections: Arc<Rejections>,
    credentials: Arc<RecentCredentials>,
    routes: Routes,
    pub activity: Activity,
    /// The queue of the event log.
    pub journal: Arc<EventQueue>,
    pub main_thread: Sender<MainRequest>,
    /// Takes the event loop of each new session to the layer that handles its events.
    opened: SyncSender<OpenedSession>,
    coherence: OnceLock<Option<Arc<Coherence>>>,
}

impl Connections {
    pub(crate) fn new(
        options: Options,
        reload: Loader,
        main_thread: Sender<MainRequest>,
        opened: SyncSender<OpenedSession>,
    ) -> io::Result<Self> {
        Ok(Self {
            configuration: Configuration::new(options.clone(), reload),
            rejections: Arc::new(Rejections::new(options.runtime.clone())),
            options,
            sessions: Arc::default(),
            pending_sessions: Arc::default(),
            views: Views::default(),
            loans: Loans::default(),
            private_tmps: Mutex::default(),
            instances: Instances::default(),
            logins: Logins::default(),
            credentials: Arc::default(),
            routes: Routes::default(),
            activity: Activity::default(),
            journal: Arc::new(EventQueue::new()?),
            main_thread,
            opened,
            coherence: OnceLock::new(),
        })
    }

    pub(crate) fn tell_main_thread(&self, request: MainRequest) {
        // The main thread stops listening only when it is about to end all sessions and children anyway.
        let _ = self.main_thread.send(request);
    }

    /// Returns the default connection to a node, opening it if needed. Jobs use this connection unless they
    /// have isolation options such as `--hide`. If the node has `restrict = true`, the connection serves only
    /// status queries and gives no access to the user's files.
    pub(crate) fn session(
        &self,
        place: &Place,
        name: &str,
        environment: &[Vec<u8>],
        client: Option<Arc<dyn Requester>>,
    ) -> Result<Arc<Session>, NodeError> {
        let view = self.view_on(place, &View::default(), environment, || None);
        self.session_with(&view, place, 0, name, environment, client)
    }

    /// Returns a connection to the node `place`, opening it if needed. The connection has the isolation
    /// settings `view`, which must come from [`view_on`](Self::view_on).
    ///
    /// Each `sandbox_id` has its own connection and its own sandbox on the node. A job uses sandbox 0 unless
    /// its pid is already taken there.
    ///
    /// The job's `environment` is passed to ssh or the launch command. `client` receives progress reports if
    /// connecting is slow.
    pub(crate) fn session_with(
        &self,
        view: &View,
        place: &Place,
        sandbox_id: u32,
        name: &str,
        environment: &[Vec<u8>],
        client: Option<Arc<dyn Requester>>,
    ) -> Result<Arc<Session>, NodeError> {
        self.follow(place, environment);
        let key = SlotKey {
            place: place.clone(),
            index: self.views.session_index(view, sandbox_id),
        };
        self.open(key, view, name, environment, client, None)
    }

    /// Returns the session in the slot `key`, or opens one. The session with the number `outdated` does not count.
    fn open(
        &self,
        key: SlotKey,
        view: &View,
        name: &str,
        environment: &[Vec<u8>],
        client: Option<Arc<dyn Requester>>,
        outdated: Option<u64>,
    ) -> Result<Arc<Session>, NodeError> {
        let place = &key.place;
        let is_current = |session: &Arc<Session>| Some(session.link.number()) != outdated;
        // A node stays in use while the login to its successor waits in a batch queue.
        if matches!(place, Place::Shell(_))
            && let Some(session) = self.usable(&key).filter(is_current)
        {
            session.rest.reopen(&session);
            return Ok(session);
        }

        let abandoned = |why: String| NodeError::Login {
            node: name.to_owned(),
            refusal: why.into(),
        };
        let turn = matches!(place, Place::Ssh(..) | Place::Shell(_)).then(|| {
            self.logins
                .take_turn((key.place.clone(), key.index), client.clone())
        });
        let turn = turn.transpose().map_err(abandoned)?;
        let slot = Arc::clone(self.sessions.slots.lock().entry(key.clone()).or_default());
        // Hold the lock while connecting, so that other callers wait for the result.
        let mut reached = slot.connecting.lock();

        let mut earlier = slot.session().filter(is_current).filter(is_live);
        let prompt = earlier
            .as_ref()
            .and_then(|it| it.outages.contact().prompt.get().cloned());
        let (prompt, daemon, mut login) = (prompt.unwrap_or_default(), Arc::default(), None);
        let route = match place {
            Place::Ssh(url, _) => self.routes.get(url),
            _ => None,
        };
        let log_in = || {
            let home = Identity::load_or_make(&self.options.key)?.fingerprint();
            let waiters = turn.as_ref().map(LoginGuard::waiters).unwrap_or_default();
            Ok::<_, NodeError>(self.by_login(place, name, environment, home, waiters, (&prompt, &daemon)))
        };
        // An agent that stays only for resting sessions would close this one as soon as it is awake.
        let _busy = earlier
            .as_ref()
            .filter(|it| it.rest.is_resting())
            .map(|_| self.activity.begin());

        let mut is_elsewhere = false;
        if let Some(session) = &earlier
            && let Some(probe) = self.probe(
                (place, session),
                environment,
                &mut reached,
                (&log_in, &daemon),
                client.as_deref(),
            )?
        {
            (login, is_elsewhere) = (Some(probe.connector), probe.is_elsewhere);
        }
        earlier.take_if(|_| is_elsewhere);

        if let Some(session) = &earlier
            && let Err(link) = session.rest.wake(session)
            && let Resumption::Ended(connector) =
                self.resume(session, link, login.take().map_or_else(log_in, Ok)?)?
        {
            login = Some(connector);
        }

        if let Some(session) = &earlier.filter(is_live) {
            if is_worth_keeping(session) {
                // A client on a terminal then logs in, which resumes the session. The next reconnection tries a new ssh-agent.
                if let Err(error) = self.check_login(place, session)
                    && !self.has_new_agent(place, environment)
                {
                    return Err(error);
                }
                return Ok(Arc::clone(session));
            }
            // The disconnected session has no guests to resume, and a fresh connection shows at once whether
            // the node is reachable.
            session.deaths.retire(&SessionError::Abandoned);
        }

        let (connection, embedded, pending) = if *place == Place::Embedded {
            let (connection, embedded) = self.start_embedded(name, view)?;
            (connection, Some(embedded), None)
        } else {
            let identity = Identity::load_or_make(&self.options.key)?;
            let connector = match place {
                Place::Tcp { address, key } => nodes::by_address(address, name, Some(*key)),
                _ => login.map_or_else(log_in, Ok)?,
            };
            let (grace, pending) = (self.configuration.current().grace, &self.pending_sessions);
            let (connection, pending) = nodes::connect(
                connector,
                turn.is_some(),
                name,
                identity,
                grace,
                pending,
                (&view.devices, &view.resources),
            )?;
            (connection, None, Some(pending))
        };

        let session = self
            .begin_session(connection, place, name, embedded, view)
            .map_err(NodeError::Home)?;
        session
            .outages
            .contact()
            .prompt
            .get_or_init(|| Arc::clone(&prompt));
        if let Some(old) = slot.session().filter(|old| is_elsewhere || !is_current(old)) {
            let is_former = &old.outages.contact().is_former;
            is_former.store(is_elsewhere, Ordering::Relaxed);
            self.set_aside(place, old);
        }
        *slot.session.lock() = Some(Arc::clone(&session));
        *reached = Reached {
            route,
            daemon: daemon.get().cloned(),
        };
        // In this order, the session is always visible in either `sessions` or `pending_sessions`.
        drop(reached);
        drop(pending);
        turn.iter().try_for_each(LoginGuard::check).map_err(abandoned)?;
        Ok(session)
    }

    fn usable(&self, key: &SlotKey) -> Option<Arc<Session>> {
        let session = self.sessions.slots.lock().get(key)?.session();
        session.filter(is_live).filter(is_worth_keeping)
    }

    fn start_embedded(&self, name: &str, view: &View) -> Result<(Connection, Pid), NodeError> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().map_err(NodeError::Embedded)?;
        let (answer, answered) = mpsc::channel();
        let gone = || NodeError::Embedded(io::Error::other("the agent is shutting down"));
        self.main_thread
            .send(MainRequest::StartNode(theirs.into(), answer))
            .map_err(|_| gone())?;

        let pid = answered
            .recv()
            .map_err(|_| gone())?
            .map_err(NodeError::Embedded)?;
        nodes::handshake(Socket::Unix(ours), name, (&view.devices, &view.resources))
            .map(|connection| (connection, pid))
            .map_err(|error| {
                self.tell_main_thread(MainRequest::SessionOver(Some(pid)));
                match error {
                    NodeError::Protocol {
                        source: LinkError::Closed | LinkError::Unsendable | LinkError::Io(_),
                        ..
                    } => NodeError::EmbeddedEnded {
                        log: self.options.runtime.log().display().to_string(),
                    },
                    error => error,
                }
            })
    }

    /// Returns the tracker that invalidates nodes' caches when home's files change. The tracker is started on
    /// first use. Returns `None` if caching is disabled or unavailable, in which case nodes cache nothing.
    fn coherence(&self) -> Option<&Arc<Coherence>> {
        if !self.configuration.current().caches {
            return None;
        }
        let make = || {
            Coherence::start()
                .inspect_err(|error| tracing::warn!("file caching on nodes is disabled: {error}"))
                .ok()
        };
        let coherence = self.coherence.get_or_init(make).as_ref()?;
        coherence.set_watches_shared(self.configuration.current().caches_shared);
        Some(coherence)
    }

    fn begin_session(
        &self,
        connection: Connection,
        place: &Place,
        name: &str,
        embedded: Option<Pid>,
        view: &View,
    ) -> io::Result<Arc<Session>> {
        PausePoint::AgentWelcome.reach();
        tracing::info!(node = name, its_name = connection.welcome.name, "session begins");
        let resources = Resources {
            runtime: self.options.runtime.clone(),
            coherence: self.coherence(),
            budget: self.configuration.current().prefetch_policy,
            download_hosts: self.configuration.current().download_hosts.clone(),
            journal: Arc::clone(&self.journal),
            sessions: Arc::downgrade(&self.sessions),
        };
        let confinement = Confinement::new(view.clone(), &self.views.temporary);
        let session = Session::new(name.to_owned(), connection, embedded, confinement, resources);
        let session = Arc::new(session.map_err(io::Error::other)?);

        if view.has_layers() || view.resources.is_contained || !view.resources.directories.is_empty() {
            session.export.files().labels.hide();
        }
        let sent = session
            .export
            .set_mapped_files(&self.configuration.current().mapped_files);
        session.guests.end_on_error(sent);
        session.outages.record_stale_reads_in(&self.options.store);
        session.writes.save_in(&self.options.store);
        (session.export.files().names.spares).make_in(self.options.store.join("spares"));
        session.deaths.watch_drains()?;
        readers::start(&session, self.configuration.current().readers.max(1))?;
        let opened = self.opened.send(OpenedSession {
            place: place.clone(),
            events: EventLoop::new(&session),
        });
        opened.map_err(|_| io::Error::other("the agent is shutting down"))?;

        session.export.attach(&session);
        if let Some(time_max) = self.rest_time(place, view) {
            session.rest.allow(time_max);
        }
        let is_restricted = view.is_restricted() && self.would_restrict(&View::default(), place);
        session
            .outages
            .find_leftovers(&PartRef::new(&session), &self.options.store, is_restricted);
        if !view.is_plain() {
            self.tell_main_thread(MainRequest::ViewInUse);
        }
        Ok(session)
    }
}

fn is_live(session: &Arc<Session>) -> bool {
    !session.guests.is_over() && !session.deaths.fencing().is_retired()
}

fn is_worth_keeping(session: &Arc<Session>) -> bool {
    session.outages.contact().is_connected() || !session.guests.all_deputies().is_empty()
}

impl afield_hub::Agent for Connections {
    fn runtime(&self) -> &Path {
        self.options.runtime.path()
    }

    fn key_file(&self) -> &Path {
        &self.options.key
    }

    fn sessions(&self) -> Vec<Arc<dyn afield_hub::GuestControl>> {
        self.sessions
            .all()
            .into_iter()
            .map(|session| session as _)
            .collect()
    }
}
