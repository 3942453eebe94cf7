//! The RPC interfaces between home and node, for everything except guests' forwarded system calls.
//!
//! RPC messages travel as `Control` frames, in order with all other frames that the same thread sends. The
//! link delivers each frame exactly once, unless it is closed or permanently lost. RPCs therefore need no
//! retries of their own.

use afield_abi::mapped_files::MappedFiles;
use afield_linux::arch::cpu::Features;
use afield_linux::{Errno, Pid};
use afield_rpc::endpoint::Connection;
use afield_rpc::stages::ServerTimings;
use afield_rpc::{CallError, interface};
use serde::{Deserialize, Serialize};

use crate::contain::{Foreground, JobMembers};
use crate::copies::{CopyReply, CopyRequest, Listing, Selection};
use crate::devices::Inventory;
use crate::downloads::{Offer, Prefix, Progress};
use crate::frame::{FrameError, Kind};
use crate::migration::{MovedGuest, PrecopyStart, Refusal, SwapStep};
use crate::outage::{CachedOpens, WaitingCall};
use crate::ports::{PortReport, Ports};
use crate::resources::{Claims, NodeDirectory, StorageRequest, Stored, Volume, VolumeRequest};
use crate::sharing::{FileUser, MappedInode, ReadMapping, SharedDescriptors, Sharers};
use crate::shortcuts::Shortcuts;
use crate::stream::{LinkError, Writer};
use crate::undelivered::{Action, Chunk, Leftovers, Receipt, Target};
use crate::wire::{Inherited, InitialState, MountPoint, Spawn, SpawnError, Usage};

/// Maximum number of directories in one call of [`Home::uses_directories`].
pub const USED_DIRECTORIES_MAX: usize = 4096;

/// Operations that home calls on a node.
#[interface(name = "afield.node", version = 23)]
pub trait Node {
    /// Starts a guest on the node. The node replies once `execve` has succeeded or the start has failed. It
    /// forwards none of the new program's requests to home before that reply.
    #[at_most_once]
    #[later]
    fn start(&self, spawn: Spawn, states: Vec<InitialState>) -> Result<(), SpawnError>;
    /// Sends the node an updated list of home's mounts. For jobs started from now on, this replaces the list
    /// sent in [`Hello`](crate::wire::Hello). A file system that was already listed keeps its `file_system`
    /// index.
    #[maybe]
    fn mounts(&self, points: Vec<MountPoint>);
    /// Warns the node that guests with the home user's uid may now have different capabilities. Capabilities
    /// affect file access, so a FUSE reply cached for one guest may be wrong for another.
    #[maybe]
    fn rights_differ(&self);
    /// Forwards a signal that the deputy received. `info` is the kernel's `siginfo_t`, 128 bytes.
    #[maybe]
    fn signal(&self, pid: Pid, info: Vec<u8>);
    /// Kills a guest immediately because its deputy is gone. Home does not need the guest's exit status.
    #[maybe]
    fn kill(&self, pid: Pid);
    /// Pauses a guest because its deputy has been stopped.
    #[maybe]
    fn hold(&self, pid: Pid);
    /// Resumes a guest because its deputy is running again.
    #[maybe]
    fn release(&self, pid: Pid);
    /// Tells the node that the nice value of a guest's deputy has changed, so that the node can apply it to
    /// the guest.
    #[maybe]
    fn priority(&self, pid: Pid, nice: i8);
    /// Replaces the ports of the shell `pid`, other than those of `--publish`.
    #[maybe]
    fn set_ports(&self, pid: Pid, ports: Ports);
    /// Tells the node that a descriptor polled by guest `pid` is ready at home. `handle` identifies the
    /// descriptor, and `events` holds the `POLL*` bits.
    ///
    /// `look` is a sequence number, needed because poll results can arrive out of order (see
    /// [`crate::wire::HandleReply::poll_sequence`]).
    #[maybe]
    fn ready(&self, pid: Pid, handle: u64, events: u32, look: u32);
    /// Lets a crashing guest die on the node. The node has kept the guest stopped since [reporting the
    /// crash](Home::crashes), so that the guest could migrate home to dump core instead.
    #[maybe]
    fn dies(&self, pid: Pid);

