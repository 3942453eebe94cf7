//! Path-related calls: links in `/proc`, extended attributes, and the working directory.

use std::ffi::CString;
use std::os::unix::ffi::OsStringExt;
use std::sync::{Arc, LazyLock};

use afield_abi::fuse::ROOT_INODE;
use afield_abi::syscalls::{Restart, nr};
use afield_context::Context;
use afield_file_client::{ACCESS_ACL, DEFAULT_ACL};
use afield_fuse_device::HIDDEN_PROC;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::links::{MagicLink, file_link};
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::wire::{CallContext, HandleOp};
use afield_linux::{Errno, Pid};
use afield_proxies::Operation;
use afield_trace::{Handle, Watch};
use afield_tree::{GuestPath, Tree, UncertainName, unnamed_target};

use crate::forward::{self, Forwarder};
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, later, respond};
use crate::locate::{self, CWD, Location, NODE_DIRECTORIES, read_path};
use crate::{Calls, Descriptors, FuseActions};

const LABEL: &[u8] = b"security.selinux";

/// Whether the node's kernel may report its own [`LABEL`] for a FUSE file.
static HAS_SELINUX: LazyLock<bool> =
    LazyLock::new(|| afield_linux::proc::read("filesystems").map_or(true, |list| list.contains("selinuxfs")));

/// Handles a guest's `readlink` in `/proc/PID/fd`. A file or socket that is open at home must show the
/// same link target as it does there.
///
/// `found` is true if the node's kernel has already executed the call and returned the wrong target. The
/// call then cannot be passed to that kernel again.
pub(super) fn read_link(
    calls: &Calls,
    descriptors: &Descriptors,
    call: &InterceptedCall,
    found: bool,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let arguments = &notification.arguments;
    let [directory, path, buffer, size] = match call.number {
        nr::READLINK => [libc::AT_FDCWD as u64, arguments[0], arguments[1], arguments[2]],
        _ => [arguments[0], arguments[1], arguments[2], arguments[3]],
    };
    // Let the kernel produce the error for an invalid call.
    let execute = match found {
        true => Err(Errno::ENOENT),
        false => Ok(Verdict::Answer(Answer::Continue)),
    };
    let Ok(path) = memory::read_string(tid, path, libc::PATH_MAX as usize) else {
        return execute;
    };
    let Some((owner, link)) = file_link(tid, pid, &path, directory as u32) else {
        return execute;
    };
    let Some((place, owner)) = locate::readable_guest(&calls.context, tid, owner) else {
        return execute;
    };
    let size = (size as i32).max(0) as usize;
    if size == 0 {
        return execute;
    }
    if let MagicLink::Descriptor(descriptor) = link
        && let Some(handle) = descriptors.home_handle(place, descriptor)
    {
        let pending = call.pending((ReplyAction::Answer, vec![(buffer, size)]), Restart::Always, None);
        // The object is held by the deputy of the descriptor's owner.
        let send = |id| {
            Operation {
                size,
                ..Operation::for_call(HandleOp::Name, handle)
            }
            .send(&calls.proxies, owner, id)
        };
        return later(calls.begin(pending, false, send));
    }
    let answer = |target: &[u8]| {
        let shown = &target[..target.len().min(size)];
        memory::write(tid, buffer, shown)?;
        Ok(Verdict::Answer(Answer::Result(shown.len() as i64)))
    };
    if let Some(target) = unnamed_target(place, link) {
        return answer(&target);
    }

    let entry = link.entry();
    if let Some(name) = UncertainName::of(&calls.tree, place, &entry) {
        return read_uncertain_link(&calls.context, &calls.tree, call, name, buffer, size);
    }

    // Files in the sandbox's own `/proc` must show the path by which they were opened.
    let hidden = format!("/{HIDDEN_DIRECTORY}");
    let target = std::fs::read_link(format!("/proc/{place}/{entry}")).ok();
    let Some(target) = target.map(|target| target.into_os_string().into_vec()) else {
        return execute;
    };
    match target.strip_prefix(hidden.as_bytes()) {
        Some(shown) if shown.starts_with(b"/proc/") => answer(shown),
        _ if found => answer(&target),
        _ => execute,
    }
}

