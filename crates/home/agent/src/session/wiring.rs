//! Builds the parts of a session from the bottom up.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};

use afield_archives::Hosts;
use afield_dial::mounts::MountSnapshot;
use afield_dial::nodes::Connection;
use afield_file_service::coherence::Coherence;
use afield_file_service::files::FileService;
use afield_file_service::files::prefetch::PrefetchBudget;
use afield_hub::EventQueue;
use afield_link::shared_reader::SharedReader;
use afield_link::shortcuts::Shortcut;
use afield_link::wire::Welcome;
use afield_linux::Pid;
use afield_proto::runtime::RuntimeDir;
use afield_streams::table::Streams;

use super::calls::Calls;
use super::deaths::Deaths;
use super::deaths::fencing::Fencing;
use super::export::Export;
use super::export::confinement::Confinement;
use super::export::downloads;
use super::files::FileRequests;
use super::guests::Guests;
use super::guests::poller::Poller;
use super::link::NodeLink;
use super::outages::Outages;
use super::peers::Peers;
use super::piggyback::LinkPiggyback;
use super::reports::Reports;
use super::table::Sessions;
use super::writes::Writes;
use super::{Session, SessionError};

/// The agent's resources that each of its sessions uses.
pub(crate) struct Resources<'a> {
    pub runtime: RuntimeDir,
    /// Absent if nodes may cache nothing.
    pub coherence: Option<&'a Arc<Coherence>>,
    pub budget: PrefetchBudget,
    /// Absent if nodes may download nothing.
    pub download_hosts: Option<Hosts>,
    pub journal: Arc<EventQueue>,
    pub sessions: Weak<Sessions>,
}

