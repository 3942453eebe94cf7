//! Records in a checkpoint how to recreate each file, pipe or socket that is open at home, and lists for the
//! user those that a restore will lose.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

use afield_descriptors::capture;
use afield_home_sys::process;
use afield_home_sys::stream::unix_peer;
use afield_link::promotion::{Contents, Object, PairEnd, SHUT_READING};
use afield_link::wire::Inherited;
use afield_linux::proc::{FdInfo, FileClass};
use afield_linux::{Pid, ThreadFd, socket_options};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::net::{self, sockopt};
use rustix::termios::{self, LocalModes};

use super::StateRecorder;
use super::files::proc_path;
use super::outsiders::{Outsiders, Sharers};
use crate::ReadWatch;
use crate::channels::Channel;
use crate::error::{Context, Error};
use crate::locks::{Lock, LockKind};
use crate::programs::SHELL_DESCRIPTOR_MIN;
use crate::socket_options::SocketOptions;
use crate::sockets::{Address, Socket};
use crate::state::{Description, Kind, State, Target, TerminalModes, reads, shown, writes};

/// A duplicate of a stopped process's descriptor.
pub(super) struct OpenFile {
    pub file: OwnedFd,
    /// Device and inode number.
    pub identity: (u64, u64),
    pub flags: u32,
    pub offset: i64,
    /// The pid and descriptor number of the first process found to have the file open, for messages.
    holder: ThreadFd,
    pub file_type: FileType,
    /// The target of the link in `/proc/PID/fd`.
    pub link: Vec<u8>,
    /// The text in `/proc/PID/fdinfo`.
    info: FdInfo,
}

impl OpenFile {
    /// Reads the type, flags and offset of `file` for a checkpoint. `O_NONBLOCK` and `O_APPEND` are taken
    /// from `seen_flags`, the flags that the checkpointed process sees. A node changes those two flags
    /// without updating home.
    pub fn new(file: OwnedFd, holder: ThreadFd, seen_flags: u32) -> Result<Self, Error> {
        let what = format!("descriptor {}", holder.number);
        let status = rustix::fs::fstat(&file).context(&what)?;
        let tracked = (libc::O_NONBLOCK | libc::O_APPEND) as u32;
        Ok(Self {
            identity: (status.st_dev, status.st_ino),
            flags: rustix::fs::fcntl_getfl(&file).context(&what)?.bits() & !tracked | seen_flags & tracked,
            offset: rustix::fs::tell(&file).unwrap_or(0) as i64,
            holder,
            file_type: FileType::from_raw_mode(status.st_mode),
            link: std::fs::read_link(proc_path(&file))
                .context(&what)?
                .into_os_string()
                .into_vec(),
            info: FdInfo::own(&file).context(&what)?,
            file,
        })
    }

    pub fn has_path(&self) -> bool {
        self.link.starts_with(b"/") && !self.link.ends_with(b" (deleted)")
    }

    pub fn has_event(&self, events: PollFlags) -> bool {
        let mut polls = [PollFd::new(&self.file, events)];
        poll(&mut polls, Some(&Timespec::default())).is_ok() && polls[0].revents().intersects(events)
    }

    /// Captures the state of this eventfd or timerfd for a checkpoint. Returns `None` for other kinds of
    /// file.
    fn counter(&self, outsiders: &Outsiders, class: FileClass) -> Option<Object> {
        // An old kernel reveals the mode only to a read, which a process that is running could notice.
        let own = ThreadFd::new(Pid::current_thread(), self.file.as_raw_fd() as u32);
        if class == FileClass::Eventfd
            && self.info.text("eventfd-semaphore").is_none()
            && outsiders.may_hold(|other| other.may_share(own, class))
        {
            return None;
        }

        let mut object = capture::object(class, [Some(self.file.as_fd()), None]).ok()?;
        let tracked = libc::O_NONBLOCK as u32;
        object.ends[0] = object.ends[0].map(|flags| flags & !tracked | self.flags & tracked);
        Some(object)
    }

    /// Returns whether this is a pipe or FIFO with data that `kind` lacks. Without a reader, looking at the data would let another
    /// process's `open` or `write` succeed.
    fn loses_data(&self, state: &State, kind: &Kind) -> bool {
        let is_saved_empty = match *kind {
            Kind::Channel { channel, .. } => {
                matches!(&state.channels[channel], Channel::Fifo(fifo) if fifo.unread.is_empty())
            }
            Kind::End { object, .. } => {
                matches!(&state.objects[object].contents, Contents::Pipe { unread, .. } if unread.is_empty())
            }
            Kind::File { .. } => self.lacks_reader(),
            _ => false,
        };
        is_saved_empty && rustix::io::ioctl_fionread(&self.file) != Ok(0)
    }

