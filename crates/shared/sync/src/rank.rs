//! The order in which a thread takes locks, from first to last.
//!
//! A lock under which no other is taken needs no entry: it is a [`Leaf`]. Any other names its rank in its type, as in
//! `Mutex<Registry, rank::GuestTable>`, so a search for a rank finds its locks. Locks that are never nested may share a rank.
//! Sending on a link, calling the other side and dropping a pending answer all take locks.

/// A position in the order of locks.
pub trait Rank {
    const POSITION: usize;
}

macro_rules! ranks {
    ($($(#[$documentation:meta])* $name:ident,)*) => {
        enum Position {
            $($name,)*
        }

        #[cfg(debug_assertions)]
        pub(crate) const NAMES: &[&str] = &[$(stringify!($name),)*];

        $(
            $(#[$documentation])*
            #[derive(Debug)]
            pub enum $name {}

            impl Rank for $name {
                const POSITION: usize = Position::$name as usize;
            }
        )*
    };
}

ranks! {
    // The link's reader, on either side. Everything that a frame causes happens under it.
    /// The turn at reading frames.
    LinkReader,

    // A node's session.
    /// The handling of one job's intercepted calls.
    CallForwarder,
    /// Orders the reports of exits and waits.
    ExitOrder,
    /// The handling of a frame from home.
    Delivery,
    /// The draining of the kernel's FUSE requests.
    DrainBuffer,
    /// All lanes of FUSE requests together.
    AllLanes,
    Lane,
    /// The syscall supervisor's tables of segments, receivers and sockets.
    SupervisorTable,
    AutogroupTurn,
    /// Delays the answers to a seccomp listener's calls.
    ListenerGate,
    ForwardedCalls,
    PinnedCalls,
    CpuChoice,
    /// The saving of undelivered writes.
    Keeper,
    InheritedHandles,
    /// Held during a send, so that home receives a stream's operations in order.
    StreamOrder,
    StreamClose,
    ProxyOperations,
    /// Held from taking the file client's requests until the link has them.
    FileRequestOrder,
    CachedOpensOrder,
    /// The FUSE server's tables of opens, lookups, threads and unsaved chunks.
    FuseTable,
    OldVersions,
    /// Held while a write is recorded and sent.
    ReceiptOrder,
    RetainedFile,
    RetainedFiles,
    Ledger,
    WriteCoalescer,
    LeaseHolders,
    GuestTable,
    StreamState,
    FileClient,
    SpoolBudget,
    MountPoints,
    CacheQuota,

    // A contained job's relay.
    RelayKeys,
    RelayRunning,
    RelayTask,

    // The agent's connections.
    JobQueue,
    /// Held while a session is being established.
    Connecting,
    /// Held while a session goes to rest or wakes.
    SessionRest,
    Configuration,
    LoginWaiters,
    NodePool,
    StartingInstances,
    IdleInstances,
    PrivateTmps,
    ViewsInUse,
    Loans,

    // The agent's sessions.
    /// The handling of one deputy's messages.
    DeputyInput,
    Sharers,
    /// The session that runs a deputy's guest.
    Runner,
    /// The decisions about files that two machines map.
    MappingFreezes,
    /// Work that one thread does at a time, and that may call the node.
    SessionTask,
    SessionSlots,
    SessionSlot,
    Drains,
    DeputyTable,
    JobTotals,
    DeputyStatus,
    /// The records of ended jobs, and a deputy's statistics, waiter, supervisor and write-backs.
    DeputyRecord,
    LoginPrompt,

    // Home's file service.
    /// An open directory.
    Listing,
    /// The open files of a process that is moving.
    Offers,
    /// The service's tables of placeholders, shared files, lock owners, places, spare inodes and prefetching.
    FileTable,
    ScratchStores,
    LockOwner,
    LockMemoryTable,
    LockMemory,
    OpenDescription,
    InodesByIdentity,

    // A deputy.
    /// Held by each worker thread while it runs the deputy's code.
    WorkerGate,
    /// The state of confinement, of a wait and of record locks.
    DeputyCall,
    WorkerQueue,
    /// A send first forwards pending signals and readiness events, which takes the next rank.
    AgentChannel,
    DeputyEvents,

    // The link. Any lock above may be held during a send.
    /// Held while frames that were held back are sent.
    LinkSending,
    LinkReadBuffer,
    /// The carrier's state or, on a Unix socket, the write lock.
    LinkState,
    TlsInput,

    // What a send consults for the updates that must precede its frame. No thread may send while it holds one of these.
    StreamTable,
    Coherence,
    HeldTree,
    /// An `open` that a probe for writers has refused is repeated under it, through all layers.
    Probing,
    EncryptedFile,
    ScratchNames,
    ScratchReaders,
    LayerInodes,
    FenceTrackers,
    OutputTracker,
    PendingChanges,
    ChangeRecord,
    ProbeLock,
    Leasing,
    LeasedFiles,
    Remounts,
    ScratchJournal,
    InodesById,
    InodeLocation,
    Scans,

    /// Every other lock. No lock may be taken while it is held.
    Leaf,
}
