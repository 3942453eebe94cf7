//! The `afield doctor` command.

use std::process::Stdio;

use afield_daemon::admission::limits_of;
use afield_dial::login::Task;
use afield_proto::client::{self, Purpose};
use afield_proto::place::{NamedNode, Place, login_url};
use afield_proto::progress;

use crate::apparmor;
use crate::cli::Doctor;
use crate::config::{Settings, hosts};
use crate::contact::task::run_task;
use crate::contact::{self, Agent, Need, test_job};
use crate::doctor::{self, Report};
use crate::failure::{Failure, about};
use crate::output::output;

/// Checks this machine or a node, and prints the results.
pub fn doctor(choice: &Doctor, settings: &Settings) -> Result<u8, Failure> {
    let report = match &choice.node {
        Some(range) if hosts::is_range(range) => return examine_range(range, choice.json, settings),
        Some(name) if name != "home" && name != "embedded" => examine_node(name, settings)?,
        _ => {
            apparmor::use_exempt_copy();
            doctor::examine(settings)
        }
    };

    output(&if choice.json {
        report.json()
    } else {
        report.to_string()
    })?;
    Ok(u8::from(!report.is_healthy()))
}

/// Checks nodes in turn, since each may prompt.
fn examine_range(range: &str, as_json: bool, settings: &Settings) -> Result<u8, Failure> {
    let mut reports = Vec::new();
    let code = contact::for_each(range, |name| {
        let report = examine_node(name, settings)?;
        if !as_json {
            output(&format!("{report}\n"))?;
        }
        reports.push(report);
        Ok(())
    })?;

    if as_json {
        output(&format!(
            "{:#}\n",
            reports.iter().map(Report::object).collect::<serde_json::Value>()
        ))?;
    }
    Ok(code.max(u8::from(!reports.iter().all(Report::is_healthy))))
}

fn examine_node(name: &str, settings: &Settings) -> Result<Report, Failure> {
    let runtime = settings.runtime();
    let mut nodes = settings.places(&[name.to_owned()])?;
    nodes.truncate(1);
    let NamedNode { place, name } = nodes
        .first()
        .ok_or_else(|| failure!("`{name}` provides no node"))?;
    Agent::of(settings).log_in(&nodes, Need::Required)?;

    let mut report = Report::of_node(name);
    match run_task(place, name, &runtime, Task::Doctor) {
        Ok(Some(json)) => report
            .import(&json)
            .map_err(|error| failure!("node {name} sent an invalid report: {error}"))?,
        Ok(None) => {
            for (_, state) in Agent::of(settings).ask(nodes.clone(), Need::Required)? {
                report.kernel = state.platform.map(|platform| platform.kernel);
                let remedy = "check that `afield node` runs there, and run `afield doctor` as its user";
                report.add("connection and sandbox", state.load.err(), remedy);
            }
        }
        Err(refusal) => report.add("login", Some(refusal.why), "the other checks need a login"),
    }

    // The nodes of one launcher share their options.
    let saved = match name.rsplit_once('.') {
        Some((launcher, _)) if settings.nodes.contains_key(launcher) => launcher,
        _ => name,
    };
    let limits = limits_of(settings.node_options.get(saved).map_or("", String::as_str));
    report.check_direct_access(saved, &limits.unwrap_or_default().direct);

    // Without an answer, a job would only repeat the failure.
    if report.kernel.is_some() {
        let job = progress::during(
            || format!("node {name}: running a test job"),
            || {
                test_job::command(name, &settings.options)
                    .and_then(|mut job| job.stdout(Stdio::null()).output())
            },
        );
        let job = job.map_err(about("test job"))?;
        let why = test_job::reason(&job.stderr, job.status);
        let remedy =
            "fix what is missing above; otherwise see `afield log`, and `afield doctor` for this machine";
        report.add("test job", (!job.status.success()).then_some(why), remedy);

        if job.status.success() {
            let states =
                client::query_nodes(&runtime, nodes.clone(), contact::NAMED_TIME_MAX, Purpose::List)?;
            if let Some(platform) = states.first().and_then(|state| state.platform.as_ref()) {
                report.check_clock(platform.skew);
                if platform.has_other_page_size() {
                    report.add_other_page_size(platform.page_bytes);
                }
            }
        }
    }

    // Its session would be listed as a further node.
    if matches!(place, Place::Ssh(url, _) if url == name || login_url(name).is_some()) {
        contact::disconnect(settings, &nodes)?;
    }
    Ok(report)
}