    /// Returns whether this is the master of a pseudo-terminal in canonical mode.
    fn edits_lines(&self) -> bool {
        self.link.ends_with(b"/ptmx")
            && termios::tcgetattr(&self.file)
                .map_or(true, |modes| modes.local_modes.contains(LocalModes::ICANON))
    }

    /// Names the options that a socket which is saved as `kind` will lose, or that it may have although Linux does not reveal them.
    fn lost_options(&self, kind: &Kind) -> impl Iterator<Item = &'static str> + use<> {
        let socket = self.file.as_fd();
        let (is_pair, is_single) = (matches!(kind, Kind::End { .. }), matches!(kind, Kind::Socket(_)));
        let is_ipv6_datagram = sockopt::socket_domain(socket) == Ok(net::AddressFamily::INET6)
            && sockopt::socket_type(socket) == Ok(net::SocketType::DGRAM);

        [
            (
                SocketOptions::omits_any(socket),
                "will lose the options that need privileges",
            ),
            (
                !is_pair && socket_options::has_option_memory(socket),
                "will lose any multicast memberships and keys",
            ),
            (
                is_single && sockopt::socket_reuseport(socket) == Ok(true),
                "will lose any BPF program of its SO_REUSEPORT group",
            ),
            (
                is_ipv6_datagram,
                "will lose any IPV6_PKTINFO, IPV6_MTU and flow labels",
            ),
            (is_pair && self.may_report_queue(), "will lose any SO_INQ"),
        ]
        .into_iter()
        .filter_map(|(is_lost, text)| is_lost.then_some(text))
    }

    /// Returns whether a UNIX socket produces a control message, as it does with `SO_INQ`. Linux reveals that option only to a
    /// receive that succeeds. To send a byte for that purpose would risk leaving it in the stream.
    fn may_report_queue(&self) -> bool {
        let flags = net::RecvFlags::PEEK | net::RecvFlags::DONTWAIT;
        // A peek would consume a pending error.
        sockopt::socket_type(&self.file) == Ok(net::SocketType::STREAM)
            && !self.has_event(PollFlags::ERR)
            && net::recvmsg(&self.file, &mut [], &mut Default::default(), flags)
                .is_ok_and(|message| message.flags.contains(net::ReturnFlags::CTRUNC))
    }

    fn lacks_reader(&self) -> bool {
        self.file_type == FileType::Fifo && self.has_event(PollFlags::ERR)
    }

    /// Captures this pipe and its unread data. Returns `None` unless each end is closed or among `all`, the
    /// open files of the checkpointed processes.
    fn pipe(&self, outsiders: &Outsiders, all: &[Self]) -> Option<Object> {
        let end = |has_access: fn(u32) -> bool| {
            all.iter()
                .find(|other| other.identity == self.identity && has_access(other.flags))
        };
        let [reader, writer] = [end(reads), end(writes)];
        let is_duplex = |end: &Self| reads(end.flags) && writes(end.flags);
        if reader.into_iter().chain(writer).chain([self]).any(is_duplex)
            || reader.and(writer).is_none() && !self.has_event(PollFlags::HUP | PollFlags::ERR)
        {
            return None;
        }

        let has_packets = writer.is_some_and(|end| end.flags & libc::O_DIRECT as u32 != 0);
        // A write by another process must not succeed while the pipe is reopened.
        let source =
            reader.or_else(|| writer.filter(|_| !outsiders.may_hold(|other| other.link == self.link)));
        let unread = source.map(|end| capture::peek_pipe(end.file.as_fd(), has_packets));
        Some(Object {
            ends: [reader, writer].map(|end| Some(end?.flags)),
            contents: Contents::Pipe {
                capacity: rustix::pipe::fcntl_getpipe_size(&self.file).ok()? as u64,
                unread: unread.transpose().ok()?.unwrap_or_default().pieces,
            },
        })
    }

    /// Captures this UNIX socket and its peer, without their data. Also returns the peer's device and inode
    /// number.
    ///
    /// `all` lists the open files of the checkpointed processes. Returns `None` if the peer is still open but
    /// not among them.
    fn socket_pair(&self, all: &[Self]) -> Option<(Object, (u64, u64))> {
        let identity = (self.identity.0, unix_peer(self.identity.1)?);
        let peer = all.iter().find(|other| other.identity == identity);
        let socket_type = sockopt::socket_type(&self.file).ok()?;
        // A datagram socket reports no hang-up.
        let is_orphan = socket_type == net::SocketType::DGRAM && identity.1 == 0;
        if peer.is_none() && !is_orphan && !self.has_event(PollFlags::HUP) {
            return None;
        }

        let object = Object {
            ends: [Some(self.flags), peer.map(|peer| peer.flags)],
            contents: Contents::SocketPair {
                socket_type: socket_type.as_raw().into(),
                ends: [
                    self.pair_end(peer.is_none() && !is_orphan && self.has_event(PollFlags::ERR))?,
                    peer.map_or_else(|| Some(PairEnd::default()), |peer| peer.pair_end(false))?,
                ],
            },
        };
        Some((object, identity))
    }

    /// `broken` says that the peer has closed with unread data, which this end has yet to report.
    fn pair_end(&self, broken: bool) -> Option<PairEnd> {
        if self.info.queued_descriptors() > 0 {
            return None;
        }

        let is_shut = self.has_event(PollFlags::RDHUP);
        let SocketOptions(options) = SocketOptions::of(self.file.as_fd()).ok()?;
        Some(PairEnd {
            unread: Vec::new(),
            shut: if is_shut { SHUT_READING } else { 0 },
            broken,
            options: options
                .into_iter()
                .filter_map(|((_, name), value)| {
                    socket_options::OPTIONS.contains(&name).then_some((name, value))
                })
                .collect(),
        })
    }

    /// Adds the unread data to the result of [`Self::socket_pair`].
    fn fill_pair(&self, outsiders: &Outsiders, peer: Option<&Self>, pair: &mut Object) -> Result<(), Error> {
        if let Contents::SocketPair { ends, .. } = &mut pair.contents {
            let open = [(self, peer)]
                .into_iter()
                .chain(peer.map(|peer| (peer, Some(self))));
            for (saved, (end, peer)) in ends.iter_mut().zip(open) {
                let is_shared = || outsiders.may_hold(|other| other.link == end.link);
                saved.unread = super::queues::unread(end, peer, is_shared).map_err(|why| end.refusal(why))?;
            }
        }
        Ok(())
    }

    fn refusal(&self, why: impl std::fmt::Display) -> Error {
        let ThreadFd { tid: pid, number } = self.holder;
        Error::Refused(format!(
            "descriptor {number} of process {pid} ({}): {why}",
            self.name()
        ))
    }

    /// Describes this open file for a message to the user. The text gives a connected socket's peer address,
    /// or else the file's link target in `/proc/PID/fd`.
    fn name(&self) -> String {
        match net::getpeername(&self.file).ok().flatten().and_then(Address::new) {
            Some(peer) => format!("a connection to {peer}"),
            None => shown(&self.link),
        }
    }
}

