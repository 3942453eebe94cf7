//! Finds and replaces the path arguments of the system calls and descriptor operations that a guest forwards
//! to its deputy.
//!
//! Home's kernel would resolve such a path without regard to options such as `--hide`, and the job could
//! change a symbolic link after a check. So the agent resolves each path through the job's [file-system
//! layers](crate::files) and sends the deputy a descriptor. The deputy replaces the path by that descriptor's
//! link in `/proc`. Daemon and deputy both use [`rewrite`], so they see the same paths in the same order.

use afield_abi::syscalls::nr;
use afield_link::frame::Kind;
use afield_link::identity::Anchor;
use afield_link::message;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp, Inherited};
use afield_linux::Errno;
use zerocopy::{FromBytes, IntoBytes};

/// The first two bytes of a `struct sockaddr_un`: the address family `AF_UNIX`.
pub const UNIX_FAMILY: [u8; 2] = (libc::AF_UNIX as u16).to_ne_bytes();

/// What a guest's forwarded system call does with a path argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    ReadAttribute,
    ChangeAttribute,
    Watch,
    /// The deputy must open the path with these flags. When a guest sends a file's descriptor with
    /// `SCM_RIGHTS`, the deputy reopens the file by path to get a descriptor at home.
    Open(u32),
    /// The path is the address of a UNIX socket to connect or send to.
    Connect,
    /// The path is the address for `bind` on a UNIX socket. Holds the socket's id in the deputy's table of
    /// open files.
    Bind(u64),
    MakeDevice,
}

/// A path argument of a system call that a guest has forwarded to home, and what the call uses the path for.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    pub path: &'a [u8],
    /// Whether a symbolic link at the end of the path is followed.
    pub follow: bool,
    pub purpose: Purpose,
}

/// A callback that translates one path argument of a guest's forwarded call. It returns the path for the
/// deputy to use, or an errno to reject the call.
pub type Replace<'a> = dyn FnMut(Target<'_>) -> Result<Vec<u8>, Errno> + 'a;

/// Replaces the path arguments of a guest's forwarded system call or descriptor operation. `replace` supplies
/// each new path. A new path may be a symbolic link, so the call is also changed to follow links.
///
/// Returns the rewritten `payload`, or `None` if it contains no path.
pub fn rewrite(kind: Kind, payload: &[u8], replace: &mut Replace<'_>) -> Result<Option<Vec<u8>>, Errno> {
    match kind {
        Kind::Call => rewrite_call(payload, replace),
        _ => rewrite_operation(payload, replace),
    }
}

/// Replaces the [`Anchor`] at which a forwarded call's path starts, for a job without layers. `replace` supplies
/// the anchor's path. Returns `None` if the call has no anchor.
pub fn rewrite_anchor(
    payload: &[u8],
    replace: impl FnOnce(Anchor) -> Result<Vec<u8>, Errno>,
) -> Result<Option<Vec<u8>>, Errno> {
    // The deputy rejects a malformed call when it decodes it.
    let Ok((mut header, rest)) = CallHeader::read_from_prefix(payload) else {
        return Ok(None);
    };
    let (index, prefix) = match header.number.get() {
        nr::GETXATTR | nr::LGETXATTR | nr::SETXATTR | nr::LSETXATTR | nr::REMOVEXATTR | nr::LREMOVEXATTR => {
            (0, &[][..])
        }
        nr::INOTIFY_ADD_WATCH | nr::LINKAT | nr::MKNODAT | nr::FCHOWNAT => (1, &[][..]),
        nr::BIND | nr::CONNECT => (1, &UNIX_FAMILY[..]),
        _ => return Ok(None),
    };

    let mut buffers = wire::decode_buffers(header.buffers.get(), rest).unwrap_or_default();
    let Some(buffer) = buffers.iter_mut().find(|buffer| buffer.argument == index) else {
        return Ok(None);
    };
    let Some((anchor, rest)) = buffer
        .data
        .strip_prefix(prefix)
        .map(before_nul)
        .and_then(Anchor::split)
    else {
        return Ok(None);
    };

    let replacement = [prefix, &replace(anchor)?, rest, b"\0"].concat();
    (buffer.data, buffer.length) = (&replacement, replacement.len());
    if !prefix.is_empty() {
        header.arguments[2] = (replacement.len() as u64).into();
    }
    Ok(Some(encode_call(&header, &buffers)))
}

fn encode_call(header: &CallHeader, buffers: &[wire::Buffer<'_>]) -> Vec<u8> {
    let mut payload = header.as_bytes().to_vec();
    for buffer in buffers {
        wire::encode_buffer(&mut payload, buffer);
    }
    payload
}

fn before_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|&byte| byte == 0).next().unwrap_or_default()
}

