//! Lists the processes and listening ports of contained jobs, for `afield ps` and `afield top`.

use std::collections::HashMap;
use std::io::Read;

use afield_guests::Guests;
use afield_guests::contained::Job;
use afield_link::contain::{JobMember, JobMembers};
use afield_linux::proc::TcpListener;
use afield_linux::{Pid, proc};
use rustix::fs::OFlags;

/// These limits keep the reply small.
const MEMBERS_MAX: usize = 100;
const COMMAND_BYTES_MAX: u64 = 256;

/// Reading a command line can wait for one of home's files.
pub(crate) fn list(guests: &Guests) -> Vec<(Pid, JobMembers)> {
    let relays = guests.leaders().into_iter().map(|leader| leader.pid);
    relays
        .filter_map(|pid| Some((pid, of_job(&*guests.job(pid)?))))
        .collect()
}

fn of_job(job: &Job) -> JobMembers {
    // An error means that the job has ended.
    let sockets = TcpListener::all(job.init).into_iter().flatten();
    let by_link = |it: TcpListener| (format!("socket:[{}]", it.inode).into_bytes(), it.address.port());
    let listeners: HashMap<_, _> = sockets.map(by_link).collect();

    let members = job.processes().into_iter().filter(|pid| *pid != job.init);
    let mut listed: Vec<_> = members.filter_map(|pid| describe(pid, &listeners)).collect();

    // The servers are what the user is most likely looking for.
    listed.sort_by_key(|member| member.ports.is_empty());
    let omitted = listed.drain(listed.len().min(MEMBERS_MAX)..).count() as u32;
    listed.sort_by_key(|member| member.pid);
    JobMembers { listed, omitted }
}

/// Returns `None` for a process that has ended.
fn describe(process: Pid, listeners: &HashMap<Vec<u8>, u16>) -> Option<JobMember> {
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
    let mut ports: Vec<u16> = links
        .filter_map(|(_, link)| listeners.get(&link).copied())
        .collect();
    ports.sort_unstable();
    ports.dedup();

    (!command.is_empty()).then(|| JobMember {
        pid,
        command: command.trim_end().to_owned(),
        ports,
    })
}
