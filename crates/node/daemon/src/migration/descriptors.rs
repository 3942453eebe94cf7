//! Describes a guest's descriptor table so that another node can recreate it.
//!
//! Descriptors held at home keep their handles, since the deputy that owns them does not move. Home's files
//! are reopened at the paths that home supplies. Objects in the node's kernel, such as pipes, are recreated
//! if no other guest holds them; otherwise the migration is refused.

use std::collections::HashMap;
use std::ffi::CString;
use std::os::fd::AsFd;

use afield_abi::state::descriptors as rows;
use afield_context::Context;
use afield_descriptors::open_files::{self, refuse};
use afield_fuse_device::{HANDLE, HIDDEN, PROC, SPECIAL};
use afield_fuse_server::FuseServer;
use afield_guests::GuestThread;
use afield_guests::descriptors::{self, HIDDEN_DIRECTORY, look_up, try_look_up};
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_image::{Binding, Image};
use afield_intercept::installer::Installer;
use afield_intercept::sockets::promotion::{UnsharedObjects, locked_file, outgoing_handle};
use afield_link::migration::{Refusal, Tie};
use afield_link::wire::{Descriptor, Inherited, has_directory_mark};
use afield_linux::kcmp::same_open_file;
use afield_linux::owner::{self, Owner};
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::{self, FileClass};
use afield_linux::{Pid, ThreadFd};
use afield_proxies::Proxies;
use afield_tree::Tree;

use super::common::{OtherGuests, descriptors_of, is_promotable, leaves_behind};
use crate::open_files::device;

/// A description of a migrating guest's descriptor table, from which another machine can recreate it.
#[derive(Debug, Default)]
pub struct Table {
    pub descriptors: Vec<Descriptor>,
    pub closed_on_execve: Vec<u32>,
    pub ties: Vec<Tie>,
}

/// A descriptor for a node-local object such as a pipe.
struct LocalDescriptor {
    number: u32,
    link: Vec<u8>,
    class: FileClass,
    writes: bool,
}

/// Lists a guest's descriptors whose file offset is maintained at home.
pub fn with_offsets_at_home(tree: &Tree, proxies: &Proxies, leader: Pid) -> std::io::Result<Vec<Descriptor>> {
    let open = descriptors_of(leader)?.filter_map(|(number, _)| {
        let path = CString::new(format!("/proc/{leader}/fd/{number}")).ok()?;
        let FuseInode {
            mount: mount_id,
            inode: node,
        } = fuse_inode(&path)?;
        let is_object = tree.mounts.is_mount(mount_id) && node & (HANDLE | SPECIAL) != 0;
        let handle = proxies.object_of(node).filter(|_| is_object)?;
        let object = proxies.handles().export(handle, &look_up(leader, number)?)?;
        matches!(object, Inherited::Handle { stream: false, .. }).then_some(Descriptor { number, object })
    });
    Ok(open.collect())
}