/// The pipes and socket pairs already saved in the checkpoint. Maps a device and inode number to an index in
/// `State::objects`. A socket pair is saved when its first socket is found, and is listed here under the
/// other socket's inode.
type SavedObjects = HashMap<(u64, u64), usize>;

impl StateRecorder {
    /// Adds an open file description to the checkpoint, and returns its index. If the description was already
    /// added through another descriptor, returns the existing index.
    pub(super) fn add_description(&mut self, open: OpenFile) -> Result<usize, Error> {
        let refusal = |why| open.refusal(why);
        let mut earlier = self
            .state
            .processes
            .iter()
            .flat_map(|process| &process.descriptors);
        if FileClass::of(&open.link) == FileClass::Epoll
            && earlier.any(|(_, target)| matches!(target, Target::Portable(Inherited::Epoll { .. })))
        {
            return Err(
                open.refusal("it may share this epoll instance with a process at home; move it home first")
            );
        }

        for (index, other) in self.open.iter().enumerate() {
            if other.identity == open.identity
                && process::same_open_file(other.file.as_raw_fd(), open.file.as_raw_fd()).map_err(refusal)?
            {
                return Ok(index);
            }
        }

        self.open.push(open);
        Ok(self.open.len() - 1)
    }

    /// Adds a directory whose open `file` is at home, and may be shared.
    pub(super) fn add_directory(&mut self, file: OwnedFd, holder: ThreadFd) -> Result<Target, Error> {
        let flags = rustix::fs::fcntl_getfl(&file).context("a directory")?.bits();
        let open = OpenFile::new(file, holder, flags)?;
        // Only a descriptor at home can take the lock again, or be the original that has survived.
        if self.is_resumable || open.info.locks().next().is_some() {
            return self.add_description(open).map(Target::Description);
        }

        let (file, offset) = (self.files.add_open(&open.file, flags, open.offset)?, open.offset);
        self.lenders
            .add_original((holder.tid, holder.number), open.file)?;
        Ok(Target::File { file, flags, offset })
    }

