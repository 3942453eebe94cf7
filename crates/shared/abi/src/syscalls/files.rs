//! System call table rows for file system calls. The node's kernel executes them on a FUSE mount of home's
//! file tree.

use afield_linux::Errno;

use super::Arg::{Fd, In, Out, String, Value};
use super::Class::{Both, Event, File, Home, Never};
use super::Interception::{Notify, Trace};
use super::Len::{self, Argument};
use super::Restart::{Fails, Restart};
use super::Test::{Equal, MaskSet};
use super::{Handler, MARKED_SEEK, Row, call, nr, rule};

/// The note on the xattr calls in `docs/reference/syscalls.md`, explaining why afield intercepts them.
const XATTR_NOTE: &str =
    "ACLs and privileged attributes are set by the deputy, others through the FUSE server";

/// Mode bit that is set for character and block devices, and for no other file type that `mknod` can create.
const DEVICE: u32 = libc::S_IFCHR;
/// The text in `docs/reference/syscalls.md` that says when afield intercepts `mknod`.
const IS_DEVICE: &str = "mode specifies a device";
/// The note in `docs/reference/syscalls.md` for `mknod`: the deputy creates devices, and other file types are
/// created through FUSE.
const DEVICES: &str = "FIFOs, sockets and regular files; devices by the deputy";

/// Length of an xattr value: the fourth argument, capped at `XATTR_SIZE_MAX`.
const ATTRIBUTE: Len = Argument {
    index: 3,
    unit: 1,
    max: 65536,
};

/// The note on `readlink` in `docs/reference/syscalls.md`. For a descriptor held at home, `/proc/PID/fd/N`
/// shows the file's name at home.
const LINKS: &str = "descriptors of home objects show the objects' names";

const FANOTIFY: &str = "its events carry descriptors of home's files; as on a kernel built without it";