/// Describes the descriptor table of a stopped guest.
pub fn describe_table(
    context: &Context,
    tree: &Tree,
    proxies: &Proxies,
    server: &FuseServer,
    installer: &Installer,
    GuestThread { tid: leader, pid }: GuestThread,
    image: &mut Image,
) -> Result<Table, Refusal> {
    super::common::check_table(context, leader)?;
    proxies.settle_process(pid);

    let mut numbers = proc::descriptors(leader)?;
    let leaves = leaves_behind(context, tree, proxies, GuestThread { tid: leader, pid });
    numbers.retain(|number| !leaves(*number));
    let mut table = Table::default();
    // Descriptors that share an open file must still do so afterwards. Group them by inode ID or link target.
    let mut files: HashMap<u64, Vec<u32>> = HashMap::new();
    let mut own: Vec<LocalDescriptor> = Vec::new();
    let others = OtherGuests::new(
        UnsharedObjects {
            context,
            installer,
            leader,
        },
        tree,
        pid,
    );
    let mut kernel_files: Vec<Descriptor> = Vec::new();
    for number in numbers {
        let Some(file) = try_look_up(leader, number)? else {
            continue;
        };
        let same = |other: u32| same_open_file(ThreadFd::new(leader, other), ThreadFd::new(leader, number));
        let place = format!("/proc/{leader}/fd/{number}");
        let link = match std::fs::read_link(&place) {
            // A file at home is identified by its inode, however long its path.
            Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) => Default::default(),
            link => link?,
        };
        let name = || format!("descriptor {number} ({})", link.display());
        let text = link.clone().into_os_string().into_encoded_bytes();
        let mut flags = file.flags as u32;
        let node = CString::new(place.as_str())
            .ok()
            .and_then(|path| fuse_inode(&path));
        let object = match node {
            Some(FuseInode {
                mount: mount_id,
                inode: node,
            }) if tree.mounts.is_mount(mount_id) => match node {
                _ if node & (HANDLE | SPECIAL) != 0 => {
                    let handle = proxies.object_of(node).map(|handle| {
                        outgoing_handle(
                            tree,
                            proxies,
                            installer,
                            ThreadFd::new(pid, number),
                            handle,
                            &file,
                        )
                    });
                    let handle = handle.transpose().map_err(std::io::Error::from)?;
                    if handle.is_some_and(|handle| proxies.holds_key(handle)) {
                        return Err(Refusal::temporary(format!(
                            "it is about to read a key from {}",
                            name()
                        )));
                    }
                    let given = handle.and_then(|handle| proxies.handles().export(handle, &file));
                    given.ok_or_else(|| Refusal::new(format!("home does not know its {}", name())))?
                }
                _ if node & (PROC | HIDDEN) != 0 => {
                    return Err(Refusal::temporary(format!(
                        "it has a file of the node's /proc open: {}",
                        name()
                    )));
                }
                _ => {
                    let known = files.entry(node).or_default();
                    if let Some(&other) = known.iter().find(|other| same(**other)) {
                        table.add(number, Inherited::Duplicate { number: other }, &file);
                        continue;
                    }
                    known.push(number);
                    if descriptors::is_directory(leader, number) {
                        if afield_file_client::is_own_offset(file.offset as u64) {
                            return Err(Refusal::temporary(format!(
                                "it is in the middle of listing its {}",
                                name()
                            )));
                        }
                        flags |= libc::O_DIRECTORY as u32;
                        if flags & libc::O_PATH as u32 == 0 && !has_directory_mark(flags) {
                            table.ties.extend(others.tie(number, FileClass::File));
                        }
                    } else if flags & libc::O_PATH as u32 == 0 {
                        // The next attempt passes the open file to the deputy, which keeps the lock.
                        if locked_file(tree, installer, pid, number)?.is_some() {
                            return Err(Refusal::temporary(format!("it has just locked its {}", name())));
                        }
                        others.check_unshared(number, FileClass::File)?;
                    }
                    Inherited::File {
                        node,
                        path: Vec::new(),
                        inode: file.inode,
                        flags,
                        offset: file.offset,
                    }
                }
            },
            _ => match (device(&place, file.flags as u32), FileClass::of(&text)) {
                (Some(device), _) => device,
                (None, FileClass::Pipe(_)) if flags & (libc::O_RDWR | libc::O_PATH) as u32 != 0 => {
                    return Err(refuse(rows::REOPENED_PIPE, number, &text));
                }
                (None, class)
                    if is_promotable(class) || matches!(class, FileClass::Signalfd | FileClass::Epoll) =>
                {
                    let earlier = own.iter().find(|other| other.link == text && same(other.number));
                    if let Some(other) = earlier {
                        table.add(number, Inherited::Duplicate { number: other.number }, &file);
                        continue;
                    }
                    own.push(LocalDescriptor {
                        number,
                        link: text,
                        class,
                        writes: file.flags as i32 & libc::O_ACCMODE == libc::O_WRONLY,
                    });
                    continue;
                }
                (None, FileClass::Memfd) => {
                    return Err(Refusal::temporary(format!("it has just created {}", name())));
                }
                (None, _) => match kernel_files.iter().find(|other| same(other.number)) {
                    Some(&Descriptor {
                        number: of,
                        ref object,
                    }) => {
                        if *object == Inherited::Proc {
                            image.bindings.push(Binding::Duplicate { number, of, flags });
                        }
                        Inherited::Duplicate { number: of }
                    }
                    None => {
                        let object = kernel_file(pid, number, &text, &file, image)?;
                        kernel_files.push(Descriptor {
                            number,
                            object: object.clone(),
                        });
                        object
                    }
                },
            },
        };
        table.add(number, object, &file);
    }
    table.add_own(&others, pid, &own, image)?;
    table.descriptors.sort_by_key(|descriptor| descriptor.number);

    // A guest that moves for `execve` keeps the omitted descriptors if that fails.
    if !context
        .guests
        .lock()
        .process(pid)
        .is_some_and(|process| process.moves_for_exec)
    {
        server.close_unused_directories(pid, &table.descriptors);
    }
    Ok(table)
}

impl Table {
    fn add(&mut self, number: u32, object: Inherited, file: &descriptors::Descriptor) {
        self.descriptors.push(Descriptor { number, object });
        if file.flags & libc::O_CLOEXEC as u64 != 0 {
            self.closed_on_execve.push(number);
        }
    }

