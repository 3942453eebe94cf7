//! Lets the sandbox's init process add directory entries for devices to the FUSE server.
//!
//! Init sends the byte [`TAG`], then each entry with a length prefix, and finally `None`. The FUSE server's
//! process acknowledges each message with one byte.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use afield_devices::{InstallError, Sources};
use afield_fuse_device::HIDDEN_ROOTS;
use afield_fuse_device::grafts::Graft;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::wire;
use afield_tree::Tree;

use super::{SandboxError, Step};

/// The first byte of a message that lists the directory entries for a job's devices. The sandbox's init
/// process sends the message to the FUSE server before mounting the devices.
pub(super) const TAG: u8 = b'G';

impl From<InstallError> for SandboxError {
    fn from(error: InstallError) -> Self {
        Self::Step {
            step: error.to_string(),
            source: error.source,
        }
    }
}

/// Mounts the node's device and driver files in the sandbox. Runs in the sandbox's init process. The returned
/// descriptors must stay open as long as the sandbox exists.
pub(super) fn install(
    sources: Sources<'_>,
    mut channel: &UnixStream,
) -> Result<afield_devices::Parents, SandboxError> {
    channel
        .write_all(&[TAG])
        .and_then(|()| channel.read_exact(&mut [0]))
        .step("report to the session")?;
    let mut send = |graft: Option<Graft>| -> io::Result<()> {
        let message = wire::encode(&graft).map_err(io::Error::other)?;
        channel.write_all(&[&(message.len() as u32).to_le_bytes()[..], &message].concat())?;
        channel.read_exact(&mut [0])
    };
    let scratch = Path::new("/").join(HIDDEN_DIRECTORY).join(HIDDEN_ROOTS);
    let installed = sources.install(&scratch, &mut |graft| send(Some(graft)));
    send(None).step("report to the session")?;
    Ok(installed?)
}

/// Receives the directory entries for a job's devices from the sandbox's init process, and adds them to the
/// FUSE server. Call this after reading [`TAG`] from `channel`.
pub(super) fn receive(channel: &mut UnixStream, tree: &Tree) -> io::Result<()> {
    tree.grafts.begin();
    loop {
        channel.write_all(&[0])?;
        let mut length = [0; 4];
        channel.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_le_bytes(length) as usize];
        channel.read_exact(&mut message)?;
        let Some(graft) = wire::decode::<Option<Graft>>(&message).map_err(io::Error::other)? else {
            tree.grafts.finish();
            return channel.write_all(&[0]);
        };
        tree.client().cover(graft.parent, &graft.name);
        tree.grafts.add(graft);
    }
}