fn rewrite_address(
    address: &[u8],
    purpose: Purpose,
    replace: &mut Replace<'_>,
) -> Result<Option<Vec<u8>>, Errno> {
    let Some(path) = address
        .strip_prefix(&UNIX_FAMILY)
        .map(before_nul)
        .filter(|path| !path.is_empty())
    else {
        return Ok(None);
    };
    Ok(Some(
        [
            &UNIX_FAMILY[..],
            &replace(Target {
                path,
                follow: true,
                purpose,
            })?,
        ]
        .concat(),
    ))
}

fn rewrite_call(payload: &[u8], replace: &mut Replace<'_>) -> Result<Option<Vec<u8>>, Errno> {
    let (mut header, rest) = CallHeader::read_from_prefix(payload).map_err(|_| Errno::EINVAL)?;
    let (original, arguments) = (
        header.number.get(),
        header.arguments.map(|argument| argument.get()),
    );
    let (number, index, purpose) = match original {
        nr::GETXATTR | nr::LGETXATTR => (nr::GETXATTR, 0, Purpose::ReadAttribute),
        nr::SETXATTR | nr::LSETXATTR => (nr::SETXATTR, 0, Purpose::ChangeAttribute),
        nr::REMOVEXATTR | nr::LREMOVEXATTR => (nr::REMOVEXATTR, 0, Purpose::ChangeAttribute),
        nr::IOCTL => (original, 0, Purpose::ChangeAttribute),
        nr::FCHOWNAT => (original, 1, Purpose::ChangeAttribute),
        nr::MKNODAT => (original, 1, Purpose::MakeDevice),
        nr::INOTIFY_ADD_WATCH => (original, 1, Purpose::Watch),
        nr::BIND => (original, 1, Purpose::Bind(arguments[0])),
        nr::CONNECT => (original, 1, Purpose::Connect),
        _ => return Ok(None),
    };
    header.number = number.into();
    let mut follow = number == original;
    let no_follow = match number {
        nr::INOTIFY_ADD_WATCH => Some((2, u64::from(libc::IN_DONT_FOLLOW))),
        nr::FCHOWNAT => Some((4, libc::AT_SYMLINK_NOFOLLOW as u64)),
        _ => None,
    };
    if let Some((flags, bit)) = no_follow {
        header.arguments[flags] = (arguments[flags] & !bit).into();
        follow = arguments[flags] & bit == 0;
    }

    let mut buffers = wire::decode_buffers(header.buffers.get(), rest).map_err(|_| Errno::EINVAL)?;
    let Some(buffer) = buffers.iter_mut().find(|buffer| buffer.argument == index) else {
        return Ok(None);
    };
    let replacement = if let Purpose::Bind(_) | Purpose::Connect = purpose {
        let Some(address) = rewrite_address(buffer.data, purpose, replace)? else {
            return Ok(None);
        };
        header.arguments[2] = (address.len() as u64).into();
        address
    } else {
        [
            replace(Target {
                path: before_nul(buffer.data),
                follow,
                purpose,
            })?,
            vec![0],
        ]
        .concat()
    };
    (buffer.data, buffer.length) = (&replacement, replacement.len());
    Ok(Some(encode_call(&header, &buffers)))
}

fn rewrite_operation(payload: &[u8], replace: &mut Replace<'_>) -> Result<Option<Vec<u8>>, Errno> {
    let (header, data) = HandleHeader::ref_from_prefix(payload).map_err(|_| Errno::EINVAL)?;
    if header.op.get() != HandleOp::Send as u32 {
        return Ok(None);
    }
    let (mut messages, mut objects) = message::decode_outgoing(data).map_err(|_| Errno::EINVAL)?;
    let names = messages
        .iter()
        .map(|message| rewrite_address(message.name.unwrap_or_default(), Purpose::Connect, replace));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let mut has_path = names.iter().any(Option::is_some);
    for (message, name) in messages.iter_mut().zip(&names) {
        message.name = name.as_deref().or(message.name);
    }
    for object in &mut objects {
        if let Inherited::Path { path, flags, .. } = object {
            let follow = *flags & libc::O_NOFOLLOW as u32 == 0;
            *flags &= !(libc::O_NOFOLLOW as u32);
            *path = replace(Target {
                path,
                follow,
                purpose: Purpose::Open(*flags),
            })?;
            has_path = true;
        }
    }
    Ok(has_path.then(|| [header.as_bytes(), &message::encode_outgoing(&messages, &objects)].concat()))
}