    /// Declines a node's request to move a guest to another CPU model ([`Home::needs_cpu`]). The guest has
    /// been stopped since that request, and now resumes on the same node. Does nothing if the guest has
    /// already been moved.
    #[maybe]
    fn keep_cpu(&self, pid: Pid);
    /// Returns the pids of all guests, so that home can kill those whose deputies are gone.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn guests(&self) -> Vec<Pid>;
    /// Returns once the node has [reported](Home::opened_from_cache) the opens that the invalidations so far may concern.
    #[at_most_once]
    #[later]
    fn report_opens(&self);
    /// Returns the node's statistics for its session with this home, such as the number of guests. If
    /// `stages` is set, the node also starts recording a latency breakdown of this RPC.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn statistics(&self, stages: bool) -> Statistics;
    /// Returns the node's CPU and memory load. If the node has no recent measurement, the reply is briefly
    /// delayed while it takes one.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn load(&self) -> Load;
    /// Returns the resource usage of each of this home's guests.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn uses(&self) -> Vec<GuestUsage>;
    /// Lists the processes of each contained job, after the pid of its guest.
    #[at_least_once(timeout = "2s")]
    #[later]
    fn members(&self) -> Vec<(Pid, JobMembers)>;
    /// Finds the guests that share memory with any of `pids`, directly or through other guests. The result
    /// also includes each of `pids` that is a guest on this node.
    ///
    /// It has the timeout of a move's other steps, because its reply follows all the writes that guests have sent.
    #[at_least_once(timeout = "30s")]
    #[later]
    fn sharers(&self, pids: Vec<Pid>) -> Sharers;
    /// Returns the files that the guests `pids` map shared, and that no guest on this node maps for writing.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn read_mappings(&self, pids: Vec<Pid>) -> Vec<ReadMapping>;
    /// Replaces the user's additions to the table of mapped files.
    #[maybe]
    fn mapped_files(&self, table: MappedFiles);
    /// Says whether any guest's job is on two machines. If so, mappings of unknown files wait for home.
    #[maybe]
    fn split_jobs(&self, exist: bool);
    /// Returns the guests that map `file` for writing.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn mappers(&self, file: MappedInode) -> Result<Vec<Pid>, String>;
    /// Pauses the users of `file` with the id [`LOCK_MEMORY_PAUSE`](crate::sharing::LOCK_MEMORY_PAUSE). The reply follows
    /// all of their stores and writes.
    #[at_most_once]
    #[later]
    fn freeze_users(&self, file: MappedInode) -> Result<Vec<FileUser>, String>;
    /// Returns the address and value of each field in a mapped file that names a thread of stopped guest `pid` as the owner of a
    /// mutex. Fails if correcting them would not let the threads get other ids.
    #[at_most_once]
    #[later]
    fn lock_owners(&self, pid: Pid) -> Result<Vec<(u64, Pid)>, Refusal>;
    /// Returns a migrating guest's descriptors for shared memory and shared files.
    ///
    /// Guests that share memory move together. `group` lists them in the order in which the target machine
    /// will create them. Home calls this after [stopping](Self::depart) all of them and before requesting the
    /// pages of guest `pid`.
    #[at_most_once]
    #[later]
    fn shared(&self, pid: Pid, group: Vec<Pid>) -> Result<SharedDescriptors, Refusal>;
    /// Starts tracking a guest's dirty pages, so that its memory can be copied while it runs.
    /// [`stay`](Self::stay) cancels the tracking.
    ///
    /// Returns a snapshot of the guest's state, and how long the guest was paused, in nanoseconds. The
    /// snapshot lists only those descriptors for which home, rather than the node's kernel, maintains the
    /// file offset.
    #[at_most_once]
    #[later]
    fn precopy(&self, pid: Pid) -> Result<PrecopyStart, Refusal>;
    /// Starts one pass of copying a running guest's memory. Home then fetches the data with
    /// [`pages`](Self::pages). The first pass covers all pages; each later pass covers those dirtied since
    /// the previous one began.
    ///
    /// If the guest is still stopped after a periodic checkpoint, this call resumes it and keeps tracking its
    /// dirty pages.
    #[at_most_once]
    #[later]
    fn round(&self, pid: Pid) -> Result<(), String>;
    /// Starts another pass of copying a running guest's dirty pages for migration. Does so only if those
    /// pages total between `least` and `most` bytes.
    ///
    /// Starting a pass briefly pauses the guest. Returns the pause in nanoseconds, or `None` if no pass was
    /// started.
    #[at_most_once]
    #[later]
    fn next_round(&self, pid: Pid, least: u64, most: u64) -> Result<Option<u64>, String>;
    /// Swaps a stopped guest's memory out to home's disk, or finishes swapping it in. `step` tells the node
    /// to start saving the memory, free it, or resume the guest.
    #[at_most_once]
    #[later]
    fn swap(&self, pid: Pid, step: SwapStep) -> Result<(), String>;
    /// Pauses guests, independently of job control, until [`unpause`](Self::unpause) is called with this `id`.
    #[maybe]
    fn pause(&self, id: u64, pids: Vec<Pid>);
    /// Resumes the guests stopped by the [pause](Self::pause) call with this `id`. A guest that is also
    /// paused for another reason stays stopped.
    #[maybe]
    fn unpause(&self, id: u64);
    /// Makes the node pause the job of guest `pid` during an outage, in which home may give its lock to another process.
    #[maybe]
    fn leased(&self, pid: Pid);
    /// Stops a guest for a move to another node and returns its state. The guest remains stopped until
    /// [`stay`](Self::stay) or [`departed`](Self::departed). Set `follows` if its memory was pre-copied, so
    /// that [`pages`](Self::pages) sends only the remainder.
    ///
    /// If the guest cannot be moved, it resumes and the error gives the reason. The call can be retried if
    /// that error is temporary.
    #[at_most_once]
    #[later]
    fn depart(&self, pid: Pid, follows: bool) -> Result<MovedGuest, Refusal>;
    /// Requests the next chunk of a departing guest's memory. The node sends the chunk in a separate frame,
    /// then replies with the chunk's length. A length of 0 means that no memory remains to be sent.
    #[at_most_once]
    #[later]
    fn pages(&self, pid: Pid) -> Result<u32, String>;
    /// Cancels a move; the guest resumes on this node.
    #[maybe]
    fn stay(&self, pid: Pid);
    /// Tells the source node of a move that the guest now runs on another node. The source node kills its
    /// copy of the guest without reporting an exit to home.
    #[maybe]
    fn departed(&self, pid: Pid);
    /// Creates the process for a guest arriving from another node, and leaves it stopped. Home can discard
    /// the process with [`kill`](Self::kill).
    #[at_most_once(timeout = "30s")]
    #[later]
    fn arrive(&self, guest: MovedGuest) -> Result<(), String>;
    /// Creates a process to receive the pre-copied memory of a guest that is still running elsewhere. The
    /// process has none of the guest's descriptors.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn prepare(&self, guest: MovedGuest) -> Result<(), String>;
    /// Applies a migrating guest's final state to its new process on this node. That process was
    /// [prepared](Self::prepare) from an earlier snapshot, to receive pre-copied memory. After an error the
    /// process is unusable.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn renew(&self, guest: MovedGuest) -> Result<(), String>;
    /// Waits until the node has stored all pages sent so far for the migrating guest `pid`. Fails if a page
    /// could not be written to the guest's memory.
    #[at_most_once]
    #[later]
    fn filled(&self, pid: Pid) -> Result<(), String>;
    /// Creates an arriving guest's threads, once all its memory has been transferred.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn complete(&self, pid: Pid) -> Result<(), String>;
    /// Finishes a move: the guest now belongs to this node and starts running. If its process has been killed,
    /// the node reports that as the guest's [exit](Home::exit), and the call fails.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn run(&self, pid: Pid) -> Result<(), String>;
    /// Lists the devices, such as GPUs, that the node offers to jobs. Any device file whose path is in
    /// `names` is listed too.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn devices(&self, names: Vec<String>) -> Inventory;
    /// Frees the devices and volumes of a session whose jobs have ended. No job starts until [`renew_loan`](Self::renew_loan).
    #[maybe]
    fn return_loan(&self);
    /// Reserves them again. Returns false unless a new session would get the same devices, drivers and directories.
    #[at_most_once(timeout = "5s")]
    #[later]
    fn renew_loan(&self) -> bool;
    /// Gives a session whose contained jobs have ended these volumes in place of its own, and reserves them. Returns the
    /// answer to [`VolumeRequest::Claim`] for `claims`, or `None` if the next job needs a new session.
    #[at_most_once(timeout = "10s")]
    #[later]
    fn replace_volumes(
        &self,
        volumes: Vec<NodeDirectory>,
        claims: Claims,
    ) -> Option<Result<Vec<Volume>, String>>;
    /// Returns the volumes that it has listed or removed.
    #[at_most_once(timeout = "600s")]
    #[later]
    fn volumes(&self, request: VolumeRequest) -> Result<Vec<Volume>, String>;
    /// Lists, reads or writes the files of a volume.
    #[at_most_once(timeout = "600s")]
    #[later]
    fn copy(&self, request: CopyRequest) -> Result<CopyReply, String>;
    /// Asks for one [`Home::listed`] for each selection, in order, after the exit of guest `pid`. Precedes its start.
    #[maybe]
    fn list_at_exit(&self, pid: Pid, selections: Vec<Selection>);
    /// Measures this home's part of the node's content cache.
    #[at_least_once(timeout = "15s")]
    #[later]
    fn cache(&self) -> Result<CacheUsage, String>;
    /// Returns the sizes of what it has measured or removed.
    #[at_most_once(timeout = "600s")]
    #[later]
    fn storage(&self, request: StorageRequest) -> Result<Stored, String>;
    /// Lets the node keep the session's undelivered writes on its disk. Without this, writers wait during an outage.
    #[maybe]
    fn keep_writes(&self);
    /// Gives the path of a regular file that a deputy has open for writing, in case its writes get no receipt.
    #[maybe]
    fn name_file(&self, handle: u64, path: Vec<u8>);
    /// Carries out `actions`, and lists the kept writes and the other sessions without contact that have home's key.
    #[at_most_once(timeout = "60s")]
    #[later]
    fn leftovers(&self, actions: Vec<Action>) -> Result<Leftovers, String>;
    /// Reads from a file of kept writes.
    #[at_most_once(timeout = "60s")]
    #[later]
    fn read_kept(&self, name: String, offset: u64) -> Result<Chunk, String>;
    /// Switches shortcuts off. Home calls this before it starts a guest.
    #[maybe]
    fn disable_shortcuts(&self, shortcuts: Shortcuts);
    /// Returns how many requests each shortcut has answered, in the order of
    /// [`Shortcut::ALL`](crate::shortcuts::Shortcut::ALL).
    #[at_least_once(timeout = "5s")]
    fn shortcut_hits(&self) -> Vec<u64>;
    /// Starts the session's next [download](crate::downloads).
    #[maybe]
    fn download(&self, offer: Offer);
    /// Names chunks that download `id` may store. It stores none before the last call.
    #[maybe]
    fn name_chunks(&self, id: u32, chunks: Vec<Prefix>, is_last: bool);
}