/// Completes a `readlink` once it is known whether `name` exists.
fn read_uncertain_link(
    context: &Arc<Context>,
    tree: &Arc<Tree>,
    call: &InterceptedCall,
    name: UncertainName,
    buffer: u64,
    size: usize,
) -> Result<Verdict, Errno> {
    let (tid, listener, notification) = (call.tid, Arc::clone(call.listener), *call.notification);
    let root = afield_linux::proc::link(&format!("{tid}/root"))?;
    let write = move |target: Vec<u8>| {
        let below_root = target
            .strip_prefix(&root[..])
            .filter(|rest| rest.starts_with(b"/"));
        let shown = below_root.unwrap_or(&target);
        let shown = &shown[..shown.len().min(size)];
        memory::write(tid, buffer, shown)?;
        Ok(shown.len() as i64)
    };

    let own = Arc::clone(context);
    name.resolve(context, tree, move |target| {
        own.with_memory(Box::new(move || {
            if listener.is_waiting(notification.id) {
                let result = target.and_then(write).unwrap_or_else(Errno::negated);
                respond(&listener, &notification, Answer::Result(result));
            }
        }));
    });
    Ok(Verdict::Later)
}

/// Handles a guest's `fchdir`. If the new directory is in `/proc`, the node starts intercepting the
/// guest's `readlink` calls, because a relative path may now lead to `/proc/PID/fd`.
pub(super) fn change_directory(tracer: &Handle, call: &InterceptedCall) -> Verdict {
    let InterceptedCall {
        notification, tid, ..
    } = *call;
    let link = std::fs::read_link(format!("/proc/{tid}/fd/{}", notification.arguments[0] as u32));
    let hidden = format!("/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}");
    if !link.is_ok_and(|directory| directory.starts_with(hidden)) {
        return Verdict::Answer(Answer::Continue);
    }
    forward::continue_with_watch(tracer, call, Watch::Links)
}

/// Returns the inode at the path that `tid` has at `address`, if the caches know it and it has no symbolic link.
pub(super) fn cached_inode(tree: &Tree, tid: Pid, address: u64) -> Option<u64> {
    let path = memory::read_string(tid, address, libc::PATH_MAX as usize - 1).ok()?;
    GuestPath::new(libc::AT_FDCWD, [&path[..], b"/."].concat())?.directory(tree, tid)
}

/// The size of an ACL that says no more than a mode.
const PLAIN_ACL_BYTES: u64 = 28;

/// Handles a guest's `getxattr`, `setxattr` or `removexattr`. The node's kernel does not pass some
/// attributes to the FUSE server, so calls on those are forwarded to the deputy. A forwarded call names
/// the file by path, even if the guest used a descriptor.
pub(super) fn attribute(
    descriptors: &Descriptors,
    fuse: &dyn FuseActions,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        tid,
        number,
        arguments,
        ..
    } = *call;
    if let Some(result) = acl_of_open_file(&descriptors.tree, fuse, call) {
        return result.map(|()| Verdict::Answer(Answer::Result(0)));
    }

    let (by_path, by_descriptor) = match number {
        nr::FGETXATTR => (nr::GETXATTR, true),
        nr::FSETXATTR => (nr::SETXATTR, true),
        nr::FREMOVEXATTR => (nr::REMOVEXATTR, true),
        number => (number, false),
    };
    let (directory, path) = match by_descriptor {
        true => (arguments[0] as u32, Vec::new()),
        false => match read_path(tid, arguments[0]) {
            Ok(path) if !path.is_empty() => (CWD, path),
            _ => return Ok(EXECUTE),
        },
    };
    if !by_descriptor && change_acl_by_path(descriptors, fuse, call, &path).is_some() {
        return Ok(Verdict::Answer(Answer::Result(0)));
    }
    forward_attribute(
        descriptors,
        forwarder,
        &call.replaced_by(by_path, arguments),
        directory,
        &path,
    )
}

/// Executes `setxattr` or `removexattr` of an ACL, if the file has none before and after. cp does both for each directory.
fn change_acl_by_path(
    descriptors: &Descriptors,
    fuse: &dyn FuseActions,
    call: &InterceptedCall,
    path: &[u8],
) -> Option<()> {
    let (tree, tid, [_, name, _, size, flags, _]) = (&descriptors.tree, call.tid, call.arguments);
    let wanted = match call.number {
        nr::SETXATTR if (size, flags as u32) == (PLAIN_ACL_BYTES, 0) => ACCESS_ACL,
        nr::REMOVEXATTR => DEFAULT_ACL,
        _ => return None,
    };
    // A final slash would make the call fail for a file.
    if memory::read_string(tid, name, 255).ok()? != wanted || path.ends_with(b"/") {
        return None;
    }

    // The cached entries also lead below the node's own mounts.
    locate::locate_at_home(descriptors, tid, CWD, path, true)?;
    let way = GuestPath::new(libc::AT_FDCWD, path.to_vec())?;
    let directory = way.directory(tree, tid)?;
    let inode = tree
        .cached()
        .kernel_cache()
        .lasting_entry(directory, way.split().1)?;
    match call.number {
        nr::SETXATTR => set_plain_acl(fuse, call, inode),
        _ => tree.client().is_idle_acl_removal(inode).then_some(()),
    }
}

