//! Helps the sandbox's init process recreate home's mounts, with one FUSE connection per file system.
//!
//! Init recreates a mount in three steps:
//!
//! 1. It resolves the mount point's path, which yields an inode ID `N`.
//! 2. It looks up the synthetic name `place-N` on the connection of the file system to be mounted. This
//!    module resolves that name to inode `N`.
//! 3. It bind-mounts the result on the mount point.
//!
//! The synthetic names are hidden from guests. They are in `/.afield` on the first connection, and in the
//! root directory on the others.

use std::sync::Arc;

use afield_abi::fuse::{Attributes, AttributesReply, Opcode, OpenReply, ROOT_INODE, RequestHeader};
use afield_file_client::request::{Request, data_reply, error_reply, header_of};
use afield_fuse_device::HIDDEN;
use afield_fuse_device::connections::connection_of;
use afield_linux::Errno;
use afield_proxies::Outcome;
use afield_tree::mounts::MountPoints;
use zerocopy::IntoBytes;

use crate::FuseServer;

/// Prefix of the synthetic file name `place-N`, which resolves to the inode with ID `N`. The sandbox's init
/// process looks up mount points by these names.
pub const PLACE_PREFIX: &str = "place-";

/// Rewrites a FUSE lookup of `place-N` to use the real parent directory and name. `place-N` is a synthetic
/// name, unknown to home, for the mount point with inode ID `N`.
fn rewrite_lookup(server: &FuseServer, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
    let inode: u64 = std::str::from_utf8(request.name()?)
        .ok()
        .and_then(|name| name.strip_prefix(PLACE_PREFIX)?.parse().ok())
        .ok_or(Errno::ENOENT)?;
    let (directory, name) = server.tree.client().mount_entry(inode).ok_or(Errno::ENOENT)?;
    let header = RequestHeader {
        length: (size_of::<RequestHeader>() + name.len() + 1) as u32,
        inode: directory,
        ..request.header
    };
    Ok([header.as_bytes(), &name, &[0]].concat())
}

/// Serves a FUSE request on a synthetic directory used for mounting home's file systems. In that directory,
/// the name `place-N` resolves to the mount point with inode ID `N`.
///
/// # Errors
/// `EACCES` unless the request comes from the sandbox's init process or the helper that init forks for
/// mounting.
pub fn request(server: &Arc<FuseServer>, request: Request<'_>) -> Result<Outcome, Errno> {
    let Request { opcode, header, .. } = request;
    if !server.tree.mounts.is_mounter(header.pid) {
        return Err(Errno::EACCES);
    }

    match opcode {
        Opcode::Lookup => {
            let mut bytes = rewrite_lookup(server, &request)?;
            let header = header_of(&bytes).ok_or(Errno::EIO)?;
            let request = Request {
                opcode,
                header,
                bytes: &mut bytes,
            };
            server.home.request(server, request)
        }
        Opcode::GetAttributes => {
            let reply = AttributesReply {
                attributes: Attributes {
                    inode: header.inode,
                    mode: libc::S_IFDIR | 0o700,
                    links: 2,
                    block_size: 4096,
                    ..Attributes::default()
                },
                ..AttributesReply::default()
            };
            Ok(Outcome::Reply(data_reply(header.unique, &[reply.as_bytes()])))
        }
        Opcode::Access => Ok(Outcome::Reply(error_reply(header.unique, Errno::SUCCESS))),
        // Init needs an open file on the mount in order to flush dirty mapped pages.
        Opcode::OpenDirectory => Ok(Outcome::Reply(data_reply(
            header.unique,
            &[OpenReply::default().as_bytes()],
        ))),
        Opcode::Release | Opcode::ReleaseDirectory | Opcode::Flush => {
            Ok(Outcome::Reply(error_reply(header.unique, Errno::SUCCESS)))
        }
        _ => Err(Errno::EACCES),
    }
}

/// Returns whether a FUSE request concerns a directory or name that afield creates only to mount home's
/// file systems in the sandbox.
pub(crate) fn wants(mounts: &MountPoints, request: &Request<'_>) -> bool {
    match request.header.inode {
        ROOT_INODE => connection_of(request.header.unique) != 0,
        HIDDEN => {
            request.opcode == Opcode::Lookup
                && request.body().starts_with(PLACE_PREFIX.as_bytes())
                && mounts.is_mounter(request.header.pid)
        }
        _ => false,
    }
}