/// Operations that a node calls on home.
#[interface(name = "afield.home", version = 19)]
pub trait Home {
    /// Asks home to fork the deputy of guest `pid`, because the guest is forking. Returns the child's pid or
    /// an errno.
    ///
    /// `exit_signal` is sent to the parent when the child exits (usually `SIGCHLD`, 0 for none). `sibling`
    /// selects `CLONE_PARENT`.
    #[at_most_once]
    #[later]
    fn fork(&self, pid: Pid, exit_signal: u32, sibling: bool) -> Result<Pid, Errno>;
    /// Lists the children of guest `pid`, wherever they run, including zombies.
    #[at_most_once]
    fn children(&self, pid: Pid) -> Vec<Pid>;
    /// Tells home to discard the unused deputy `pid`, without notifying its parent. Home forked that deputy
    /// for a child of guest `parent`.
    #[maybe]
    fn unfork(&self, parent: Pid, pid: Pid);
    /// Reports that the guest executed a new program. `name` is the command name, at most 15 bytes;
    /// `arguments` are NUL-separated, as in `/proc/PID/cmdline`, at most 128 KiB. `program` is the executable's
    /// inode ID, or 0.
    #[maybe]
    fn exec(&self, pid: Pid, program: u64, name: Vec<u8>, arguments: Vec<u8>);
    /// Reports that the guest changed its command name (`PR_SET_NAME` in its main thread).
    #[maybe]
    fn name(&self, pid: Pid, name: Vec<u8>);
    /// Reports that the guest overwrote its `argv`. `arguments` are NUL-separated.
    #[maybe]
    fn title(&self, pid: Pid, arguments: Vec<u8>);
    /// Reports that the guest exited, with its `waitpid` status.
    #[maybe]
    fn exit(&self, pid: Pid, status: i32, usage: Usage);
    /// Asks home to stop a guest's deputy with the stop signal `signal`. The deputy takes the signal's
    /// default action.
    ///
    /// When the deputy continues, home resumes the guest with [`Node::release`]. If home's kernel does not
    /// stop the deputy, home resumes the guest immediately. So it does if the signal `is_relayed` from home, and
    /// `SIGCONT` has followed it there.
    ///
    /// If `signal` is `SIGCONT`, the stop that was last reported has ended on the node, and home continues the deputy.
    #[maybe]
    fn stop(&self, pid: Pid, signal: u32, is_relayed: bool);
    /// Tells home that a guest is about to die with a core dump of up to `core` bytes (`RLIMIT_CORE`). The
    /// guest stays stopped until it is moved home to dump core there, or until [`Node::dies`] lets it die on
    /// the node.
    #[maybe]
    fn crashes(&self, pid: Pid, core: u64);