impl Session {
    /// Creates home's state for a new connection to a node. The handshake on `connection` must be complete.
    pub(crate) fn new(
        name: String,
        connection: Connection,
        embedded_pid: Option<Pid>,
        confinement: Confinement,
        resources: Resources<'_>,
    ) -> Result<Self, SessionError> {
        let Resources {
            runtime,
            coherence,
            mut budget,
            download_hosts,
            journal,
            sessions,
        } = resources;
        let Connection {
            reader,
            writer,
            welcome,
            skew,
            announced_mounts,
        } = connection;
        let link = Arc::new(NodeLink::new(name, embedded_pid, writer, welcome, skew)?);
        let mount_points = mount_points(link.welcome(), &announced_mounts);
        let (poller, deputies) = (Poller::new()?, Arc::default());

        // File contents travel in frames, whose buffers are worth reusing.
        afield_linux::process::keep_freed_memory();
        let fencing = Fencing::new(&deputies);
        let chain = fencing.record(confinement.layers()?);
        let mut options = file_options(&link, &budget, &confinement);
        let downloading = download_hosts.filter(|_| options.content_cache && coherence.is_some());
        let downloading = downloading.map(|hosts| {
            let (sender, uploads) = afield_sync::mpsc::sync_channel(downloads::UPLOADS_QUEUED_MAX);
            options.uploads = Some(sender);
            (uploads, hosts)
        });
        let service = FileService::new(Path::new("/"), coherence, chain, options)?;
        let export = Arc::new(Export::new(&link, service, confinement, announced_mounts));
        if let Some((uploads, hosts)) = downloading {
            downloads::start(&export, uploads, hosts)?;
        }

        // The node's disk is not encrypted.
        let keeps_writes = link.welcome().outage.keeps_writes && export.view().encrypt.is_empty();
        // A job could otherwise remove its source while the only copy is in the node's memory.
        let writers_wait = export.changes_node() && !keeps_writes && embedded_pid.is_none();
        if writers_wait {
            let is_off = |it: &Shortcut| *it == Shortcut::WriteBehind || budget.disabled.contains(*it);
            budget.disabled = Shortcut::ALL.iter().copied().filter(is_off).collect();
        }
        let streams = Streams::new()?.buffering_inherited(embedded_pid.is_none() && !writers_wait);
        for source in streams.event_fds() {
            poller.add_streams(source)?;
        }

        let guests = Arc::new(Guests::new(
            &link,
            &export,
            deputies,
            poller,
            streams,
            runtime,
            Peers::new(&sessions),
        ));
        // A send fails if the link has already ended. The session must still begin, because only its readers learn why.
        if keeps_writes {
            guests.end_on_error(link.node().keep_writes());
        }

        let reports = Arc::new(Reports::new(&link, &export, &guests, journal));
        let outages = Arc::new(Outages::new(&link, &export, &guests, &reports));
        let deaths = Arc::new(Deaths::new(
            &link,
            &export,
            &guests,
            &reports,
            &outages,
            fencing,
            Peers::new(&sessions),
        ));
        let writes = Arc::new(Writes::new(
            &link,
            &export,
            &guests,
            &reports,
            &deaths,
            keeps_writes,
        )?);
        let files = Arc::new(FileRequests::new(
            &link, &export, &guests, &reports, &deaths, &writes, budget,
        ));
        let calls = Arc::new(Calls::new(
            &link, &export, &guests, &reports, &outages, &deaths, &writes, &files,
        ));

        let coherence = export.files().cache.coherence();
        link.writer().set_piggyback(Arc::new(LinkPiggyback {
            replies: Arc::clone(files.queued_replies()),
            facts: Arc::clone(calls.facts()),
            files: coherence.map(|it| it.piggyback()),
            streams: Arc::clone(guests.streams()),
        }));
        if let Some(coherence) = coherence {
            let teller = link.writer().clone();
            // Errors surface on the next regular frame write.
            coherence.set_notifier(move || drop(teller.try_flush_piggyback()));
        }
        if budget.disabled != Default::default() {
            guests.end_on_error(link.node().disable_shortcuts(budget.disabled));
        }
        // No request has been read yet, so these precede the reply for which the sandbox's init waits first.
        let directories = &export.resources().directories;
        guests.end_on_error(files.prefetch().for_mounts(directories, &mount_points));

        Ok(Self {
            link,
            export,
            guests,
            reports,
            outages,
            deaths,
            writes,
            files,
            calls,
            turns: SharedReader::new(reader)?,
            reader_count: AtomicUsize::new(0),
            rest: Default::default(),
        })
    }
}

/// Lists the paths on which a new sandbox mounts the node's own files, or one of home's file systems.
fn mount_points(welcome: &Welcome, announced: &MountSnapshot) -> Vec<PathBuf> {
    let separate = announced
        .points()
        .into_iter()
        .filter(|point| point.file_system < welcome.file_systems);
    let own = welcome.mount_paths.iter().map(PathBuf::from);
    own.chain(separate.map(|point| OsString::from_vec(point.path).into()))
        .collect()
}

fn file_options(
    link: &NodeLink,
    budget: &PrefetchBudget,
    confinement: &Confinement,
) -> afield_file_service::files::Options {
    // The embedded node's files are local, and its round trips are cheap.
    let (welcome, is_remote) = (link.welcome(), link.embedded_pid().is_none());
    afield_file_service::files::Options {
        content_cache: welcome.caches_contents && is_remote,
        is_cache_warm: welcome.is_cache_warm,
        // One name can stand for several machines, as with a batch system.
        node: format!("{} {}", link.name(), welcome.name),
        read_index: Some(crate::files::checkout::read_index),
        has_no_secrets: false,
        // A file's real path may lie outside a restricted node's grant.
        sends_paths: welcome.finds_copies && !confinement.view().is_restricted(),
        direct: welcome.direct.clone(),
        node_page_bytes: welcome.platform.page_bytes,
        speculates: budget.answers_max > 0 && is_remote,
        kernel_files: !budget.disabled.contains(Shortcut::KernelFiles),
        uploads: None,
    }
}
