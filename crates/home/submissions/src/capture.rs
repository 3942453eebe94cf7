//! Hashes a [selection](crate::selection), and sends the blobs that must be on the node before its job starts.
//!
//! Those are the listings, and the project's smaller files. The [contact](crate::contact) sends the rest, which is then read again. If that has
//! changed meanwhile, a job that needs it fails, but never sees a mixture.

use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use afield_link::downloads::prefix;
use afield_linux::atomic_file::Options;
use afield_snapshot::calls::{Lacking, Packed, Put};
use afield_snapshot::tree::contents;
use afield_snapshot::{BYTECODE, Entry, Hash, Kind, Listing, RESOLVER_FILES, Stamp, Wanted, frames, hash};
use afield_sync::Mutex;

use crate::client::Client;
use crate::hashes::{Hashed, Memory, read_chunks};
use crate::records::{self, Node};
use crate::scan::{Item, Need, Scan, describe_path};
use crate::selection::{Omission, Request, Selection};
use crate::{About, Error, Result, STREAMS, in_parallel};

/// Maximum size of a file that precedes its job. A larger one would delay the start.
const FIRST_BYTES_MAX: u64 = 4 << 20;

/// Maximum size of the blobs that go with a request, without asking whether the node has them.
const ATTACHED_BYTES_MAX: u64 = 256 << 10;

/// The size of the other batches.
const BATCH_BYTES: u64 = 1 << 20;

/// How often the files are read again because one has changed before it was sent.
const ATTEMPTS: usize = 3;

/// The bytes that remain to be hashed and to be sent, for a display.
#[derive(Debug, Default)]
pub struct Progress {
    pub unhashed: AtomicU64,
    pub unsent: AtomicU64,
}

enum Blob {
    Made(Vec<u8>),
    Chunk(Wanted),
}

impl Blob {
    fn bytes(&self) -> u64 {
        match self {
            Self::Made(data) => data.len() as u64,
            Self::Chunk(wanted) => wanted.bytes(),
        }
    }
}

/// A snapshot as home sees it now.
pub struct Capture<'a> {
    request: &'a Request,
    node: &'a Node,
    pub root: Entry,
    pub omissions: Vec<Omission>,
    blobs: HashMap<Hash, Blob>,
    memory: Memory,
    has_new_hashes: bool,
}

impl<'a> Capture<'a> {
    pub fn take(request: &'a Request, node: &'a Node, progress: &Progress) -> Result<Self> {
        let mut selection = Selection::of(request, &node.uses(&request.project)?)?;
        // It only saves time, so a damaged file counts as empty.
        let old: Memory = records::read(&node.hashes_path(&request.project))
            .unwrap_or_default()
            .unwrap_or_default();
        let mut builder = Builder {
            repositories: &selection.repositories,
            known: old.files,
            hashed: HashMap::new(),
            has_new_hashes: false,
            blobs: HashMap::new(),
        };

        builder.hash_all(&mut selection.scan, progress)?;
        for path in RESOLVER_FILES {
            replace_by_empty_file(&mut selection.scan, path.as_ref());
        }
        let top = Path::new("/");
        let mut root = describe_path(top)
            .at(top)?
            .ok_or_else(|| Error::Changed(top.into()))?;
        root.kind = builder.directory(&mut selection.scan, top, false)?;

        let mut files = builder.hashed;
        files.retain(|_, it| it.is_settled);
        Ok(Self {
            request,
            node,
            root,
            blobs: builder.blobs,
            has_new_hashes: builder.has_new_hashes,
            memory: Memory {
                files,
                sent: old.sent,
            },
            omissions: selection.omissions,
        })
    }