    /// Reports that a guest may need a different CPU model, for example after `SIGILL`. The guest stays
    /// stopped until home moves it or calls [`Node::keep_cpu`].
    #[maybe]
    fn needs_cpu(&self, pid: Pid, need: CpuNeed);
    /// Tells home that the node failed a guest's system call with `errno`, because afield does not support
    /// that call.
    #[maybe]
    fn unsupported(&self, pid: Pid, call: u32, errno: Errno);
    /// Reports that the node has rejected a guest's system call. afield does not support the call on this
    /// particular kernel object. `why` names the object and says what would work instead.
    #[maybe]
    fn refused(&self, pid: Pid, call: u32, errno: Errno, why: String);
    /// Tells home that the thread that forked guest `pid` has exited. Other threads of the parent process are
    /// still running.
    #[maybe]
    fn deserted(&self, pid: Pid);
    /// Tells home that the first process of the contained job `pid` has ended. Notices about its files may follow much later.
    #[maybe]
    fn keep_stderr(&self, pid: Pid);
    /// Answers [`Node::list_at_exit`] for one selection.
    #[maybe]
    fn listed(&self, pid: Pid, listing: Result<Listing, String>);
    /// Asks home to show `text` to the user who started the job that guest `pid` belongs to.
    #[maybe]
    fn notice(&self, pid: Pid, text: String);
    /// Reports that a `volume` of the contained job `pid` has the [mark](crate::contain::SessionMarks) of an unknown session.
    #[maybe]
    fn shares_volume(&self, pid: Pid, volume: Vec<u8>, mark: u64);
    /// Asks home to tell the user about the ports of the contained job `pid`.
    #[maybe]
    fn ports(&self, pid: Pid, report: PortReport);
    /// Reports which command has the terminal of the shell `pid`, if any.
    #[maybe]
    fn foreground(&self, pid: Pid, command: Option<Foreground>);
    /// Asks home to move its guests elsewhere because the node is shutting down. Replies after the attempt,
    /// with the number of guests that remain.
    #[at_most_once]
    #[later]
    fn vacate(&self) -> u32;
    /// Asks home to move a paused guest away because this node is short of memory. `bytes` is the guest's
    /// memory usage.
    #[at_most_once]
    #[later]
    fn evict(&self, pid: Pid, bytes: u64) -> Result<(), String>;
    /// Tells home why the node is disconnecting permanently.
    #[maybe]
    fn farewell(&self, why: String);
    /// Tells home that no guest uses the open file `handle` any more. Home can then close the duplicate
    /// descriptor that it made for [`HandleOp::Share`](crate::wire::HandleOp::Share).
    #[maybe]
    fn released(&self, handle: u64);
    /// Asks home for an empty reply. The call makes one round trip and has no other effect.
    #[at_least_once(timeout = "5s")]
    fn ping(&self);
    /// Reads the [clocks](Spawn::clocks_ns) of deputy `pid`, unless it is gone.
    #[at_most_once]
    fn clocks(&self, pid: Pid) -> Option<[i64; 2]>;
    /// Tells home how a guest's descriptor table has changed since the previous call.
    /// [`DESCRIPTORS_REPORTED_MAX`] limits both the number of changes and the descriptor numbers in them.
    #[maybe]
    fn descriptors(&self, pid: Pid, changes: Vec<DescriptorChange>);
    /// Reports that the guest started or stopped ignoring `SIGTSTP`, `SIGTTIN` or `SIGTTOU`.
    #[maybe]
    fn ignores(&self, pid: Pid, signal: u32, ignored: bool);
    /// Reports that guest `parent` has collected the exit status of its child `pid`. All later requests from
    /// the node see that process as reaped.
    #[maybe]
    fn reap(&self, parent: Pid, pid: Pid);
    /// Reports the inode ids of files that guests have opened without contacting home. The node answered
    /// those opens from prefetched FUSE replies. One call carries at most [`OPENED_REPORTED_MAX`] ids.
    #[maybe]
    fn opened(&self, nodes: Vec<u64>);
    /// Reports that guest `pid` maps the file with the ID `inode` for writing, whose [use](afield_abi::mapped_files) is unknown.
    #[maybe]
    fn maps(&self, pid: Pid, inode: u64);
    /// Reports that the job of `pid` runs a program that may have changed since it was opened as `handle`. Home ends the job if so.
    #[maybe]
    fn check_program(&self, pid: Pid, inode: u64, handle: u64);
    /// Reports that guest `pid` has waited for a CPU for seconds, because it has idle priority and the node is busy.
    #[maybe]
    fn starves(&self, pid: Pid);
    /// Marks the beginning or the end of the frames that the node has spooled during an outage.
    #[maybe]
    fn spooling(&self, begins: bool);
    /// Asks what has become of the writes to `targets` that precede this call. Home answers such calls in order.
    #[at_most_once]
    #[later]
    fn receipts(&self, targets: Vec<Target>) -> Vec<Receipt>;
    /// Reports that [`Node::leftovers`] would give another result.
    #[maybe]
    fn leftovers_changed(&self);
    /// Reports the contained jobs that have only waiting daemons and shells. The list replaces the earlier one.
    #[maybe]
    fn idle_jobs(&self, relays: Vec<Pid>);
    /// Reports a call that cannot complete during an outage. The report arrives afterwards, just behind the call.
    #[maybe]
    fn waits(&self, call: WaitingCall);
    /// Reports opens that may have given guests the former contents of their files.
    #[maybe]
    fn opened_from_cache(&self, opens: CachedOpens);
    /// Reports that a guest has changed a setting. All later requests from the node see the change.
    #[maybe]
    fn set(&self, pid: Pid, setting: Setting);
    /// Asks whether the absolute `path` is a name of the file with the ID `inode`.
    #[at_most_once]
    fn is_linked(&self, inode: u64, path: Vec<u8>) -> bool;
    /// Asks for the present path of the directory with the ID `inode`. There is none if that is removed, hidden from guests, or
    /// another kind of file.
    #[at_most_once]
    fn path_of(&self, inode: u64) -> Option<Vec<u8>>;
    /// Reports the IDs of directories that processes are in or have open, each with a guest that does. A list that `is_complete`
    /// replaces the earlier ones.
    #[maybe]
    fn uses_directories(&self, directories: Vec<(u64, Pid)>, is_complete: bool);
    /// Reports the [downloads](crate::downloads) that have changed, with their IDs.
    #[maybe]
    fn downloads(&self, changes: Vec<(u32, Progress)>);
}