fn set_plain_acl(fuse: &dyn FuseActions, call: &InterceptedCall, inode: u64) -> Option<()> {
    let mut acl = [0; PLAIN_ACL_BYTES as usize];
    memory::read(call.tid, call.arguments[2], &mut acl).ok()?;
    fuse.set_acl(call.pid, inode, &acl)
}

/// Answers `fgetxattr` or `fsetxattr` of a file's ACL, if the file has none before and after.
fn acl_of_open_file(
    tree: &Tree,
    fuse: &dyn FuseActions,
    call: &InterceptedCall,
) -> Option<Result<(), Errno>> {
    let [descriptor, name, _, size, flags, _] = call.arguments;
    let sets = (call.number, size, flags as u32) == (nr::FSETXATTR, PLAIN_ACL_BYTES, 0);
    if !sets && call.number != nr::FGETXATTR || memory::read_string(call.tid, name, 255).ok()? != ACCESS_ACL {
        return None;
    }

    let inode = tree.inode_of(call.tid, &format!("fd/{}", descriptor as u32))?;
    if !sets {
        return tree.client().absent_xattr_errno(inode, ACCESS_ACL).map(Err);
    }
    set_plain_acl(fuse, call, inode).map(Ok)
}

/// Forwards a call on an extended attribute, unless the FUSE server can serve it. `number` and `arguments`
/// are those of the variant that takes a path.
fn forward_attribute(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
    directory: u32,
    path: &[u8],
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        tid,
        number,
        arguments,
        ..
    } = *call;
    let follows = matches!(number, nr::GETXATTR | nr::SETXATTR | nr::REMOVEXATTR);
    let location = locate::locate_at_home(descriptors, tid, directory, path, follows).filter(|location| {
        location.handle().is_some() || is_forwarded_attribute(&descriptors.context, tid, number, arguments[1])
    });
    let named = location.as_ref().and_then(|location| location.named.clone());
    let Some(path) = location.and_then(Location::path) else {
        // The node's files have no labels of home's policy. `mv` would complain about any other error.
        let is_refused = (*HAS_SELINUX || matches!(number, nr::SETXATTR | nr::LSETXATTR))
            && memory::read_string(tid, arguments[1], 255).is_ok_and(|name| name == LABEL);
        return if is_refused {
            Err(Errno::EOPNOTSUPP)
        } else {
            Ok(EXECUTE)
        };
    };

    let inode = match number {
        nr::GETXATTR | nr::LGETXATTR => acl_query_inode(&descriptors.tree, tid, &named, arguments[1])?,
        _ => None,
    };
    let context = inode.map_or(CallContext::None, CallContext::AclOf);
    forwarder.forward_named(&call.with_context(context), &[path], ReplyAction::Answer)
}

/// Returns the FUSE inode id to send home with a `getxattr` of the ACL or label of `path`. Returns `None` for other
/// attributes, or if the id is not cached.
///
/// The id lets home also report which other files in the directory have no ACL. This saves round trips
/// for programs such as `ls`, which query every file.
///
/// # Errors
///
/// The cached errno, if home has already reported that the file lacks this ACL.
fn acl_query_inode(tree: &Tree, tid: Pid, path: &Option<Vec<u8>>, name: u64) -> Result<Option<u64>, Errno> {
    let name = memory::read_string(tid, name, 255).unwrap_or_default();
    let way = path.clone().and_then(|path| GuestPath::new(libc::AT_FDCWD, path));
    let (Some(way), true) = (way, name.starts_with(b"system.posix_acl_") || name == LABEL) else {
        return Ok(None);
    };
    let Some(directory) = way.directory(tree, tid) else {
        return Ok(None);
    };
    let node = match way.split().1 {
        b"." => Some(directory),
        last => tree.cached().cached_entry(directory, last),
    };
    match node.and_then(|node| tree.client().absent_xattr_errno(node, &name)) {
        Some(errno) => Err(errno),
        None => Ok(node),
    }
}

