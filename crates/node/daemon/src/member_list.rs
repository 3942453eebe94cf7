//! Lists the processes and listening ports of contained jobs, for `afield ps` and `afield top`.

use std::collections::{BTreeSet, HashMap};
use std::io::Read;

use afield_guests::Guests;
use afield_guests::contained::Job;
use afield_link::contain::{JobMember, JobMembers};
use afield_link::ports::PortPair;
use afield_linux::proc::TcpListener;
use afield_linux::{Pid, proc};
use rustix::fs::OFlags;

/// These limits keep the reply small.
const MEMBERS_MAX: usize = 100;
const COMMAND_BYTES_MAX: u64 = 256;

/// The port of each listening socket and its publications, by its link in `/proc/PID/fd`.
type Listeners = HashMap<Vec<u8>, (u16, Vec<PortPair>)>;

/// Reading a command line can wait for one of home's files.
pub(crate) fn list(guests: &Guests) -> Vec<(Pid, JobMembers)> {
    let relays = guests.leaders().into_iter().map(|leader| leader.pid);
    let jobs = Vec::from_iter(relays.filter_map(|pid| Some((pid, guests.job(pid)?))));

    // In a shared container, one job may publish the port of another's server.
    let mut listeners = Listeners::new();
    for (_, job) in &jobs {
        let published = job.published.lock().clone();
        // An error means that the job has ended.
        for TcpListener { address, inode } in TcpListener::all(job.init).into_iter().flatten() {
            let link = format!("socket:[{inode}]").into_bytes();
            let (port, pairs) = listeners.entry(link).or_insert((address.port(), Vec::new()));
            pairs.extend(published.iter().filter(|pair| pair.job == *port));
        }
    }
    jobs.iter()
        .map(|(pid, job)| (*pid, of_job(job, &listeners)))
        .collect()
}

fn of_job(job: &Job, listeners: &Listeners) -> JobMembers {
    let members = job.processes().into_iter().filter(|pid| *pid != job.init);
    let mut listed: Vec<_> = members.filter_map(|pid| describe(pid, listeners)).collect();

    // The servers are what the user is most likely looking for.
    listed.sort_by_key(|member| member.ports.is_empty());
    let omitted = listed.drain(listed.len().min(MEMBERS_MAX)..).count() as u32;
    listed.sort_by_key(|member| member.pid);
    JobMembers { listed, omitted }
}

/// Returns `None` for a process that has ended.
fn describe(process: Pid, listeners: &Listeners) -> Option<JobMember> {
    let pid = *proc::Status::of(process).ok()?.numbers::<Pid>("NStgid").get(2)?;

    // Until its `execve`, the first process has the session's memory.
    let mut command = Vec::new();
    if proc::name(process).ok()? != b"afield-init" {
        let file = proc::open(&format!("{process}/cmdline"), OFlags::RDONLY).ok()?;
        file.take(COMMAND_BYTES_MAX).read_to_end(&mut command).ok()?;
    }
    let command = String::from_utf8_lossy(&command).replace('\0', " ");

    let links = (!listeners.is_empty())
        .then(|| proc::links(process).ok())
        .flatten();
    let links = links.into_iter().flatten();
    let sockets = Vec::from_iter(links.filter_map(|(_, link)| listeners.get(&link)));
    let ports = BTreeSet::from_iter(sockets.iter().map(|(port, _)| *port));
    let published = BTreeSet::from_iter(sockets.iter().flat_map(|(_, pairs)| pairs).copied());

    (!command.is_empty()).then(|| JobMember {
        pid,
        command: command.trim_end().to_owned(),
        ports: Vec::from_iter(ports),
        published: Vec::from_iter(published),
    })
}