/// A setting of a process that both kernels hold, and whose change cannot fail.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub enum Setting {
    Umask(u32),
    /// Whether `SIGCHLD` has `SA_NOCLDSTOP`. Exited children remain zombies.
    NoChildStops(bool),
}

/// Why a guest may need a different CPU model from its node's.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub enum CpuNeed {
    /// The guest got `SIGILL`, possibly because the node's CPU lacks the instruction.
    Instruction {
        /// The address of the instruction that raised `SIGILL`.
        address: u64,
        /// The features of the CPU on which the program was started.
        origin: Features,
    },
    /// The guest executed a program with a CPU-dependent option, such as `-march=native`. The string is that
    /// option.
    NativeFlag(String),
    /// An instruction accesses a semaphore at home, and the deputy cannot interpret it.
    Semaphore,
}

/// Maximum number of inode IDs in one `opened` RPC. A node uses that RPC to report files that guests opened
/// without a round trip to home.
pub const OPENED_REPORTED_MAX: usize = 4096;

/// Exclusive upper bound on the guest descriptor numbers reported to home.
pub const DESCRIPTORS_REPORTED_MAX: u32 = 4096;

/// Pseudo descriptor number that stands for a guest's executable. It lets a node report the executable to
/// home in the same list as the guest's real descriptors.
pub const PROGRAM: u32 = DESCRIPTORS_REPORTED_MAX;

