//! Periodically reports guests' names, command lines and open files to home. Polling is needed because no
//! event occurs when a program overwrites its arguments (as servers do to label their processes) or opens and
//! closes files.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use afield_context::Context;
use afield_fuse_server::FuseServer;
use afield_fuse_server::home;
use afield_guests::status::{arguments_of, digest, name_of};
use afield_guests::sys::process;
use afield_linux::Pid;
use afield_proxies::Proxies;
use afield_rpc::CallError;
use afield_tree::Tree;
use tracing::debug;

use crate::open_files::ReportedFiles;

/// How often guests' names, command lines and open files are polled.
const PERIOD: Duration = Duration::from_secs(1);

/// The information that the node needs to poll one guest's name, command line and open files.
#[derive(Debug, Clone, Copy)]
struct Guest {
    serial: u64,
    pid: Pid,
    leader: Pid,
    /// The ID of the thread used to list the guest's open files. It may differ from `leader`, since the
    /// thread group leader may have exited.
    thread: Pid,
    /// Hash of the guest's command line as last reported to home.
    title: u64,
    /// True if the guest shares its descriptor table with another process. The table can then change even
    /// while the guest sleeps.
    shares_descriptors: bool,
}

/// A guest's CPU time, name and open files when the node last polled them. They are kept so that only changes
/// are reported to home.
#[derive(Debug, Default)]
struct LastPoll {
    /// The guest's total CPU time at the previous poll, in nanoseconds. If the total is unchanged, the guest
    /// has not run since.
    ran_ns: Option<i128>,
    name: Vec<u8>,
    holdings: ReportedFiles,
}

/// Polls guests' names, command lines and open files, and reports changes to home. Returns when home can no
/// longer be notified. Needs its own thread, because reading a command line accesses guest memory, which may
/// block.
pub fn watch(context: &Arc<Context>, tree: &Arc<Tree>, proxies: &Arc<Proxies>, files: &Arc<FuseServer>) {
    let mut seen: HashMap<u64, LastPoll> = HashMap::new();
    loop {
        std::thread::sleep(PERIOD);
        home::tick(files);
        // A relay has the name and the files of no program.
        if context.guests.are_contained() {
            continue;
        }

        let guests = executed(context);
        seen.retain(|serial, _| guests.iter().any(|guest| guest.serial == *serial));
        for guest in guests {
            let last = seen.entry(guest.serial).or_default();
            // Read the CPU time first, so that concurrent changes are caught by the next poll.
            let ran_ns = process::processor_time_ns(guest.leader);
            if ran_ns.is_some()
                && ran_ns == last.ran_ns
                && !guest.shares_descriptors
                && !last.holdings.is_due()
            {
                continue;
            }
            last.ran_ns = ran_ns;
            let sent = report_names(context, guest, last).and_then(|()| {
                last.holdings
                    .report_changes(context, tree, proxies, files, guest.pid, guest.thread)
            });
            if let Err(error) = sent {
                return debug!("notifying home: {error}");
            }
        }
    }
}

/// Lists the guests that have finished setup and executed their program.
fn executed(context: &Context) -> Vec<Guest> {
    let register = context.guests.lock();
    let pids = register.pids().into_iter();
    pids.filter_map(|pid| {
        let process = register.process(pid).filter(|process| process.executed)?;
        Some(Guest {
            serial: process.serial,
            pid,
            leader: process.leader,
            thread: process.threads.first().copied().unwrap_or(process.leader),
            title: process.title,
            shares_descriptors: process.shares_descriptors,
        })
    })
    .collect()
}

fn report_names(context: &Context, guest: Guest, last: &mut LastPoll) -> Result<(), CallError> {
    let Guest { pid, leader, .. } = guest;
    // Names are also set by writing to `/proc/PID/comm`.
    if let Some(name) = name_of(leader).filter(|name| *name != last.name) {
        last.name.clone_from(&name);
        context.home.name(pid, name)?;
    }
    let Ok(arguments) = arguments_of(leader) else {
        return Ok(());
    };
    let title = digest(&arguments);
    // An empty command line means that the process is exiting.
    if title == guest.title || arguments.is_empty() {
        return Ok(());
    }
    let same = {
        let mut register = context.guests.lock();
        let process = register.process_mut(pid);
        // The guest may have called `execve` since, which is reported separately.
        process
            .filter(|process| process.serial == guest.serial && process.title == guest.title)
            .map(|process| process.title = title)
    };
    match same {
        Some(()) => context.home.title(pid, arguments),
        None => Ok(()),
    }
}
