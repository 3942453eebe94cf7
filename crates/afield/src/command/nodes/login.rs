//! `afield node login`: lets ssh prompt for a login that the agent cannot make by itself.

use afield_proto::agents::{self, Management};
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::ssh::connect_on_terminal;

use crate::config::Settings;
use crate::failure::Failure;
use crate::output::output;

pub fn log_in(name: &str, settings: &Settings) -> Result<(), Failure> {
    let runtime = settings.runtime();
    runtime.prepare()?;

    for NamedNode { place, name } in settings.places(&[name.to_owned()])? {
        let outcome = match &place {
            // The agent finds the new master connection by itself.
            Place::Ssh(url, _) if connect_on_terminal(url, &runtime.ssh_connection(url)) => {
                "logged in; waiting jobs continue"
            }
            Place::Ssh(..) => bail!("node {name}: ssh could not log in"),
            Place::Shell(_) => {
                agents::collect(&runtime, |agent| {
                    client::manage(agent, Management::RetryLogin(vec![place.clone()]))
                })?;
                "waiting jobs try its command again"
            }
            Place::Embedded | Place::Tcp { .. } => "needs no login",
        };
        output(&format!("node {name}: {outcome}\n"))?;
    }
    Ok(())
}