/// A change to a guest's descriptor table. The node reports these changes so that home can show the guest's
/// open files.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct DescriptorChange {
    /// The descriptor number.
    pub number: u32,
    /// An [inode](Inherited::inode), a held file or a device. `None` if the descriptor is closed, or its object exists only on the node.
    pub target: Option<Inherited>,
}

/// Maximum size in bytes of the program arguments reported to home.
pub const ARGUMENTS_BYTES_MAX: usize = 128 << 10;

/// Maximum length of a command name in bytes, excluding the NUL.
pub const NAME_BYTES_MAX: usize = 15;

/// Statistics that a node reports to a home, such as the number of that home's guests.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct Statistics {
    /// Number of this home's guests on the node.
    pub guests: u32,
    /// Number of paused guests.
    pub held: u32,
    /// Number of guest system calls that are waiting for a reply from home.
    pub calls: u32,
    /// How long the node spent in each stage of serving the `statistics` RPC. Measured only if home has set
    /// that RPC's `stages` argument.
    pub served: ServerTimings,
}

/// A node's report to a home: the node's CPU and memory usage, and the capacity available to that home's
/// guests.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq)]
pub struct Load {
    /// Number of CPUs that this home's guests may use.
    pub cpus: u32,
    /// Load from programs other than this home's guests, as a number of busy CPUs. Only the CPUs that the
    /// guests may use are counted.
    pub busy: f64,
    /// Number of CPUs kept busy by this home's guests and the processes that serve them.
    pub used: f64,
    /// True if guests compete for CPUs with the node's other programs; false if they get only idle time.
    pub competes: bool,
    /// Total memory of the machine in bytes.
    pub memory_total: u64,
    /// Memory still available to this home's guests, in bytes.
    pub memory_free: u64,
    /// Number of this home's guests.
    pub guests: u32,
    /// Speed of one CPU, as measured by [`afield_linux::machine::speed`].
    pub speed: f64,
    /// Maximum fraction of one CPU that a program can get. It is 1 unless the node's CPU quota is less than
    /// one CPU.
    pub part: f64,
    /// The node's [wall clock](crate::wall_clock).
    pub wall_ms: i64,
    /// Whether the node accepts new programs.
    pub openness: Availability,
}