/// Returns whether a call on the extended attribute `name` must be executed by the deputy.
fn is_forwarded_attribute(context: &Context, tid: Pid, number: u32, name: u64) -> bool {
    let name = memory::read_string(tid, name, 255).unwrap_or_default();
    let gets = matches!(number, nr::GETXATTR | nr::LGETXATTR);
    if name.starts_with(b"system.posix_acl_")
        || name.starts_with(b"trusted.")
        || name == LABEL && *HAS_SELINUX
    {
        true
    } else if gets {
        // The kernel shows file capabilities correctly only if the sandbox maps home's root user.
        name == b"security.capability" && context.owners().is_some()
    } else {
        name.starts_with(b"security.")
    }
}

/// Handles `getxattrat`, `setxattrat` and `removexattrat`. Their `struct xattr_args` holds the value's
/// address, its size and the flags.
pub(super) fn attribute_at(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        tid,
        number,
        arguments,
        ..
    } = *call;
    let [directory, path, flags, name, structure, size] = arguments;
    let flags = flags as i32;
    let path = match read_path(tid, path) {
        Ok(path) if !path.is_empty() || flags & libc::AT_EMPTY_PATH != 0 => path,
        _ => return Ok(EXECUTE),
    };

    let follows = path.is_empty() || flags & libc::AT_SYMLINK_NOFOLLOW == 0;
    let by_path = match (number, follows) {
        (nr::GETXATTRAT, true) => nr::GETXATTR,
        (nr::GETXATTRAT, false) => nr::LGETXATTR,
        (nr::SETXATTRAT, true) => nr::SETXATTR,
        (nr::SETXATTRAT, false) => nr::LSETXATTR,
        (_, true) => nr::REMOVEXATTR,
        (_, false) => nr::LREMOVEXATTR,
    };
    if flags & !(libc::AT_SYMLINK_NOFOLLOW | libc::AT_EMPTY_PATH) != 0 {
        return Ok(EXECUTE);
    }
    let mut value = [0; 16];
    // Let the kernel produce the error for an invalid call.
    if number != nr::REMOVEXATTRAT
        && (size != value.len() as u64 || memory::read(tid, structure, &mut value).is_err())
    {
        return Ok(EXECUTE);
    }

    let [address, rest] = [&value[..8], &value[8..]].map(|half| {
        let half = half.try_into().unwrap_or_default();
        u64::from_ne_bytes(half)
    });
    let flags = match number {
        nr::GETXATTRAT => 0,
        _ => rest >> 32,
    };
    let arguments = [0, name, address, rest & 0xffff_ffff, flags, 0];
    forward_attribute(
        descriptors,
        forwarder,
        &call.replaced_by(by_path, arguments),
        directory as u32,
        &path,
    )
}

/// Handles `linkat` with a flag that lets the source be a descriptor. The file service does not know the
/// files that the deputy holds, such as an `O_TMPFILE` that was opened before a move.
pub(super) fn link_descriptor(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [from_directory, from, to_directory, to, flags, _] = call.arguments;
    let (from, to) = (read_path(call.tid, from)?, read_path(call.tid, to)?);
    let needed = if from.is_empty() {
        libc::AT_EMPTY_PATH
    } else {
        libc::AT_SYMLINK_FOLLOW
    };
    if flags as i32 & needed == 0 || to.is_empty() {
        return Ok(EXECUTE);
    }

    let source = locate::locate_at_home(descriptors, call.tid, from_directory as u32, &from, true);
    let source = source
        .filter(|source| source.handle().is_some())
        .and_then(Location::path);
    let target = || locate::locate_at_home(descriptors, call.tid, to_directory as u32, &to, false)?.named;
    let Some(paths) = source.and_then(|source| Some([source, target()?])) else {
        return Ok(EXECUTE);
    };

    let flags = flags & !(libc::AT_EMPTY_PATH as u64) | libc::AT_SYMLINK_FOLLOW as u64;
    let arguments = [CWD.into(), 0, CWD.into(), 0, flags, 0];
    forwarder.forward_named(
        &call.replaced_by(nr::LINKAT, arguments),
        &paths,
        ReplyAction::Answer,
    )
}

