//! The main loop of a container's init. After its setup it never waits for home, so that a job can always be killed.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use afield_guests::contained::Channel;
use afield_link::wire::SpawnError;
use afield_linux::process::{close_all_but, exit};
use afield_linux::{Pid, clone};
use rustix::event::{PollFd, PollFlags};

use super::jobs::{Job, kill_orphans};
use super::resources::Resources;
use super::{ContainerSettings, FromJob, ToJob};
use crate::{HomeNumbers, NAMESPACES, NAMESPACES_STEP, OWN_FAILURE, Step};

/// How often the processes of a killed job are examined. Only their parents learn of their end.
const KILL_INTERVAL: Duration = Duration::from_millis(2);

/// The channel on which each message carries a job's ticket.
type Tickets = Channel<(), Option<HomeNumbers>>;

/// Forks the init of a new container, which serves the jobs that arrive on `tickets`. The caller must be single-threaded, and block all
/// signals.
pub fn start(settings: &ContainerSettings, tickets: OwnedFd) {
    let failure = match clone::fork_with(NAMESPACES as u64, libc::SIGCHLD, None).step(NAMESPACES_STEP) {
        Ok(Pid::NONE) => {
            close_all_but(vec![tickets.as_raw_fd()]);
            let result = serve(tickets.into(), Resources::create(settings));
            exit(result.map_or(OWN_FAILURE, |()| 0))
        }
        Ok(_) => return,
        Err(error) => error,
    };

    // The first job's ticket is there already. Any others are closed.
    let tickets = Tickets::from(tickets);
    if crate::is_readable(&tickets, Duration::ZERO).unwrap_or(false) {
        accept(&tickets, &mut Err(failure));
    }
}

fn serve(tickets: Tickets, mut resources: Result<Resources, SpawnError>) -> io::Result<()> {
    let (mut tickets, mut jobs) = (Some(tickets), Vec::<Job>::new());
    while tickets.is_some() || !jobs.is_empty() {
        let files = jobs.iter().flat_map(Job::descriptors);
        let files = files.chain(tickets.as_ref().map(AsFd::as_fd));
        crate::wait(
            files
                .map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN))
                .collect(),
            jobs.iter().any(Job::is_ending).then_some(KILL_INTERVAL),
        )?;

        if let Some(channel) = &tickets
            && crate::is_readable(channel, Duration::ZERO)?
        {
            match accept(channel, &mut resources) {
                Arrival::Job(job) => jobs.push(job),
                Arrival::Failed => {}
                Arrival::End => tickets = None,
            }
        }

        for job in &mut jobs {
            job.poll(|| resources.iter_mut().for_each(Resources::release))?;
        }

        // An init may have been killed before its members.
        if jobs.iter().any(Job::has_lost_init) && kill_orphans()? {
            resources.iter_mut().for_each(Resources::reserve_terminals);
            jobs.retain(|job| !job.has_lost_init());
        }
    }
    Ok(())
}

enum Arrival {
    Job(Job),
    Failed,
    End,
}

/// Receives a ticket, and sends its job the container's descriptors or the reason why there are none.
fn accept(tickets: &Tickets, resources: &mut Result<Resources, SpawnError>) -> Arrival {
    let Ok((home, received)) = tickets.receive_with() else {
        return Arrival::End;
    };
    let Some(ticket) = received.descriptor.map(Channel::<ToJob, FromJob>::from) else {
        return Arrival::Failed;
    };

    let offer = resources.as_mut().map_err(|error| error.clone());
    let sent = match offer.and_then(|resources| resources.offer(home)) {
        Ok((welcome, descriptors)) => ticket.send(&ToJob::Welcome(Ok(welcome))).and_then(|()| {
            descriptors
                .iter()
                .try_for_each(|file| ticket.send_with(&ToJob::Descriptor, file))
        }),
        Err(error) => ticket.send(&ToJob::Welcome(Err(error))),
    };

    // A job that is still starting fails when its ticket is closed.
    sent.map_or(Arrival::Failed, |()| Arrival::Job(Job::new(ticket)))
}
