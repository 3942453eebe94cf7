//! The `afield node` command.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use afield_daemon::admission::{AuthorizedHomes, limits_of};
use afield_daemon::bridge::{self, Bridge};
use afield_daemon::drain::{self, PidFile};
use afield_daemon::locator::Locator;
use afield_daemon::{journal, listener, session};
use afield_link::secure::{Fingerprint, Identity};
use afield_proto::runtime::RuntimeDir;
use afield_text::counted;

use super::become_daemon;
use super::invite::{self, AddressMarker};
use crate::apparmor;
use crate::cli::nodes::DEFAULT_PORT;
use crate::cli::{Node, NodeCommand};
use crate::config::node_storage::{cache_policy, host_name, login_cache_policy, state_directory};
use crate::config::{ConfigError, GRACE_SECONDS_MAX, Options, Settings, Source};
use crate::failure::{Failure, about, at};
use crate::output::output;
use crate::sys;

/// Runs or drains a node daemon.
pub fn execute(choice: &Node, options: Options) -> Result<(), Failure> {
    apparmor::use_exempt_copy();
    let log = choice.log.clone();
    let options = Options { log, ..options };
    if let Some(home) = &choice.bridge {
        return bridge(options, home, choice);
    }

    let mut settings = Settings::of_command(&options)?;
    settings
        .scheduling
        .drain_seconds
        .set("--drain-seconds", choice.drain_seconds);
    match (&choice.command, choice.embedded_fd) {
        (Some(NodeCommand::Drain { no_wait, timeout }), _) => drain(&settings, !no_wait, *timeout),
        (_, Some(descriptor)) => embedded(&settings, descriptor),
        (_, None) => listen(&settings, choice),
    }
}

/// Runs the node daemon, serving the homes whose keys are authorized.
///
/// With `--invite`, prints a one-time code for pairing a new home with this node. If the daemon is already
/// running, `--invite` prints the code without starting another daemon.
fn listen(settings: &Settings, choice: &Node) -> Result<(), Failure> {
    let (invitation, shares) = (&choice.invitation, choice.share);
    let address = choice.listen.as_deref().map(invite::listen_address);
    let address = address.transpose().map_err(Failure::internal)?;
    let runtime = &settings.runtime_dir.value;
    let is_meant = |running: &_| address.as_ref().is_none_or(|address| address == running);
    if invitation.invite
        && let Some(running) = invite::running_nodes(runtime).into_iter().find(is_meant)
    {
        return invite::print(settings, running, invitation);
    }
    let address = address.unwrap_or((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT).into());
    afield_linux::features::check_listener().map_err(Failure::internal)?;
    let path = settings.authorized_homes();
    // Report errors in the file now instead of when a home connects.
    let homes = AuthorizedHomes::load(&path)?;

    let identity = Identity::load_or_make(&settings.key())?;
    let key = identity.fingerprint();
    let count = match homes.homes().count() {
        0 => "no home yet".to_owned(),
        count => counted(count, "home", "homes"),
    };
    become_daemon(settings)?;
    let failed = about(format!("listen on {address}"));
    let listener = TcpListener::bind(address).map_err(&failed)?;
    let ended = journal::enable(&runtime.join("sessions")).map_err(Failure::internal)?;
    if ended > 0 {
        tracing::warn!(ended, "cleaned up stale sessions");
    }
    let _mark = PidFile::put(runtime).map_err(at(runtime))?;
    let name = host_name();
    let bound = listener.local_addr().map_err(&failed)?;
    let marker = AddressMarker::create(runtime, bound).map_err(&failed)?;
    let hub = RuntimeDir::at(runtime.join("shared"));
    let _ownership = shares.then(|| own_hub(&hub)).transpose()?;
    if invitation.invite {
        invite::print(settings, bound, invitation)?;
    }
    let options = listener::Options {
        name: name.clone(),
        identity,
        authorized_homes: path.clone(),
        admits_by_login: false,
        grace: grace_max(settings, false),
        drain_time: Duration::from_secs(settings.scheduling.drain_seconds.value),
        idle: None,
        cache_policy: cache_policy(settings),
        volumes: settings.volumes_directory.value.clone(),
        shared: shares.then(|| hub.path().to_owned()),
    };
    listener::listen(listener, &options, |bound| {
        if invitation.invite {
            return;
        }
        let shown = match bound.ip().is_unspecified() {
            true => format!("{name}:{}", bound.port()),
            false => bound.to_string(),
        };
        // For callers that used port 0 or wait for readiness. The daemon also runs if this is not read.
        let _ = output(&format!(
            "listening on {bound}\nadmits {count}: {}\nhomes trust it with: afield trust add {name} {shown} {key}\n",
            path.display()
        ));
    })
    .map_err(&failed)?;
    drop(marker);
    if shares && invite::running_nodes(runtime).is_empty() {
        // The hub would notice by itself, but only after this process has exited.
        afield_proto::client::stop(&hub, true)?;
    }
    Ok(())
}

