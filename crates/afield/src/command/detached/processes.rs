//! The entry points of the background processes for detached jobs: home's contact, and the node's gateway and keeper.

use std::ffi::OsString;

use afield_content_cache::account::Account;
use afield_daemon::cache::HomeCache;
use afield_detached::{Store, gateway};
use afield_devices::Volumes;
use afield_link::secure::{Fingerprint, Identity};
use afield_submissions::contact;

use crate::command::daemons::{become_daemon, become_daemon_with};
use crate::config::Settings;
use crate::config::node_storage::cache_policy;
use crate::failure::{Failure, about};
use crate::{apparmor, detached, sys};

/// Runs the contact of a node, in a child that outlives this process.
pub fn contact(settings: &Settings, name: &str, url: &str) -> Result<(), Failure> {
    // A command's pipe must not stay open for the night.
    afield_linux::process::close_all_but(vec![libc::STDIN_FILENO, libc::STDOUT_FILENO]);
    if sys::process::fork().map_err(about("fork"))?.is_some() {
        return Ok(());
    }

    afield_home_sys::process::new_session();
    afield_home_sys::daemon::reset_inherited_state();
    become_daemon(settings)?;
    if let Err(error) = afield_daemon::login_scope::leave_as_agent() {
        tracing::warn!(
            "the contact with node {name} may end with the systemd unit that has started it: {error}"
        );
    }

    let options = contact::Options {
        node: detached::records(settings).node(name, url),
        runtime: settings.runtime(),
        home: Identity::load_or_make(&settings.key())?.fingerprint(),
        download_hosts: (settings.download.value)
            .then(|| afield_archives::Hosts(settings.download_hosts.value.clone())),
    };
    std::env::set_current_dir("/").map_err(about("/"))?;
    Ok(contact::serve(options)?)
}

/// Serves a login of the home with this key.
pub fn gateway(settings: &Settings, home: &str) -> Result<(), Failure> {
    apparmor::use_exempt_copy();
    become_daemon(settings)?;
    let home: Fingerprint = home.parse().map_err(Failure::internal)?;
    let cache = HomeCache {
        policy: cache_policy(settings),
        home,
        most_bytes: None,
    };
    let cache = cache
        .for_session()
        .map(|store| store.with_account(Some(Account::current())));
    let volumes = Volumes::new(
        &crate::config::absolute(&settings.volumes_directory.value),
        Some(home),
    );
    gateway::serve(Store::beside(&volumes), cache).map_err(Failure::internal)
}

/// Runs one of the processes that a gateway starts.
pub fn part(arguments: &[OsString]) -> Result<u8, Failure> {
    become_daemon_with("warn".parse().map_err(Failure::internal)?)?;
    afield_detached::main(arguments).map_err(Failure::internal)
}