impl Load {
    /// Returns how many of the node's CPUs are unavailable to guests because of other programs. If guests get
    /// only idle CPU time, this is the other programs' load. If guests compete for CPU time, it is 0.
    pub fn taken_by_others(&self) -> f64 {
        if self.competes { 0.0 } else { self.busy }
    }
}

/// The size of a home's files in a node's content cache.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct CacheUsage {
    /// The current size.
    pub bytes: u64,
    /// The size that they may reach; 0 if the node caches nothing.
    pub bytes_max: u64,
}

/// A guest's resource usage so far.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub struct GuestUsage {
    /// The guest's pid.
    pub pid: Pid,
    /// CPU time of all the guest's threads, in nanoseconds.
    pub cpu_ns: u64,
    /// Current resident memory in bytes.
    pub resident: u64,
    /// Whether the main thread is running or waiting for a CPU.
    pub is_runnable: bool,
}

/// Whether a node accepts new programs.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub enum Availability {
    /// The node accepts new programs.
    Open,
    /// The node is busy with its owner's programs, so home should prefer other nodes.
    OwnerBusy,
    /// The node will shut down once its current guests have exited.
    Draining,
}

impl Connection for Writer {
    fn send(&self, message: &[u8]) -> Result<(), CallError> {
        self.write_frame(Kind::Control, 0, &[message])
            .map_err(|error| match error {
                LinkError::Frame(FrameError::TooLong(bytes)) => CallError::TooLarge(bytes),
                other => CallError::Connection(other.to_string()),
            })
    }
}
