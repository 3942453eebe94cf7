//! Captures guests' pipes, socket pairs and similar kernel objects, so that another kernel can recreate them.

use std::os::fd::AsFd;

use afield_context::Context;
use afield_descriptors::capture;
use afield_guests::descriptors::has_queued_descriptors;
use afield_link::promotion::{Contents, Object};
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid};

use super::peers::SockDiag;
use super::{Refusal, pairs};
use crate::installer::Installer;

/// Inspects the objects that only one stopped guest holds. `leader` is the ID of its main thread.
#[derive(Debug, Clone, Copy)]
pub struct UnsharedObjects<'a> {
    pub context: &'a Context,
    pub installer: &'a Installer,
    pub leader: Pid,
}

impl UnsharedObjects<'_> {
    /// Returns the inodes of both ends of a socket pair, with 0 for a closed end.
    pub fn ends_of(&self, socket: u64) -> Result<[u64; 2], String> {
        let peers = SockDiag::of_sandbox(self.installer).map_err(|refusal| refusal.to_string())?;
        pairs::ends_of(&peers, socket).map_err(|refusal| refusal.to_string())
    }

    /// Describes the object for which the guest has the descriptors `ends`.
    pub fn describe(
        &self,
        class: FileClass,
        ends: [Option<u32>; 2],
        sockets: [u64; 2],
    ) -> Result<Object, String> {
        describe(
            self.installer,
            class,
            ends.map(|end| Some((self.leader, end?))),
            sockets,
        )
        .map_err(|refusal| refusal.to_string())
    }
}

/// Describes an object, given a process and a descriptor for each open end. `sockets` has the inodes of a pair.
pub(super) fn describe(
    installer: &Installer,
    class: FileClass,
    ends: [Option<(Pid, u32)>; 2],
    sockets: [u64; 2],
) -> Result<Object, Refusal> {
    let copy = |(leader, number)| {
        descriptor_of(leader, number as i32).map_err(|error| Refusal::Failed(Errno::from(&error)))
    };
    let files = [ends[0].map(copy).transpose()?, ends[1].map(copy).transpose()?];
    let borrowed = files.each_ref().map(|file| file.as_ref().map(AsFd::as_fd));
    if !class.is_socket() {
        return Ok(capture::object(class, borrowed)?);
    }

    if ends
        .into_iter()
        .flatten()
        .any(|(leader, number)| has_queued_descriptors(leader, number))
    {
        return Err(Refusal::InFlight);
    }
    let (kind, ends) = pairs::capture(&SockDiag::of_sandbox(installer)?, sockets, &files)?;
    Ok(Object {
        ends: capture::flags(borrowed)?,
        contents: Contents::SocketPair {
            socket_type: kind.into(),
            ends,
        },
    })
}