    pub(super) fn describe_open_files(
        &mut self,
        is_whole_tree: bool,
        outsiders: &Outsiders,
    ) -> Result<(), Error> {
        let (all, mut saved) = (std::mem::take(&mut self.open), SavedObjects::new());
        let mut channels = super::channels::save(&mut self.state, &all, outsiders)?;

        for (index, open) in all.iter().enumerate() {
            let (ThreadFd { tid: pid, number }, stream) = (open.holder, self.state.standard_stream(index, 0));
            let kind = match channels.remove(&index) {
                Some(kind) => kind,
                None => self.classify(open, &all, &mut saved, outsiders)?,
            };
            if open.lacks_reader() && open.loses_data(&self.state, &kind) {
                return Err(open.refusal(
                    "its unread data cannot be saved while it has no reader; try again when it has been read or closed",
                ));
            }

            let is_saved_socket = open.file_type == FileType::Socket
                && matches!(kind, Kind::Socket(_) | Kind::Channel { .. } | Kind::End { .. });
            if is_saved_socket && socket_options::may_have_filter(open.file.as_fd()) {
                return Err(
                    open.refusal("its packet filter cannot be saved; try again when it has been closed")
                );
            }

            self.check_sharers(index, open, &kind, is_whole_tree, outsiders)?;

            let former_stream = match (&kind, stream) {
                (Kind::External, None) if is_whole_tree => self.former_stream(open),
                _ => None,
            };

            let loss = match (&kind, stream) {
                _ if former_stream.is_some() => Some("will be replaced by the output of `afield restore`"),
                (Kind::Channel { .. }, _)
                    if open.file_type == FileType::CharacterDevice && open.has_event(PollFlags::IN) =>
                {
                    Some("will lose its unread data")
                }
                _ if open.loses_data(&self.state, &kind) => Some("will lose its unread data"),
                (Kind::External, None) => Some("cannot be restored, and will fail when it is used"),
                (Kind::External, Some(0)) => {
                    self.input_losses.push(self.state.losses.len());
                    Some("will be replaced by the standard input of `afield restore`")
                }
                (Kind::Inotify, _) => Some("will lose its watches"),
                // Linux shows no input until a line is complete.
                (Kind::Channel { .. }, _) if open.edits_lines() => {
                    Some("will lose any incomplete line of input")
                }
                (Kind::Socket(socket), _) if socket.has_lost_name() => {
                    Some("will be bound to its first name, which no longer leads to it")
                }
                (Kind::Socket(socket), _) if socket.may_have_unsent(&open.file) => {
                    Some("will lose its unsent data")
                }
                (Kind::File { .. }, _) if !open.file_type.is_file() && !open.file_type.is_dir() => {
                    Some("will be reopened without its state or unread data")
                }
                _ if open.flags & libc::O_ASYNC as u32 != 0 => Some("will no longer raise SIGIO"),
                _ => None,
            };

            if let (Kind::External, Some(0), FileType::Fifo, None) =
                (&kind, stream, open.file_type, &self.input)
            {
                self.input = ReadWatch::new(&open.file);
            }
            let options = is_saved_socket.then(|| open.lost_options(&kind));
            for loss in loss.into_iter().chain(options.into_iter().flatten()) {
                self.lose(pid, &format!("descriptor {number} ({}) {loss}", open.name()));
            }

            let locks = open.info.locks().filter_map(Lock::of);
            self.state.descriptions.push(Description {
                identity: open.identity,
                flags: open.flags,
                locks: locks.filter(|lock| lock.kind != LockKind::Posix).collect(),
                kind,
                former_stream,
            });
        }
        Ok(())
    }

    /// Refuses or reports an open file that a restore would separate from a process that is not saved.
    fn check_sharers(
        &mut self,
        index: usize,
        open: &OpenFile,
        kind: &Kind,
        is_whole_tree: bool,
        outsiders: &Outsiders,
    ) -> Result<(), Error> {
        // A job that resumes keeps the original. A child that is left out has been reported, and was left out on request.
        let is_tolerated = self.is_resumable && open.has_path() || !is_whole_tree;
        let sharer = match outsiders.sharers(open, kind) {
            Sharers::None => return Ok(()),
            // `afield restore` has its own rules for these.
            Sharers::Inherited(_) if self.state.is_callers_stream(index) => return Ok(()),
            Sharers::Inherited(sharer) => sharer,
            Sharers::Other(pid) if is_tolerated => format!("process {pid}"),
            Sharers::Other(pid) => {
                return Err(open.refusal(format_args!(
                    "process {pid} shares it, and is not saved; try again when that one has closed it or exited"
                )));
            }
        };

        let ThreadFd { tid: pid, number } = open.holder;
        self.lose(
            pid,
            &format!(
                "descriptor {number} ({}) will no longer be shared with {sharer}",
                open.name()
            ),
        );
        Ok(())
    }