pub(super) const ROWS: &[Row] = &[
    call(nr::OPEN, File).interrupted(Restart),
    call(nr::OPENAT, File).interrupted(Restart),
    call(nr::OPENAT2, File).interrupted(Restart),
    call(nr::CREAT, File).interrupted(Restart),
    call(nr::STAT, File).handler(Handler::Status).owners(),
    call(nr::LSTAT, File).handler(Handler::Status).owners(),
    call(nr::FSTAT, File).handler(Handler::Status).owners(),
    call(nr::NEWFSTATAT, File).handler(Handler::Status).owners(),
    call(nr::STATX, File)
        .handler(Handler::Status)
        .owners()
        .rules(&[rule(
            3,
            MaskSet(libc::STATX_MNT_ID),
            Event(Notify),
            "mask has STATX_MNT_ID",
        )]),
    call(nr::CHOWN, File).handler(Handler::Owner).owners(),
    call(nr::LCHOWN, File).handler(Handler::Owner).owners(),
    call(nr::FCHOWN, File).handler(Handler::Owner).owners(),
    call(nr::FCHOWNAT, File)
        .handler(Handler::Owner)
        .owners()
        .shaped([Value, String, Value, Value, Value]),
    call(nr::LSEEK, File)
        .handler(Handler::Offset)
        .rules(&[rule(
            5,
            Equal(MARKED_SEEK),
            Event(Notify),
            "the tracer marked the call",
        )])
        .note("on inherited regular files the offset is home's"),
    call(nr::ACCESS, File),
    call(nr::FACCESSAT, File),
    call(nr::FACCESSAT2, File),
    call(nr::FLOCK, Event(Trace))
        .interrupted(Restart)
        .note("locks are held at home"),
    call(nr::FSYNC, File),
    call(nr::FDATASYNC, File),
    call(nr::SYNC_FILE_RANGE, File),
    call(nr::SYNCFS, Event(Notify))
        .handler(Handler::Synchronisation)
        .note("home synchronises all its file systems"),
    call(nr::SYNC, Home).blocks(),
    call(nr::TRUNCATE, File),
    call(nr::FTRUNCATE, File),
    call(nr::FALLOCATE, File).interrupted(Fails),
    call(nr::COPY_FILE_RANGE, Event(Notify))
        .handler(Handler::Copy)
        .note("between files of home; fails with EINVAL on unseekable files, as natively"),
    call(nr::FADVISE64, File),
    call(nr::READAHEAD, File),
    call(nr::GETDENTS, File)
        .note("moves the process home for a directory that it shares with a process there"),
    call(nr::GETDENTS64, File)
        .note("moves the process home for a directory that it shares with a process there"),
    call(nr::GETCWD, Home)
        .handler(Handler::WorkingDirectory)
        .shaped([
            Out(Argument {
                index: 1,
                unit: 1,
                max: libc::PATH_MAX as u32,
            }),
            Value,
        ])
        .note("forwarded only if the cached path components may be stale"),
    call(nr::CHDIR, File).note("also applied to the deputy"),
    call(nr::FCHDIR, Event(Notify))
        .handler(Handler::Directory)
        .note("also applied to the deputy; in `/proc/PID/fd`, reading links is intercepted"),
    call(nr::CHROOT, Both)
        .shaped([String])
        .note("also applied to the deputy, if home's kernel permits it"),
    call(nr::RENAME, File),
    call(nr::RENAMEAT, File),
    call(nr::RENAMEAT2, File),
    call(nr::MKDIR, File),
    call(nr::MKDIRAT, File),
    call(nr::RMDIR, File).note("intercepted in a contained job that has volumes, which it can remove"),
    call(nr::LINK, File),
    call(nr::LINKAT, File)
        .handler(Handler::HardLink)
        .rules(&[rule(
            4,
            MaskSet((libc::AT_SYMLINK_FOLLOW | libc::AT_EMPTY_PATH) as u32),
            Event(Notify),
            "the source may be a descriptor",
        )
        .shaped([Value, String, Value, String, Value])])
        .note("the deputy links a file that is open only at home"),
    call(nr::UNLINK, File),
    call(nr::UNLINKAT, File).note("like `rmdir` with `AT_REMOVEDIR`"),
    call(nr::SYMLINK, File),
    call(nr::SYMLINKAT, File),
    call(nr::READLINK, File).handler(Handler::Link).note(LINKS),
    call(nr::READLINKAT, Event(Notify))
        .handler(Handler::Link)
        .rules(&[rule(
            0,
            Equal(libc::AT_FDCWD as u32),
            File,
            "no directory descriptor is given",
        )])
        .note(LINKS),
    call(nr::MKNOD, File)
        .handler(Handler::Device)
        .rules(&[rule(1, MaskSet(DEVICE), Event(Notify), IS_DEVICE)])
        .note(DEVICES),
    call(nr::MKNODAT, File)
        .handler(Handler::Device)
        .rules(&[rule(2, MaskSet(DEVICE), Event(Notify), IS_DEVICE).shaped([Value, String, Value, Value])])
        .note(DEVICES),
    call(nr::CHMOD, File),
    call(nr::FCHMOD, File),
    call(nr::FCHMODAT, File),
    call(nr::FCHMODAT2, File),
    call(nr::UTIME, File),
    call(nr::UTIMES, File),
    call(nr::FUTIMESAT, File),
    call(nr::UTIMENSAT, File),
    call(nr::STATFS, File),
    call(nr::FSTATFS, File),
    call(nr::SETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String, In(ATTRIBUTE), Value, Value])
        .note(XATTR_NOTE),
    call(nr::LSETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String, In(ATTRIBUTE), Value, Value])
        .note(XATTR_NOTE),
    call(nr::FSETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .note(XATTR_NOTE),
    call(nr::SETXATTRAT, Event(Notify))
        .handler(Handler::AttributeAt)
        .note(XATTR_NOTE),
    call(nr::GETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String, Out(ATTRIBUTE), Value])
        .note(XATTR_NOTE),
    call(nr::LGETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String, Out(ATTRIBUTE), Value])
        .note(XATTR_NOTE),
    call(nr::FGETXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .note(XATTR_NOTE),
    call(nr::GETXATTRAT, Event(Notify))
        .handler(Handler::AttributeAt)
        .note(XATTR_NOTE),
    call(nr::LISTXATTR, File),
    call(nr::LLISTXATTR, File),
    call(nr::FLISTXATTR, File),
    call(nr::LISTXATTRAT, File),
    call(nr::REMOVEXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String])
        .note(XATTR_NOTE),
    call(nr::LREMOVEXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .shaped([String, String])
        .note(XATTR_NOTE),
    call(nr::FREMOVEXATTR, Event(Notify))
        .handler(Handler::Attribute)
        .note(XATTR_NOTE),
    call(nr::REMOVEXATTRAT, Event(Notify))
        .handler(Handler::AttributeAt)
        .note(XATTR_NOTE),
    call(nr::FILE_GETATTR, File),
    call(nr::FILE_SETATTR, File),
    call(nr::EXECVE, Event(Notify))
        .handler(Handler::Program)
        .note("a process moves home to execute `/dev/fd/N` if that file is open only there"),
    call(nr::EXECVEAT, File)
        .handler(Handler::Program)
        .rules(&[rule(
            4,
            Equal(libc::AT_EMPTY_PATH as u32),
            Event(Notify),
            "fexecve",
        )])
        .note("a process moves home to execute a memfd or another file that is open only there"),
    call(nr::UMASK, Both)
        .handler(Handler::Umask)
        .shaped([Value])
        .note("the node's kernel includes it in file requests to home"),
    call(nr::USTAT, Never(Errno::ENOSYS)).note("device numbers are home's; obsolete"),
    call(nr::SYSFS, Never(Errno::ENOSYS)).note("lists home's file system types; obsolete"),
    call(nr::NAME_TO_HANDLE_AT, Never(Errno::EOPNOTSUPP))
        .note("a node's handle is not valid at home; as on a file system without handles"),
    call(nr::OPEN_BY_HANDLE_AT, Never(Errno::EPERM)).note("as for any ordinary user"),
    call(nr::INOTIFY_INIT, Home).opens(None, false),
    call(nr::INOTIFY_INIT1, Home)
        .shaped([Value])
        .opens(Some(0), false),
    call(nr::INOTIFY_ADD_WATCH, Home)
        .handler(Handler::Watch)
        .shaped([Fd, String, Value]),
    call(nr::INOTIFY_RM_WATCH, Home).shaped([Fd, Value]),
    call(nr::FANOTIFY_INIT, Never(Errno::ENOSYS)).note(FANOTIFY),
    call(nr::FANOTIFY_MARK, Never(Errno::ENOSYS)).note(FANOTIFY),
];