/// Forwards `mknod` and `mknodat` of a device, which no user in the sandbox may create.
pub(super) fn make_device(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let tid = call.tid;
    let [directory, path, mode, device] = match (call.number, call.arguments) {
        (nr::MKNOD, [path, mode, device, ..]) => [libc::AT_FDCWD as u64, path, mode, device],
        (_, [directory, path, mode, device, ..]) => [directory, path, mode, device],
    };
    let (directory, arguments) = (
        directory as u32,
        [libc::AT_FDCWD as u64, path, mode, device, 0, 0],
    );

    let path = read_path(tid, path)
        .ok()
        .filter(|path| !path.is_empty())
        .and_then(|path| locate::locate_at_home(descriptors, tid, directory, &path, false)?.path());
    match path {
        Some(path) => forwarder.forward_named(
            &call.replaced_by(nr::MKNODAT, arguments),
            &[path],
            ReplyAction::Answer,
        ),
        None => Ok(Verdict::Answer(Answer::Continue)),
    }
}

/// Handles an `ioctl` that sets file flags, as `chattr` does. If the user at home is root, the call is
/// forwarded to home. The node's kernel would not let any user in the sandbox make a file immutable or
/// change an immutable file.
pub(super) fn set_file_flags(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall { tid, arguments, .. } = *call;
    if !descriptors.context.is_privileged() {
        return Ok(Verdict::Answer(Answer::Continue));
    }
    match locate::locate_at_home(descriptors, tid, arguments[0] as u32, b"", true).and_then(|file| file.named)
    {
        Some(path) => forwarder.forward_named(
            &call.replaced_by(nr::IOCTL, arguments),
            &[path],
            ReplyAction::Answer,
        ),
        None => Ok(Verdict::Answer(Answer::Continue)),
    }
}

/// Handles `getcwd` by returning the deputy's working directory. If the guest is in a directory that the
/// node provides, such as the sandbox's `/proc`, returns that directory's path instead.
pub(super) fn working_directory(
    descriptors: &Descriptors,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        tid, mut arguments, ..
    } = *call;
    let link = std::fs::read_link(format!("/proc/{tid}/cwd"));
    let path = link?.into_os_string().into_encoded_bytes();
    let hidden = format!("/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}");
    if let Some(rest) = path.strip_prefix(hidden.as_bytes()) {
        if rest.ends_with(b" (deleted)") {
            return Err(Errno::ENOENT);
        }
        let name = [b"/proc", rest, b"\0"].concat();
        if (arguments[1] as usize) < name.len() {
            return Err(Errno::ERANGE);
        }
        memory::write(tid, arguments[0], &name)?;
        return Ok(Verdict::Answer(Answer::Result(name.len() as i64)));
    }
    if NODE_DIRECTORIES
        .iter()
        .any(|own| path.starts_with(own.as_bytes()))
        || locate::is_lent(&descriptors.tree, tid, &path)
        || descriptors
            .directories
            .has(&descriptors.tree, tid, MagicLink::at(CWD))
    {
        return Ok(Verdict::Answer(Answer::Continue));
    }
    if let Some(name) = cached_working_directory(&descriptors.tree, tid, &path) {
        if (arguments[1] as usize) < name.len() {
            return Err(Errno::ERANGE);
        }
        memory::write(tid, arguments[0], &name)?;
        return Ok(Verdict::Answer(Answer::Result(name.len() as i64)));
    }
    // The result never exceeds `PATH_MAX`, but the size argument can be any 64-bit value.
    arguments[1] = arguments[1].min(libc::PATH_MAX as u64);
    forwarder.forward(&call.replaced_by(nr::GETCWD, arguments), ReplyAction::Answer)
}

/// Checks, without asking home, that `path` is still the working directory of thread `tid`. The path
/// comes from the node's kernel, and may be stale after a rename or removal.
///
/// On success, returns `path` with a NUL appended. This requires every component to be cached on the node
/// and watched for changes by home.
pub(super) fn cached_working_directory(tree: &Tree, tid: Pid, path: &[u8]) -> Option<Vec<u8>> {
    let place = |rest: &str| CString::new(format!("/proc/{tid}/{rest}")).ok();
    let FuseInode {
        mount: mount_id,
        inode: node,
    } = fuse_inode(&place("cwd")?)?;
    // After `chroot`, only home can resolve the path.
    let FuseInode { inode: root, .. } = fuse_inode(&place("root")?)?;
    let leads_there =
        root == ROOT_INODE && tree.mounts.is_mount(mount_id) && tree.cached().leads_to(path, node);
    leads_there.then(|| [path, b"\0"].concat())
}