    /// Returns the output stream that the first process has set aside in the pipe `open`, as a shell does during
    /// `{ …; } > file`. Such a copy is close-on-exec, which a pipe that a program inherits is not.
    fn former_stream(&self, open: &OpenFile) -> Option<u32> {
        let (root, ThreadFd { tid: pid, number }) = (self.state.process(self.state.root)?, open.holder);
        let is_copy = pid == root.pid
            && open.file_type == FileType::Fifo
            && !reads(open.flags)
            && root.closed_on_exec.contains(&number)
            && (number >= SHELL_DESCRIPTOR_MIN || !crate::tree::is_fork(pid)?);

        let leads_outside =
            |target: &Target| matches!(self.state.kind_of(target), Some(Kind::External | Kind::Terminal));
        [1, 2].into_iter().find(|stream| {
            is_copy
                && !root
                    .descriptors
                    .iter()
                    .any(|(number, target)| number == stream && leads_outside(target))
                && self
                    .state
                    .descriptions
                    .iter()
                    .all(|other| other.former_stream != Some(*stream))
        })
    }

    fn classify(
        &mut self,
        open: &OpenFile,
        all: &[OpenFile],
        saved: &mut SavedObjects,
        outsiders: &Outsiders,
    ) -> Result<Kind, Error> {
        let (object, is_pipe) = (self.state.objects.len(), open.file_type == FileType::Fifo);
        if let Some(&object) = saved.get(&open.identity) {
            return Ok(Kind::End {
                object,
                end: writes(open.flags).into(),
            });
        }

        let class = FileClass::of(&open.link);
        let contents = match open.file_type {
            _ if class == FileClass::Inotify => return Ok(Kind::Inotify),
            _ if class == FileClass::Pidfd => {
                // The field is -1 once the process has been reaped.
                let pid = open.info.number::<Pid>("Pid");
                let is_saved = |pid| {
                    self.state.process(pid).is_some()
                        || self.state.zombies.iter().any(|zombie| zombie.pid == pid)
                };
                return Ok(if pid.is_none_or(is_saved) {
                    Kind::Pidfd(pid)
                } else {
                    Kind::External
                });
            }
            _ if class.is_anonymous_inode() => open.counter(outsiders, class),
            _ if open.link.ends_with(b"/ptmx") => None,
            FileType::CharacterDevice if termios::isatty(&open.file) => {
                self.state.terminal = self
                    .state
                    .terminal
                    .take()
                    .or_else(|| terminal_modes(&self.state, open));
                return Ok(Kind::Terminal);
            }
            file_type
                if open.has_path() || file_type == FileType::RegularFile && open.link.starts_with(b"/") =>
            {
                let file = self.files.add_open(&open.file, open.flags, open.offset)?;
                return Ok(Kind::File {
                    file,
                    offset: open.offset,
                });
            }
            FileType::Fifo => open
                .pipe(outsiders, all)
                .inspect(|_| saved.extend([(open.identity, object)])),
            FileType::Socket => match Socket::of(&open.file, open.holder.tid) {
                Some(socket) => return Ok(Kind::Socket(socket)),
                None => match open.socket_pair(all) {
                    Some((mut pair, peer)) => {
                        open.fill_pair(
                            outsiders,
                            all.iter().find(|other| other.identity == peer),
                            &mut pair,
                        )?;
                        saved.insert(peer, object);
                        Some(pair)
                    }
                    None => None,
                },
            },
            _ => None,
        };

        Ok(contents.map_or(Kind::External, |contents| {
            self.state.objects.push(contents);
            Kind::End {
                object,
                end: (is_pipe && writes(open.flags)).into(),
            }
        }))
    }
}

/// Returns a terminal's settings for a checkpoint, if the terminal is in non-canonical mode. Returns `None`
/// if all saved processes are in the background, since the settings are then the shell's.
fn terminal_modes(state: &State, open: &OpenFile) -> Option<TerminalModes> {
    let (modes, holder) = (
        TerminalModes::of(&open.file).ok()?,
        state.process(open.holder.tid)?,
    );
    let mut session = state
        .processes
        .iter()
        .filter(|process| process.session == holder.session);
    let is_raw = modes.local & LocalModes::ICANON.bits() == 0;
    (is_raw && session.any(|process| !crate::tree::is_in_background(process.pid))).then_some(modes)
}