    /// Describes the guest's objects in this node's kernel, such as pipes, so that the migration target can
    /// recreate them. Fails if another guest holds any of them.
    fn add_own(
        &mut self,
        others: &OtherGuests<'_>,
        pid: Pid,
        all: &[LocalDescriptor],
        image: &mut Image,
    ) -> Result<(), Refusal> {
        for own in all.iter().filter(|own| is_promotable(own.class)) {
            others.check_unshared(own.number, own.class)?;
        }

        let guest = others.guest;
        let signalfds: Vec<u32> = proc::links(guest.leader)?
            .into_iter()
            .filter(|(_, link)| FileClass::of(link) == FileClass::Signalfd)
            .map(|(number, _)| number)
            .collect();
        for own in all {
            let Some(file) = try_look_up(guest.leader, own.number)? else {
                continue;
            };
            let why = |why: String| Refusal::new(format!("its descriptor {}: {why}", own.number));
            image.bindings.extend(own.signals(guest, pid, file.flags as u32)?);
            if own.class == FileClass::Epoll {
                let mut tie = others.tie(own.number, own.class);
                let watched = open_files::epoll_registrations(
                    ThreadFd {
                        tid: guest.leader,
                        number: own.number,
                    },
                    tie.as_mut(),
                    &signalfds,
                )?;
                self.ties.extend(tie);
                image.bind_signal_watches(own.number, &watched, &signalfds);
                let flags = file.flags as u32;
                self.add(own.number, Inherited::Epoll { flags, watched }, &file);
                continue;
            }
            if own.class == FileClass::Signalfd {
                self.ties.extend(others.tie(own.number, own.class));
            }

            // Find the ends that the guest holds, and which end this descriptor is.
            let (sockets, ends, end) = match own.class {
                FileClass::Pipe(_) => {
                    let end = |writes| {
                        first_matching(all, |other| other.link == own.link && other.writes == writes)
                    };
                    ([0; 2], [end(false), end(true)], usize::from(own.writes))
                }
                FileClass::Socket(inode) => {
                    let sockets = guest.ends_of(inode).map_err(why)?;
                    let end = |inode| first_matching(all, |other| other.class == FileClass::Socket(inode));
                    (sockets, sockets.map(end), usize::from(inode == sockets[1]))
                }
                _ => ([0; 2], [Some(own.number), None], 0),
            };
            if ends[end] != Some(own.number) {
                return Err(refuse(rows::REOPENED_PIPE, own.number, &own.link));
            }
            let object = ends.into_iter().flatten().min().unwrap_or(own.number);
            let making = match object == own.number {
                true => Some(Box::new(guest.describe(own.class, ends, sockets).map_err(why)?)),
                false => None,
            };
            let object = Inherited::NodeLocal {
                object: object.into(),
                end: end as u8,
                spec: making,
            };
            self.add(own.number, object, &file);
        }
        Ok(())
    }
}

impl LocalDescriptor {
    /// Returns the signal-driven I/O settings (owner, signal, `O_ASYNC`) of a pipe or socket pair. The
    /// migration's target machine restores them. Returns `None` if the descriptor has no such settings.
    fn signals(&self, guest: UnsharedObjects<'_>, pid: Pid, flags: u32) -> Result<Option<Binding>, Refusal> {
        if !self.class.is_pipe_or_socket() {
            return Ok(None);
        }
        let number = self.number;
        let Owner { kind, id, signal } = Owner::of(descriptor_of(guest.leader, number as i32)?.as_fd())?;
        let owner = match id {
            Pid::NONE => None,
            _ if kind == owner::GROUP || guest.context.guests.pid_of(id) != Some(pid) => {
                return Err(refuse(rows::FOREIGN_OWNER, number, &self.link));
            }
            _ if id != guest.leader => return Err(refuse(rows::THREAD_OWNER, number, &self.link)),
            _ => Some(kind),
        };
        let is_used = owner.is_some() || signal != 0 || flags & libc::O_ASYNC as u32 != 0;
        Ok(is_used.then_some(Binding::Signals {
            number,
            owner,
            signal,
            flags,
        }))
    }
}

/// Describes a migrating guest's open file in this node's `/proc` or `/sys`. After the migration, the
/// descriptor refers to the same path on the target node.
fn kernel_file(
    pid: Pid,
    number: u32,
    link: &[u8],
    file: &descriptors::Descriptor,
    image: &mut Image,
) -> Result<Inherited, Refusal> {
    let path = str::from_utf8(link).unwrap_or_default();
    let path = path.strip_prefix(&format!("/{HIDDEN_DIRECTORY}")).unwrap_or(path);
    if !path.starts_with("/proc/") && !path.starts_with("/sys/") {
        return Err(refuse(rows::UNKNOWN, number, link));
    }
    // Some of these names are symbolic links on a node.
    let flags = file.flags as u32 & !(libc::O_NOFOLLOW as u32);
    let exists = !path.ends_with(" (deleted)");
    // After a move, `io` comes from the FUSE server, which adds the earlier counts.
    match path
        .strip_prefix(&format!("/proc/{pid}/"))
        .filter(|name| *name != "io")
    {
        Some(name) if exists && image.bind_proc_file(number, name, flags, file.offset as u64) => {
            Ok(Inherited::Proc)
        }
        None if exists => Ok(Inherited::Path {
            path: path.into(),
            flags,
            offset: file.offset,
        }),
        _ => Err(Refusal::temporary(format!(
            "its descriptor {number} refers to {path}, which no longer exists"
        ))),
    }
}

/// Returns the number of the first descriptor that matches `is_such`.
fn first_matching(all: &[LocalDescriptor], is_such: impl Fn(&&LocalDescriptor) -> bool) -> Option<u32> {
    all.iter().find(is_such).map(|own| own.number)
}