    /// Gets the blobs to the node, and makes the `call` that needs them. That returns `None` if the node lacks one even so.
    pub fn deliver<T>(
        &mut self,
        client: &Client,
        progress: &Progress,
        mut call: impl FnMut(Packed, &Entry) -> Result<Option<T>>,
    ) -> Result<T> {
        for attempt in 1..=ATTEMPTS + 1 {
            match self
                .send(client, progress, attempt < ATTEMPTS)
                .and_then(|blobs| call(blobs, &self.root))
            {
                Err(Error::Changed(_)) if attempt < ATTEMPTS => {
                    *self = Self::take(self.request, self.node, progress)?
                }
                Ok(None) => self.memory.sent.clear(),
                Ok(Some(result)) => {
                    self.remember();
                    return Ok(result);
                }
                Err(error) => return Err(error),
            }
        }
        Err(client.failure("it keeps losing the snapshot's files: repeat the command"))
    }

    /// Returns the blobs that go with the next request. Unless it `is_strict`, it leaves out a file that has changed.
    fn send(&self, client: &Client, progress: &Progress, is_strict: bool) -> Result<Packed> {
        let size = |blobs: &[Hash]| {
            blobs
                .iter()
                .filter_map(|it| self.blobs.get(it))
                .map(Blob::bytes)
                .sum::<u64>()
        };
        let mut new = Vec::from_iter(
            self.blobs
                .keys()
                .filter(|it| !self.memory.sent.contains(&prefix(it)))
                .copied(),
        );
        if size(&new) > ATTACHED_BYTES_MAX {
            new = client.call(Lacking { blobs: new })?;
        }
        if size(&new) <= ATTACHED_BYTES_MAX {
            return self.pack(&new, is_strict);
        }

        progress.unsent.store(size(&new), Ordering::Relaxed);
        let mut total = 0;
        let batches = Vec::from_iter(new.split_inclusive(|blob| {
            total += size(&[*blob]);
            (total >= BATCH_BYTES).then(|| total = 0).is_some()
        }));
        in_parallel(STREAMS, batches.into_iter(), |batch| {
            client.call(Put {
                blobs: self.pack(batch, is_strict)?,
                snapshot: None,
                answers: Vec::new(),
            })?;
            progress.unsent.fetch_sub(size(batch), Ordering::Relaxed);
            Ok(())
        })?;
        self.pack(&[], is_strict)
    }

    fn pack(&self, blobs: &[Hash], is_strict: bool) -> Result<Packed> {
        let mut blocks = Vec::new();
        for blob in blobs.iter().filter_map(|it| self.blobs.get(it)) {
            match blob {
                Blob::Made(data) => blocks.push(data.clone()),
                Blob::Chunk(wanted) => match read_chunks(wanted).at(&wanted.path)?.pop().flatten() {
                    None if is_strict => return Err(Error::Changed(wanted.path.0.clone())),
                    data => blocks.extend(data),
                },
            }
        }
        Packed::of(blocks.iter().map(Vec::as_slice)).about("compressing")
    }

    fn remember(&mut self) {
        let sent = HashSet::from_iter(self.blobs.keys().map(prefix));
        if self.has_new_hashes || sent != self.memory.sent {
            self.memory.sent = sent;
            let saved = records::write(
                &self.node.hashes_path(&self.request.project),
                &self.memory,
                Options::PRIVATE,
            );
            saved.unwrap_or_else(|error| tracing::warn!("the next submission will be slower: {error}"));
        }
    }
}

/// Gives the node a file to mount its own over.
fn replace_by_empty_file(scan: &mut Scan, path: &Path) {
    let entry = Entry {
        kind: Kind::File(Some(contents(&[]))),
        stamp: Stamp::default(),
        born_ns: None,
        mode: 0o444,
        is_volatile: false,
    };
    if let Some((parent, name)) = path
        .parent()
        .and_then(|it| scan.add_listing(it))
        .zip(path.file_name())
    {
        let need = Need::Soon;
        scan.directory(&parent)
            .items
            .insert(name.into(), Item { entry, need });
    }
}

struct Builder<'a> {
    repositories: &'a [PathBuf],
    /// The hashes of the last submission.
    known: HashMap<Stamp, Hashed>,
    hashed: HashMap<Stamp, Hashed>,
    has_new_hashes: bool,
    blobs: HashMap<Hash, Blob>,
}

