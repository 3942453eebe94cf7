//! The `afield doctor` command.

use std::cell::Cell;
use std::process::Stdio;

use afield_daemon::admission::limits_of;
use afield_dial::login::messages::Messages;
use afield_dial::login::ssh::Connection;
use afield_dial::login::{Login, Refusal, Task};
use afield_proto::client::{self, Purpose};
use afield_proto::place::{NamedNode, Place, login_url};
use afield_proto::progress;
use afield_proto::runtime::RuntimeDir;

use super::{apparmor, nodes, output, preflight, test_job};
use crate::cli::Doctor;
use crate::config::{Options, Settings, hosts};
use crate::doctor::{self, Report};
use crate::failure::{Failure, error_text};

/// Checks this machine or a node, and prints the results.
pub fn doctor(choice: &Doctor, options: &Options) -> Result<u8, Failure> {
    let report = match &choice.node {
        Some(range) if hosts::is_range(range) => return examine_range(range, choice.json, options),
        Some(name) if name != "home" && name != "embedded" => examine_node(name, options)?,
        _ => {
            apparmor::use_exempt_copy();
            doctor::examine(&Settings::load(options)?)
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
fn examine_range(range: &str, as_json: bool, options: &Options) -> Result<u8, Failure> {
    let mut reports = Vec::new();
    let code = super::node_list::for_each(range, |name| {
        let report = examine_node(name, options)?;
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

fn examine_node(name: &str, options: &Options) -> Result<Report, Failure> {
    let mut settings = Settings::load(options)?;
    let runtime = settings.runtime();
    let mut nodes = nodes::places(&mut settings, &[name.to_owned()])?;
    nodes.truncate(1);
    let NamedNode { place, name } = nodes
        .first()
        .ok_or_else(|| Failure::internal(format!("`{name}` provides no node")))?;
    preflight::log_in(&runtime, &nodes, preflight::Need::Required, options)?;

    let mut report = Report::of_node(name);
    match run_task(place, name, &runtime, Task::Doctor) {
        Ok(Some(json)) => report
            .import(&json)
            .map_err(|error| Failure::internal(format!("node {name} sent an invalid report: {error}")))?,
        Ok(None) => {
            for (_, state) in preflight::ask(&runtime, nodes.clone(), preflight::Need::Required, options)? {
                report.kernel = state.platform.map(|platform| platform.kernel);
                let remedy = "check that `afield node` runs there, and run `afield doctor` as its user";
                report.add("connection and sandbox", state.load.err(), remedy);
            }
        }
        Err(refusal) => report.add("login", Some(refusal.why), "the other checks need a login"),
    }

    // The nodes of one launcher share their options.
    let is_saved = |saved: &&str| settings.nodes.contains_key(*saved);
    let saved = name
        .rsplit_once('.')
        .map(|(saved, _)| saved)
        .filter(is_saved)
        .unwrap_or(name);
    let limits = limits_of(settings.node_options.get(saved).map_or("", String::as_str));
    report.check_direct_access(saved, &limits.unwrap_or_default().direct);

    // Without an answer, a job would only repeat the failure.
    if report.kernel.is_some() {
        let job = progress::during(
            || format!("node {name}: running a test job"),
            || test_job::command(name, options).and_then(|mut job| job.stdout(Stdio::null()).output()),
        );
        let job = job.map_err(|error| Failure::internal(format!("test job: {}", error_text(&error))))?;
        let why = test_job::reason(&job.stderr, job.status);
        let remedy =
            "fix what is missing above; otherwise see `afield log`, and `afield doctor` for this machine";
        report.add("test job", (!job.status.success()).then_some(why), remedy);

        if job.status.success() {
            let states =
                client::query_nodes(&runtime, nodes.clone(), preflight::NAMED_TIME_MAX, Purpose::List)?;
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
        super::node_list::disconnect(&settings, &nodes)?;
    }
    Ok(report)
}

/// Runs `task` through a separate login, and returns its report. Returns `None` if the node gives home no shell.
pub fn run_task(
    place: &Place,
    name: &str,
    runtime: &RuntimeDir,
    task: Task,
) -> Result<Option<Vec<u8>>, Refusal> {
    let environment = afield_home_sys::process::environment();
    let environment: Vec<_> = environment.into_iter().map(|entry| entry.into_bytes()).collect();
    let login = match place {
        Place::Ssh(url, _) => {
            let socket = runtime.ssh_connection(url);
            let connection = match socket.exists() {
                true => Connection::Persistent(&socket),
                false => Connection::Shared,
            };
            Login::by_ssh(url, "", &environment, connection, task)
        }
        Place::Shell(shell) => Login::by_shell(shell, &environment, task),
        Place::Tcp { .. } | Place::Embedded => return Ok(None),
    };

    let seen = Cell::new(0);
    let show = |messages: &Messages| {
        let (lines, count) = messages.since(seen.get());
        seen.set(count);
        for line in lines {
            afield_proto::print_notice(format!("node {name}: {line}"));
        }
        Ok(())
    };

    // The command ends with its input, or at the latest with this process.
    let (_command, mut shell) = login.and_then(Login::start).map_err(|error| error_text(&error))?;
    let log_in = || match place {
        // A launcher may wait in a batch queue.
        Place::Shell(_) => shell.await_shell(None, &show),
        _ => shell.await_attended_shell(&show),
    };
    progress::during(|| format!("node {name}: logging in"), log_in)?;
    progress::during(|| format!("node {name}: running afield there"), || shell.report()).map(Some)
}