/// Returns the longest time for which this node keeps guests without their home. On a user's own account, home decides.
fn grace_max(settings: &Settings, is_own: bool) -> Duration {
    const LENT: Duration = Duration::from_hours(1);
    match settings.grace_seconds.source {
        Source::Default if !is_own => LENT,
        Source::Default => Duration::from_secs(GRACE_SECONDS_MAX),
        _ => Duration::from_secs(settings.grace_seconds.value),
    }
}

/// Keeps a node's lock server running while the returned file is open. `afield node --share` starts this
/// server, which also serves mailboxes (message queues) and service names. The file holds a shared `flock`;
/// the server exits when the last such `flock` is released, even by `SIGKILL`.
fn own_hub(hub: &RuntimeDir) -> Result<File, Failure> {
    hub.prepare()?;
    let path = hub.owners_lock();
    invite::lock_shared(&path).map_err(at(&path))
}

/// Makes this machine's node refuse new programs and exit once the running ones have finished.
fn drain(settings: &Settings, waits: bool, seconds_max: Option<u64>) -> Result<(), Failure> {
    let directory = &settings.runtime_dir.value;
    let failed = about(directory.display());
    let nodes = drain::drain(directory).map_err(&failed)?;
    if nodes.is_empty() {
        let shown = directory.display();
        bail!("no node runs here with the runtime directory {shown}");
    }
    if let Some(seconds) = seconds_max {
        drain::stop_after(&nodes, Duration::from_secs(seconds));
    }
    if waits {
        nodes.iter().try_for_each(|node| node.wait()).map_err(&failed)?;
    }
    Ok(())
}

/// Relays standard input and output to the user's node daemon. Home runs this on the node after logging in by
/// ssh. Before relaying, it reports success or failure in lines that begin with `afield-bootstrap`.
fn bridge(mut options: Options, home: &str, choice: &Node) -> Result<(), Failure> {
    let (settings, mistake) = match Settings::load(&options) {
        Ok(settings) => (settings, None),
        Err(mistake) => {
            options.config = Some("/dev/null".into());
            (Settings::load(&options)?, Some(mistake))
        }
    };
    become_daemon(&settings)?;

    let earlier = choice.resume.as_deref().and_then(Locator::parse);
    let resumed = earlier.as_ref().and_then(bridge::resume);
    // Only an account has several machines that stay. A command that leads elsewhere has lost its allocation or container.
    if choice.own_account
        && resumed.is_none()
        && let Some((this, its)) = earlier.as_ref().and_then(Locator::other_machine)
    {
        return output(&format!("afield-bootstrap elsewhere {this} {its}\n"));
    }

    match connect_bridge(&settings, mistake, home, choice, resumed) {
        Ok((key, way)) => {
            output(&format!(
                "afield-bootstrap key {key}\nafield-bootstrap ready {}\n",
                way.locator
            ))?;
            bridge::relay(&way).map_err(Failure::internal)?;
        }
        Err(why) => output(&format!("afield-bootstrap failed {why}\n"))?,
    }
    Ok(())
}

fn connect_bridge(
    settings: &Settings,
    mistake: Option<ConfigError>,
    home: &str,
    choice: &Node,
    resumed: Option<bridge::DaemonConnection>,
) -> Result<(Fingerprint, bridge::DaemonConnection), Box<dyn std::error::Error>> {
    let home: Fingerprint = home.parse()?;
    let identity = Identity::load_or_make(&settings.key())?;
    if let Some(way) = resumed {
        return Ok((identity.fingerprint(), way));
    }

    let (mut name, limits) = (host_name(), choice.limits.as_deref().unwrap_or_default());
    if let Some(word) = &choice.apart {
        name = format!("{name}-{word}");
    }
    let program = apparmor::original_program()?;
    let grace = grace_max(settings, choice.own_account);
    let policy = login_cache_policy(settings, &limits_of(limits)?);
    let bridge = Bridge::at(
        state_directory(&program, &name)?,
        policy,
        settings.volumes_directory.value.clone(),
    )?;
    // A running daemon has read its configuration, and its guests depend on home reconnecting.
    if let Some(mistake) = mistake.filter(|_| !bridge.is_running()) {
        return Err(mistake.into());
    }
    let drain_time = Duration::from_secs(settings.scheduling.drain_seconds.value);
    let way = bridge.reach(&identity, &name, (grace, drain_time), home, limits)?;
    bridge::remove_other_versions(&program);
    Ok((identity.fingerprint(), way))
}

/// Runs a node on the home machine itself, serving the one connection inherited as `descriptor`.
fn embedded(settings: &Settings, descriptor: i32) -> Result<(), Failure> {
    let descriptor =
        sys::process::adopt_descriptor(descriptor).map_err(about(format!("--embedded-fd {descriptor}")))?;
    become_daemon(settings)?;
    session::serve_embedded(descriptor, settings.volumes_directory.value.clone()).map_err(Failure::internal)
}
