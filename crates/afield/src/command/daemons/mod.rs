//! The commands that run the agent and the node daemon.

pub mod agent;
mod invite;
pub mod node;

use std::io;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use crate::config::Settings;
use crate::failure::Failure;

/// Performs the setup common to all daemons: ignores `SIGPIPE` and initializes logging. Returns a handle for
/// replacing the log filter.
pub(super) fn become_daemon(settings: &Settings) -> Result<reload::Handle<Targets, Registry>, Failure> {
    become_daemon_with(settings.log_filter().map_err(Failure::internal)?)
}

pub(super) fn become_daemon_with(filter: Targets) -> Result<reload::Handle<Targets, Registry>, Failure> {
    use afield_home_sys::signals::{self, Disposition};

    signals::ignore_broken_pipes();
    // A tracer that has inherited an ignored `SIGCHLD` would not hear of stops.
    signals::set_disposition(libc::SIGCHLD, Disposition::Default, 0).map_err(Failure::internal)?;
    afield_proto::panic::exit_on_panic_in_daemon();

    let writer = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(false);
    let (filter, handle) = reload::Layer::new(filter);
    tracing_subscriber::registry().with(filter).with(writer).init();
    Ok(handle)
}