impl Builder<'_> {
    /// Hashes the needed files, and adds the libraries that those need.
    fn hash_all(&mut self, scan: &mut Scan, progress: &Progress) -> Result<()> {
        let mut libraries = HashSet::new();
        while !scan.unhashed.is_empty() {
            let (mut done, mut new) = (Vec::new(), Vec::new());
            for path in std::mem::take(&mut scan.unhashed) {
                let Some(stamp) = scan.item(&path).map(|it| it.entry.stamp) else {
                    continue;
                };
                let earlier = || self.hashed.get(&stamp).filter(|it| it.is_settled).cloned();
                match self.known.get(&stamp).cloned().or_else(earlier) {
                    Some(hashed) => done.push((path, hashed)),
                    None => new.push((path, stamp.size)),
                }
            }

            self.has_new_hashes |= !new.is_empty();
            progress
                .unhashed
                .store(new.iter().map(|(_, bytes)| bytes).sum(), Ordering::Relaxed);
            let done = <Mutex<_>>::new(done);
            in_parallel(
                afield_linux::machine::online_cpus(),
                new.into_iter(),
                |(path, bytes)| {
                    // A job gets the error by itself if it opens the file.
                    if let Ok(hashed) = Hashed::of(&path) {
                        done.lock().push((path, hashed));
                    }
                    progress.unhashed.fetch_sub(bytes, Ordering::Relaxed);
                    Ok(())
                },
            )?;

            for (path, hashed) in done.into_inner() {
                for library in hashed
                    .libraries
                    .iter()
                    .filter(|it| libraries.insert((*it).clone()))
                {
                    scan.add_file(library, Need::Soon);
                }
                if let Some(item) = scan.item(&path) {
                    (item.entry.stamp, item.entry.kind) =
                        (hashed.stamp, Kind::File(Some(contents(hashed.chunks()))));
                }
                self.hashed.insert(hashed.stamp, hashed);
            }
        }
        Ok(())
    }

    /// Makes the listings at and below `path`. Everything in a directory that `is_derived` is volatile.
    fn directory(&mut self, scan: &mut Scan, path: &Path, is_derived: bool) -> Result<Kind> {
        let Some(directory) = scan.directories.remove(path.as_os_str()) else {
            return Ok(Kind::UNLISTED);
        };
        let is_repository = self.repositories.iter().any(|it| it == path);

        let mut entries = Vec::with_capacity(directory.items.len());
        for (name, Item { mut entry, need }) in directory.items {
            // An editor's `git status` and `git fetch` do not change what is checked out.
            let is_checkout = ["HEAD", "refs", "packed-refs"].iter().any(|it| name == *it);
            let is_derived = is_derived
                || name == BYTECODE
                || is_repository && !is_checkout
                || name == "remotes" && path.ends_with("refs");
            entry.is_volatile = is_derived
                || need == Need::Unknown && (directory.is_busy || name.as_bytes().starts_with(b"."));

            if entry.is_directory() {
                entry.kind = self.directory(scan, &path.join(&name), is_derived)?;
            } else if let Some(hashed) = entry.blob().and_then(|_| self.hashed.get(&entry.stamp)) {
                let (chunks, size) = (hashed.chunks(), entry.stamp.size);
                if chunks.len() > 1 {
                    self.blobs
                        .insert(contents(chunks), Blob::Made(hashed.chunks.to_vec()));
                }
                for (index, chunk) in (0..)
                    .zip(chunks)
                    .filter(|_| need == Need::First && size <= FIRST_BYTES_MAX)
                {
                    let (path, chunks) = (path.join(&name).into(), vec![(index, *chunk)]);
                    self.blobs
                        .insert(*chunk, Blob::Chunk(Wanted { path, size, chunks }));
                }
            }
            entries.push((name.into(), entry));
        }

        let is_partial = directory.is_partial;
        let is_complete = !is_partial && entries.iter().all(|(_, entry)| Entry::is_complete(entry));
        let data = frames::encode(&Listing { entries, is_partial }).at(path)?;
        let listing = Some(hash(&data));
        self.blobs.extend(listing.map(|blob| (blob, Blob::Made(data))));
        Ok(Kind::Directory { listing, is_complete })
    }
}
