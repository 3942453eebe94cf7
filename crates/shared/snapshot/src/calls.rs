//! Home's requests to a node's gateway. Both run the same version of afield.

use std::io::{self, Read};

use afield_link::downloads::{End, Offer, Prefix};
use afield_link::wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::changes::{Change, Settled};
use crate::jobs::{Job, Launch, Scope, Status};
use crate::{Answer, Entry, Hash, Id, RawPath, Wanted, frames};

/// A request. Its reply is a `Result<Self::Reply, String>`.
pub trait Call: Into<Request> {
    type Reply: Serialize + DeserializeOwned;
}

macro_rules! calls {
    ($($(#[$comment:meta])* $name:ident { $($(#[$note:meta])* $field:ident: $type:ty,)* } -> $reply:ty;)*) => {
        $(
            $(#[$comment])*
            #[derive(Debug, Clone, Serialize, Deserialize)]
            pub struct $name { $($(#[$note])* pub $field: $type,)* }

            impl Call for $name {
                type Reply = $reply;
            }

            impl From<$name> for Request {
                fn from(call: $name) -> Self {
                    Self::$name(Box::new(call))
                }
            }
        )*

        #[derive(Debug, Clone, Serialize, Deserialize)]
        pub enum Request { $($name(Box<$name>),)* }
    };
}

calls! {
    /// Waits for a while, until the status has another [digest](Status::digest) than the one that was `seen`.
    Watch { seen: Option<Hash>, } -> Status;

    /// Returns those of the blobs that the node has neither in its pool nor in its content cache.
    Lacking { blobs: Vec<Hash>, } -> Vec<Hash>;

    /// Stores blobs, and then adds the answers to a snapshot.
    Put { blobs: Packed, snapshot: Option<Id>, answers: Vec<Answer>, } -> ();

    /// Starts or queues a job. Returns `None` if the node lacks one of the listings.
    Submit {
        blobs: Packed,
        /// The snapshot's identifier, unless the job can share an earlier one.
        candidate: Id,
        scope: Scope,
        root: Entry,
        job: Job,
        launch: Launch,
    } -> Option<Accepted>;

    /// Adds what `root` has beyond the snapshot. Returns false if the node lacks one of the listings.
    Extend { blobs: Packed, snapshot: Id, root: Entry, } -> bool;

    /// Lists the chunks that the node lacks of the files that home has hashed for a snapshot.
    Missing { snapshot: Id, } -> Vec<Wanted>;

    /// Puts those of an archive's chunks into the content cache that are named.
    Download { offer: Offer, chunks: Vec<Prefix>, } -> End;

    /// Records something about jobs, each given with its snapshot.
    Tell { jobs: Vec<(Id, Id)>, order: Order, } -> ();

    /// Waits briefly for a job's output after `offset`.
    Follow { snapshot: Id, job: Id, offset: u64, } -> Output;

    /// Ends the sharing of a snapshot whose jobs have all ended, so that its layer is final. Returns false if one has not.
    Close { snapshot: Id, } -> bool;

    /// Lists a snapshot's changes, in the order of their paths.
    Changes { snapshot: Id, } -> Vec<Change>;

    /// Reads changed files. Returns each one's present state, or `None` if it is gone, and the data.
    Fetch { snapshot: Id, pieces: Vec<Piece>, } -> (Vec<Option<Entry>>, Packed);

    /// Records changes that are safely at home, or unwanted.
    Settle {
        snapshot: Id,
        changes: Vec<Settled>,
        /// The number of those that `afield attach` could not apply.
        conflicts: u64,
        /// Whether the command has no more.
        is_last: bool,
        /// Whether all results are at home now.
        completes: bool,
    } -> ();

    /// Measures what the node stores. With `clears`, it first removes all that neither a job nor its user still needs.
    Measure { clears: bool, } -> Usage;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    Stop,
    /// Like `Stop`, unless the job has started.
    Dequeue,
    Priority(i32),
    Attached,
}

/// The reply to a submission.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Accepted {
    pub snapshot: Id,
    /// The change that has kept the job from sharing the snapshot of the project's latest unfinished jobs.
    pub difference: Option<RawPath>,
    pub status: Status,
}

/// A part of a job's output.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Output {
    /// Each write, and whether it was to standard error.
    pub writes: Vec<(bool, ByteBuf)>,
    /// Where the rest begins.
    pub offset: u64,
    /// Whether the job has ended, and there is no rest.
    pub is_last: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Piece {
    pub path: RawPath,
    pub offset: u64,
    pub length_max: u64,
}

/// Sizes in bytes.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The jobs' changes and output.
    pub layers: u64,
    /// The files from home.
    pub blobs: u64,
}

/// Several blocks of data, compressed together.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Packed(ByteBuf);

impl Packed {
    pub fn of<'a>(blocks: impl IntoIterator<Item = &'a [u8]>) -> io::Result<Self> {
        let blocks = Vec::from_iter(blocks.into_iter().map(serde_bytes::Bytes::new));
        let plain = wire::encode(&blocks).map_err(io::Error::other)?;
        Ok(Self(zstd::bulk::compress(&plain, 1)?.into()))
    }

    pub fn unpack(&self) -> io::Result<Vec<ByteBuf>> {
        let mut plain = Vec::new();
        let decoder = zstd::Decoder::with_buffer(&self.0[..])?;
        decoder.take(frames::BYTES_MAX).read_to_end(&mut plain)?;
        wire::decode(&plain).map_err(io::Error::other)
    }
}
