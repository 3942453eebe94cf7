//! The session's [containers](afield_contain::container) of projects, each of which lasts for as long as it has a job.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use afield_contain::HomeNumbers;
use afield_contain::container::HostName;
use afield_guests::contained::Channel;
use afield_link::wire::Spawn;
use afield_sync::Mutex;

use crate::sandbox::Sandbox;

/// The channel that carries tickets to a container's init, which ends once it is closed.
type Tickets = Channel<Option<HomeNumbers>, ()>;

struct Container {
    tickets: Tickets,
    name: HostName,
}

/// The containers that jobs can join, by their digests.
#[derive(Default)]
pub(crate) struct Containers(Mutex<HashMap<u128, Weak<Container>>>);

/// Keeps a job's container open for other jobs.
pub(crate) struct Membership(Arc<Container>);

impl Membership {
    /// Returns whether the job was the container's last. If so, no other can join it any more.
    pub fn leave(self) -> bool {
        Arc::into_inner(self.0).is_some()
    }
}

impl Containers {
    /// If a job belongs to a project, finds or creates that one's container. Also returns the job's ticket.
    pub fn join(&self, sandbox: &Sandbox, spawn: &Spawn) -> io::Result<Option<(Membership, OwnedFd)>> {
        let Some((containment, project)) = spawn
            .containment
            .as_ref()
            .and_then(|it| Some((it, it.project.as_ref()?)))
        else {
            return Ok(None);
        };
        let (theirs, ticket) = Channel::<(), ()>::pair()?;
        let terminals = containment.relayed_terminal.as_ref().map(HomeNumbers::of);

        // The channel has capacity for the tickets of all jobs that can start at once.
        let mut all = self.0.lock();
        if let Some(container) = all.get(&project.digest).and_then(Weak::upgrade) {
            match container.tickets.send_with(&terminals, &theirs) {
                // Its init has been killed, and with that its jobs.
                Err(error) if is_closed(&error) => {}
                sent => return sent.map(|()| Some((Membership(container), ticket))),
            }
        }

        let (tickets, for_init) = Tickets::pair()?;
        tickets.send_with(&terminals, &theirs)?;
        let name = HostName::reserve(project.directory.as_ref())?;
        let container = Arc::new(Container { tickets, name });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(project.digest, Arc::downgrade(&container));
        drop(all);

        let name = container.name.to_string();
        sandbox.start_container(project.digest, name, containment.has_secrets, for_init)?;
        Ok(Some((Membership(container), ticket)))
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}
